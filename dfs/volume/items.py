"""The keys and values of items, which make up the state of a volume.

A volume is an ordered map from bytes to bytes. A key is `ino:u64be | type:u8 | suffix`, so all
items of an inode are adjacent. The items with one 9-byte prefix `(ino, type)` form a *group*, such
as a directory's entries. A value is a canonical msgpack tuple that starts with its version.

    type      suffix                      value
    INODE     -                           (1, kind, mode, uid, gid, rdev, size, nlink, atime, mtime,
                                           ctime, btime, parent, flags, dataver)
    ENTRY     hash63(name) u64            (1, ((name, ino, kind), ...))
    SYMLINK   -                           (1, target)
    XATTR     name                        (1, value)
    BACKLINK  parent u64, hash63 u64      (1, (name, ...))       links besides the primary one
    EXTENT    file offset u64             (1, length, 0, bytes)
                                          (1, length, 1, chunk_id, chunk_offset, chunk_length)
    ORPHAN    ino u64                     (1,)            on ino 0: unlinked, perhaps still open
    USAGE     -                           (1, bytes, inodes)     on ino 0
    QUOTA     -                           (1, bytes, inodes)     on ino 0: limits of USAGE, 0 = none
    COPIES    -                           (1, number)            on ino 0: the redundancy class
    SECRET    -                           (1, salt, cost, sealed key)     on ino 0: encryption key
    DIRECTORY_QUOTAS                      (1, ((ino, birth, bytes, inodes), ...))       on ino 0
    ROUND     -                           never stored; reading it depends on the GC cycle
    COMPANY   -                           never stored; reading it depends on the open sessions
    LEASES    -                           never stored; reading it depends on the subtree leases
    VOLUME    name                        (1, volume_id, state, params)   on ino 2, system volume
    STATE     volume_id, seq u64          (1, time, root, (writer, ...))  on ino 2: restore point
    SNAPSHOT  volume_id, name             (1, seq, time, root, made_by)   on ino 2: named snapshot

kind is `S_IFMT(st_mode) >> 12`, mode is the permission bits 07777, and times are nanoseconds since
the epoch. flags also caches the size of a file's holes (`dfs.volume.holes`).
`dfs.client.encryption` describes SECRET.
"""

import struct
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final, Literal

from dfs.base.codec import Buffer, pack, unpack
from dfs.base.hashing import hash64
from dfs.errors import Corrupt, DfsError
from dfs.volume.records.labels import registry_params
from dfs.volume.records.params import VolumeParams

VERSION = 1
MAX_ITEM = 64 << 10  # bytes of key and value together
MAX_KEY = 512
MAX_NAME = 255
MAX_TARGET = 4095
MAX_EXTENT = 4 << 20  # bytes of file that one extent may cover
MAX_OFFSET = (1 << 63) - 1
HASH_BITS = 63
RECENT_INODES = 64  # whose keys and fields are cached, since each step of an operation needs them
FIRST_HASH = 3  # 0..2 are readdir cookies of `.` and `..`
ADMIN_INO = 0  # ORPHAN, USAGE, QUOTA, COPIES and SECRET
REGISTRY_INO = 2  # VOLUME, STATE and SNAPSHOT, in the system volume

INODE: Final = 0
ENTRY: Final = 1
SYMLINK: Final = 2
XATTR: Final = 3
BACKLINK: Final = 4
EXTENT: Final = 5
ORPHAN: Final = 16
USAGE, QUOTA, ROUND, COPIES, SECRET, COMPANY, LEASES = range(17, 24)
DIRECTORY_QUOTAS = 25
VOLUME, STATE, SNAPSHOT = 32, 33, 34

FIFO, CHR, DIR, BLK, REG, LNK, SOCK = 1, 2, 4, 6, 8, 10, 12
KINDS = frozenset((FIFO, CHR, DIR, BLK, REG, LNK, SOCK))

# Positions in the INODE tuple, for PATCH effects and for readers that decode no `Inode`.
(
    F_KIND,
    F_MODE,
    F_UID,
    F_GID,
    F_RDEV,
    F_SIZE,
    F_NLINK,
    F_ATIME,
    F_MTIME,
    F_CTIME,
    F_BTIME,
    F_PARENT,
    F_FLAGS,
    F_DATAVER,
) = range(1, 15)
INODE_FIELDS = 15
F_USAGE_BYTES, F_USAGE_INODES = 1, 2
F_VOLUME_ID, F_VOLUME_STATE, F_VOLUME_PARAMS = 1, 2, 3

_head = struct.Struct(">QB")
_head8 = struct.Struct(">QBQ")
_head16 = struct.Struct(">QBQQ")
_u64 = struct.Struct(">Q")
GROUP_SIZE = _head.size

InlineExtent = tuple[int, Literal[0], bytes]  # see `decode_extent`
ChunkExtent = tuple[int, Literal[1], bytes, int, int]
IN_CHUNK: Final = 1  # the position of the field that tells the two apart
EntryRecord = tuple[bytes, int, int]  # (name, ino, kind)


# ----------------------------------------------------------------------------------------- keys


def group(ino: int, kind: int) -> bytes:
    """Prefix of all the keys of one type of one inode."""
    return _head.pack(ino, kind)


def group_end(prefix: bytes) -> bytes:
    """First key after a group."""
    return prefix[:8] + bytes((prefix[8] + 1,))


def split_key(key: bytes) -> tuple[int, int, bytes]:
    """(ino, type, suffix) of a key; raises `Corrupt` when it is too short to be one."""
    if len(key) < GROUP_SIZE:
        raise Corrupt(f"item key of {len(key)} bytes: {key!r}")
    ino, kind = _head.unpack_from(key)
    return ino, kind, key[GROUP_SIZE:]


@lru_cache(maxsize=RECENT_INODES)
def inode_key(ino: int) -> bytes:
    """Key of an INODE."""
    return _head.pack(ino, INODE)


def entry_key(parent: int, hash63: int) -> bytes:
    """Key of the bucket of directory entries whose names hash to `hash63`."""
    return _head8.pack(parent, ENTRY, hash63)


def symlink_key(ino: int) -> bytes:
    """Key of a symbolic link's target."""
    return _head.pack(ino, SYMLINK)


def xattr_key(ino: int, name: bytes) -> bytes:
    """Key of an extended attribute."""
    return _head.pack(ino, XATTR) + name


def backlink_key(ino: int, parent: int, hash63: int) -> bytes:
    """Key of the additional links of `ino` in one bucket of one directory."""
    return _head16.pack(ino, BACKLINK, parent, hash63)


def extent_key(ino: int, offset: int) -> bytes:
    """Key of the extent that starts at a file offset."""
    return _head8.pack(ino, EXTENT, offset)


def orphan_key(ino: int) -> bytes:
    """Key of the orphan marker of an inode that has no name left."""
    return _head8.pack(ADMIN_INO, ORPHAN, ino)


USAGE_KEY = _head.pack(ADMIN_INO, USAGE)
QUOTA_KEY = _head.pack(ADMIN_INO, QUOTA)
ROUND_KEY = _head.pack(ADMIN_INO, ROUND)
COMPANY_KEY = _head.pack(ADMIN_INO, COMPANY)
LEASES_KEY = _head.pack(ADMIN_INO, LEASES)
COPIES_KEY = _head.pack(ADMIN_INO, COPIES)
SECRET_KEY = _head.pack(ADMIN_INO, SECRET)
DIRECTORY_QUOTAS_KEY = _head.pack(ADMIN_INO, DIRECTORY_QUOTAS)
# The prefix of the items of `dfs.geo.merge.receipts` and `dfs.geo.local_writes`. No file has them.
SITE_KEYS = _head.pack(REGISTRY_INO, XATTR) + b"dfs.site."


def volume_key(name: bytes) -> bytes:
    """Key of a volume's record in the system volume."""
    return _head.pack(REGISTRY_INO, VOLUME) + name


def state_key(volume_id: bytes, seq: int) -> bytes:
    """Key of a restore point in a volume's history."""
    return _head.pack(REGISTRY_INO, STATE) + volume_id + _u64.pack(seq)


def snapshot_key(volume_id: bytes, name: bytes) -> bytes:
    """Key of a volume's named snapshot."""
    return _head.pack(REGISTRY_INO, SNAPSHOT) + volume_id + name


def suffix_u64(key: bytes) -> int:
    """First number of the suffix: an ENTRY's hash, an EXTENT's offset, an ORPHAN's inode."""
    return int(_u64.unpack_from(key, GROUP_SIZE)[0])


def name_hash(salt: bytes, name: bytes, bits: int = HASH_BITS) -> int:
    """Salted hash of a file name, 3 .. 2**bits - 1: orders a directory and is its readdir cookie.

    Provoking collisions requires the volume's salt. Tests use fewer bits to get collisions.
    """
    value = hash64(salt, name) >> (64 - bits)
    return value if value >= FIRST_HASH else value + FIRST_HASH


# --------------------------------------------------------------------------------------- values


class Inode:
    """Attributes of one file, directory or other node; a mutable record of the INODE value."""

    __slots__ = (
        "atime",
        "btime",
        "ctime",
        "dataver",
        "flags",
        "gid",
        "kind",
        "mode",
        "mtime",
        "nlink",
        "parent",
        "rdev",
        "size",
        "uid",
    )

    def __init__(
        self,
        kind: int,
        mode: int,
        uid: int = 0,
        gid: int = 0,
        rdev: int = 0,
        size: int = 0,
        nlink: int = 1,
        atime: int = 0,
        mtime: int = 0,
        ctime: int = 0,
        btime: int = 0,
        parent: int = 0,
        flags: int = 0,
        dataver: int = 0,
    ) -> None:
        self.kind = kind
        self.mode = mode
        self.uid = uid
        self.gid = gid
        self.rdev = rdev
        self.size = size
        self.nlink = nlink
        self.atime = atime
        self.mtime = mtime
        self.ctime = ctime
        self.btime = btime
        self.parent = parent
        self.flags = flags
        self.dataver = dataver

    def fields(self) -> tuple[int, ...]:
        """All fields in the order of the value."""
        return (
            self.kind,
            self.mode,
            self.uid,
            self.gid,
            self.rdev,
            self.size,
            self.nlink,
            self.atime,
            self.mtime,
            self.ctime,
            self.btime,
            self.parent,
            self.flags,
            self.dataver,
        )

    def encode(self) -> bytes:
        """Encode the INODE value."""
        return pack((VERSION, *self.fields()))

    @classmethod
    def decode(cls, value: Buffer) -> Inode:
        """Parse a value; raises `Corrupt`."""
        return cls(*inode_fields(value if type(value) is bytes else bytes(value))[1:])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Inode) and self.fields() == other.fields()

    __hash__ = None  # type: ignore[assignment]  # mutable

    def __repr__(self) -> str:
        inner = ", ".join(f"{name}={getattr(self, name)}" for name in self.__slots__)
        return f"Inode({inner})"


def decode(value: Buffer, size: int) -> tuple[Any, ...]:
    """Parse a value of `size` fields, including the version. Raises `Corrupt`."""
    try:
        fields = unpack(value)
    except DfsError as e:
        raise Corrupt(f"undecodable item value: {e}") from e
    if type(fields) is not tuple or len(fields) != size or fields[0] != VERSION:
        raise Corrupt(
            f"item value is not a version {VERSION} tuple of {size}: {bytes(value[:16])!r}"
        )
    return fields


@lru_cache(maxsize=RECENT_INODES)
def inode_fields(value: bytes) -> tuple[int, ...]:
    """Parse an INODE value into a tuple for the `F_` positions. Raises `Corrupt`."""
    return decode(value, INODE_FIELDS)


def encode_entries(entries: tuple[EntryRecord, ...]) -> bytes:
    """ENTRY value: the names in one bucket."""
    return pack((VERSION, entries))


def decode_entries(value: Buffer) -> tuple[EntryRecord, ...]:
    """Names in one bucket: (name, ino, kind) each."""
    entries: tuple[EntryRecord, ...] = decode(value, 2)[1]
    return entries


def encode_symlink(target: bytes) -> bytes:
    """SYMLINK value."""
    return pack((VERSION, target))


def decode_symlink(value: Buffer) -> bytes:
    """Target of a symbolic link."""
    target: bytes = decode(value, 2)[1]
    return target


def encode_xattr(data: bytes) -> bytes:
    """XATTR value."""
    return pack((VERSION, data))


def decode_xattr(value: Buffer) -> bytes:
    """Content of an extended attribute."""
    data: bytes = decode(value, 2)[1]
    return data


def encode_backlinks(names: tuple[bytes, ...]) -> bytes:
    """BACKLINK value: the names in one bucket of one directory that are additional links."""
    return pack((VERSION, names))


def decode_backlinks(value: Buffer) -> tuple[bytes, ...]:
    """Names of additional links."""
    names: tuple[bytes, ...] = decode(value, 2)[1]
    return names


def encode_inline(data: Buffer) -> bytes:
    """Encode an EXTENT value with inline data."""
    return pack((VERSION, len(data), 0, bytes(data)))


def encode_chunk(length: int, chunk_id: bytes, chunk_offset: int, chunk_length: int) -> bytes:
    """EXTENT value that names `length` bytes at `chunk_offset` of a chunk of `chunk_length`."""
    return pack((VERSION, length, 1, chunk_id, chunk_offset, chunk_length))


def decode_extent(value: Buffer) -> InlineExtent | ChunkExtent:
    """(length, 0, bytes) or (length, 1, chunk_id, chunk_offset, chunk_length)."""
    try:
        fields = unpack(value)
    except DfsError as e:
        raise Corrupt(f"undecodable extent: {e}") from e
    if type(fields) is tuple and fields[:1] == (VERSION,):
        size = len(fields)
        if (size == 4 and fields[2] == 0) or (size == 6 and fields[2] == 1):
            return fields[1:]
    raise Corrupt(f"not an extent of version {VERSION}: {bytes(value[:16])!r}")


ORPHAN_VALUE = pack((VERSION,))


def encode_usage(size: int, inodes: int) -> bytes:
    """USAGE value: sum of the sizes of regular files, number of inodes."""
    return pack((VERSION, size, inodes))


def decode_usage(value: Buffer) -> tuple[int, int]:
    """(bytes, inodes)."""
    _, size, inodes = decode(value, 3)
    return size, inodes


def encode_quota(size: int, inodes: int) -> bytes:
    """Encode the QUOTA value, the limits of USAGE. 0 means no limit."""
    return pack((VERSION, size, inodes))


def decode_quota(value: Buffer) -> tuple[int, int]:
    """(bytes, inodes)."""
    _, size, inodes = decode(value, 3)
    return size, inodes


def encode_copies(number: int) -> bytes:
    """COPIES value."""
    return pack((VERSION, number))


def decode_copies(value: Buffer) -> int:
    """The volume's redundancy class (`dfs.base.ids`); 0 means the cluster's default."""
    _, number = decode(value, 2)
    return int(number)


def encode_secret(salt: bytes, cost: int, sealed: bytes) -> bytes:
    """SECRET value."""
    return pack((VERSION, salt, cost, sealed))


def decode_secret(value: Buffer) -> tuple[bytes, int, bytes]:
    """(salt, cost, sealed key)."""
    _, salt, cost, sealed = decode(value, 4)
    return salt, cost, sealed


def encode_volume(volume_id: bytes, state: str, params: Mapping[str, object]) -> bytes:
    """VOLUME value; state is "creating", "created" or "deleting"."""
    return pack((VERSION, volume_id, state, params))


def decode_volume(value: Buffer) -> tuple[bytes, str, VolumeParams]:
    """(volume_id, state, params)."""
    _, volume_id, state, params = decode(value, 4)
    if not isinstance(params, dict):
        raise Corrupt(f"the parameters of a volume are not a map: {params!r:.40}")
    return volume_id, state, registry_params(params)


def encode_state(time: int, root: bytes, writers: tuple[str, ...]) -> bytes:
    """Encode a STATE value. `time` is in ns; `writers` wrote since the previous restore point."""
    return pack((VERSION, time, root, writers))


def decode_state(value: Buffer) -> tuple[int, bytes, tuple[str, ...]]:
    """(time, root, writers)."""
    _, time, root, writers = decode(value, 4)
    return time, root, writers


def encode_snapshot(seq: int, time: int, root: bytes, made_by: str) -> bytes:
    """SNAPSHOT value."""
    return pack((VERSION, seq, time, root, made_by))


def decode_snapshot(value: Buffer) -> tuple[int, int, bytes, str]:
    """(seq, time, root, made_by)."""
    _, seq, time, root, made_by = decode(value, 5)
    return seq, time, root, made_by
