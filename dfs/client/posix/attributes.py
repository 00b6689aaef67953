"""Inode attributes and extended attributes, as pure operations on a transaction."""

import errno
import os
from collections.abc import Container

from dfs.base.codec import Buffer
from dfs.client.posix import acl
from dfs.errors import FsError
from dfs.volume import effects as fx
from dfs.volume import holes, items
from dfs.volume.held import RESERVED
from dfs.volume.items import DIR, LNK, REG, Inode
from dfs.volume.view import Txn

S_ISUID, S_ISGID, S_IXGRP = 0o4000, 0o2000, 0o010
BLOCK = 512  # unit of st_blocks
FLAG_XATTRS = 1  # INODE.flags: the inode has or had extended attributes
# On an orphan: the path at which the version of another site has replaced it.
REPLACED_XATTR = b"trusted.dfs.replaced"
MAX_SIZE = items.MAX_OFFSET
MIN_TIME, MAX_TIME = (
    -(1 << 63),
    (1 << 64) - 1,
)  # storable times, in nanoseconds: the years 1677 to 2554


def fs_error(code: int, what: str = "") -> FsError:
    """Return an `FsError` whose message ends with the system's text for the errno."""
    text = os.strerror(code)
    return FsError(f"{what}: {text}" if what else text, code)


class Misled(FsError):
    """A name refers to another inode than the caller expected. The operation had no effect."""


class Attr:
    """The attributes of a file, as in `struct stat`. Times are nanoseconds since 1970.

    `kind` is the file type (`S_IFMT >> 12`), `mode` holds the permission bits, and `btime` is the
    creation time. `holes` is the number of bytes that are known to be holes. `dataver` counts the
    committed changes of the content; its values repeat after a rollback and in clones.
    `has_xattrs` is false if the file has never had extended attributes or reserved space.
    """

    __slots__ = (
        "atime", "btime", "ctime", "dataver", "gid", "has_xattrs", "holes", "ino", "kind", "mode",
        "mtime", "nlink", "rdev", "size", "uid",
    )  # fmt: skip

    def __init__(self, ino: int, inode: Inode) -> None:
        self.ino = ino
        self.kind = inode.kind
        self.mode = inode.mode
        self.nlink = inode.nlink
        self.uid = inode.uid
        self.gid = inode.gid
        self.rdev = inode.rdev
        self.size = inode.size
        self.atime = inode.atime
        self.mtime = inode.mtime
        self.ctime = inode.ctime
        self.btime = inode.btime
        self.dataver = inode.dataver
        self.holes = holes.known(inode.flags, inode.dataver) if inode.flags else 0
        self.has_xattrs = bool(inode.flags & FLAG_XATTRS)

    @classmethod
    def decode(cls, ino: int, value: Buffer) -> Attr:
        """Build the attributes from a stored inode value. Raises `Corrupt`."""
        attr = cls.__new__(cls)
        (
            _, attr.kind, attr.mode, attr.uid, attr.gid, attr.rdev, attr.size, attr.nlink,
            attr.atime, attr.mtime, attr.ctime, attr.btime, _, flags, attr.dataver,
        ) = items.inode_fields(value if type(value) is bytes else bytes(value))  # fmt: skip
        attr.holes = holes.known(flags, attr.dataver) if flags else 0
        attr.has_xattrs = bool(flags & FLAG_XATTRS)
        attr.ino = ino
        return attr

    @property
    def st_mode(self) -> int:
        """Type and permission bits in one number."""
        return self.kind << 12 | self.mode

    @property
    def blocks(self) -> int:
        """`st_blocks`: the size without holes, in units of 512 bytes.

        A non-empty file has at least one block, because some programs skip files that have none.
        """
        size = self.size
        return (max(size - self.holes, size > 0) + BLOCK - 1) // BLOCK

    @property
    def is_dir(self) -> bool:
        """Whether this is a directory."""
        return self.kind == DIR

    @property
    def is_file(self) -> bool:
        """Whether this is a regular file."""
        return self.kind == REG

    @property
    def is_symlink(self) -> bool:
        """Whether this is a symbolic link."""
        return self.kind == LNK

    def __repr__(self) -> str:
        return f"Attr(ino={self.ino}, mode={self.st_mode:o}, nlink={self.nlink}, size={self.size})"


def get_fields(txn: Txn, ino: int) -> tuple[int, ...]:
    """Return the `items.inode_fields` of an inode. Raises ESTALE if it does not exist."""
    value = txn.get(items.inode_key(ino))
    if value is None:
        raise fs_error(errno.ESTALE, f"inode {ino:x}")
    return items.inode_fields(value)


def get_inode(txn: Txn, ino: int) -> Inode:
    """Return an inode. Raises ESTALE if it does not exist."""
    return Inode(*get_fields(txn, ino)[1:])


def get_target(txn: Txn, ino: int) -> bytes:
    """Target of a symbolic link; raises EINVAL for anything else."""
    if get_inode(txn, ino).kind != LNK:
        raise fs_error(errno.EINVAL, "not a symbolic link")
    value = txn.get(items.symlink_key(ino))
    if value is None:
        raise FsError(f"symbolic link {ino:x} has no target; run `dfs fsck`", errno.EIO)
    return items.decode_symlink(value)


def get_attr(txn: Txn, ino: int) -> Attr:
    """Return the committed attributes. Raises ESTALE if the inode does not exist."""
    value = txn.get(items.inode_key(ino))
    if value is None:
        raise fs_error(errno.ESTALE, f"inode {ino:x}")
    return Attr.decode(ino, value)


def patch_inode(txn: Txn, ino: int, *changes: fx.Change) -> None:
    """Change fields of an INODE."""
    txn.patch(items.inode_key(ino), changes)


def set_attr(
    txn: Txn,
    ino: int,
    now: int,
    *,
    mode: int | None = None,
    uid: int | None = None,
    gid: int | None = None,
    atime: int | None = None,
    mtime: int | None = None,
    ctime: int | None = None,
) -> Inode:
    """Apply chmod, chown and utimens, and return the new inode. None leaves a field unchanged.

    A change of owner or group clears the set-ID bits that are in effect, except on directories or
    if the call also sets the mode. Times outside the storable range are clamped, as on other Linux
    file systems (`timestamp_truncate`).
    """
    inode = get_inode(txn, ino)
    changes: list[fx.Change] = []
    if (uid is not None or gid is not None) and mode is None and inode.kind != DIR:
        cleared = without_privileges(inode.mode)
        if cleared != inode.mode:
            mode = cleared
    if mode is not None:
        inode.mode = mode & 0o7777
        changes.append((items.F_MODE, fx.SET, inode.mode))
        if inode.flags & FLAG_XATTRS:
            _limit_access_list(txn, ino, inode.mode)
    if uid is not None:
        inode.uid = uid
        changes.append((items.F_UID, fx.SET, uid))
    if gid is not None:
        inode.gid = gid
        changes.append((items.F_GID, fx.SET, gid))
    if atime is not None:
        inode.atime = _storable(atime)
        changes.append((items.F_ATIME, fx.LAST, inode.atime))
    if mtime is not None:
        inode.mtime = _storable(mtime)
        changes.append((items.F_MTIME, fx.LAST, inode.mtime))
    inode.ctime = now if ctime is None else _storable(ctime)
    changes.append((items.F_CTIME, fx.LAST, inode.ctime))
    patch_inode(txn, ino, *changes)
    return inode


def _storable(time: int) -> int:
    return max(MIN_TIME, min(time, MAX_TIME))


def _limit_access_list(txn: Txn, ino: int, mode: int) -> None:
    """Update the inode's ACL, if it has one, to match new permission bits."""
    key = items.xattr_key(ino, acl.ACCESS)
    value = txn.get(key)
    if value is not None:
        entries = acl.decode(items.decode_xattr(value))
        txn.put(key, items.encode_xattr(acl.encode(acl.apply_mode(entries, mode, keep=False))))


def without_privileges(mode: int) -> int:
    """Clear set-user-ID, and set-group-ID if the group may execute, as a write or chown does."""
    mode &= ~S_ISUID
    return mode & ~S_ISGID if mode & S_IXGRP else mode


# ----------------------------------------------------------------------------------------- xattrs

XATTR_CREATE, XATTR_REPLACE = 1, 2
NAMESPACES = (b"user", b"trusted", b"security")
MAX_XATTR = items.MAX_ITEM - 1024


def get_xattr(txn: Txn, ino: int, name: bytes) -> bytes:
    """Return an extended attribute. Raises ENODATA, or EOPNOTSUPP for an unsupported name."""
    get_inode(txn, ino)
    value = txn.get(items.xattr_key(ino, name)) if name and name != RESERVED else None
    if value is None:
        _check_xattr_name(name)
        raise fs_error(errno.ENODATA, repr(name))
    return items.decode_xattr(value)


def _check_xattr_name(name: bytes) -> None:
    """Raise EOPNOTSUPP or EINVAL for a bad name. The `system` namespace has only the ACLs."""
    namespace, dot, rest = name.partition(b".")
    if name in (acl.ACCESS, acl.DEFAULT):
        return
    if not dot or namespace not in NAMESPACES:
        raise fs_error(errno.EOPNOTSUPP, f"extended attribute {name!r}")
    if not rest:
        raise fs_error(errno.EINVAL, f"extended attribute {name!r}")


def list_xattrs(txn: Txn, ino: int) -> list[bytes]:
    """Names of the extended attributes, sorted."""
    get_inode(txn, ino)
    prefix = items.group(ino, items.XATTR)
    names = [key[items.GROUP_SIZE :] for key, _ in txn.scan(prefix)]
    return [name for name in names if name != RESERVED]


def set_xattr(
    txn: Txn,
    ino: int,
    name: bytes,
    value: bytes,
    now: int,
    flags: int = 0,
    groups: Container[int] | None = None,
) -> None:
    """Set an extended attribute, with the flags of setxattr(2).

    An access ACL also sets the permission bits, and is not stored if they express it completely.
    Like chmod, it clears set-group-ID if the inode's group is not among the caller's `groups`. None
    stands for a privileged caller.
    """
    if not 0 < len(name) <= items.MAX_NAME:
        raise fs_error(errno.ERANGE, "name of an extended attribute")
    _check_xattr_name(name)
    if name == RESERVED:  # A program copies it only from the mount of an older release.
        return
    if len(value) > MAX_XATTR:
        raise fs_error(errno.E2BIG, f"extended attribute of {len(value)} bytes")
    inode = get_inode(txn, ino)
    key = items.xattr_key(ino, name)
    if flags:
        there = txn.get(key) is not None
        if there and flags & XATTR_CREATE:
            raise fs_error(errno.EEXIST, repr(name))
        if not there and flags & XATTR_REPLACE:
            raise fs_error(errno.ENODATA, repr(name))
    changes: list[fx.Change] = [(items.F_CTIME, fx.LAST, now)]
    entries = acl.decode(value) if name in (acl.ACCESS, acl.DEFAULT) else []
    if name == acl.DEFAULT and inode.kind != DIR:
        raise fs_error(errno.EACCES, repr(name))
    if name == acl.ACCESS:
        kept = ~0o777 if groups is None or inode.gid in groups else ~(0o777 | S_ISGID)
        changes.append((items.F_MODE, fx.SET, inode.mode & kept | acl.mode_bits(entries)))
    if name == acl.ACCESS and acl.is_minimal(entries):
        txn.delete(key)
        patch_inode(txn, ino, *changes)
        return
    txn.put(key, items.encode_xattr(value))
    if not inode.flags & FLAG_XATTRS:
        changes.append((items.F_FLAGS, fx.SET, inode.flags | FLAG_XATTRS))
    patch_inode(txn, ino, *changes)


def remove_xattr(txn: Txn, ino: int, name: bytes, now: int) -> None:
    """Remove an extended attribute; raises ENODATA, but not for access control lists."""
    try:
        get_xattr(txn, ino, name)
    except FsError as e:
        if e.errno == errno.ENODATA and name in (acl.ACCESS, acl.DEFAULT):
            return
        raise
    txn.delete(items.xattr_key(ino, name))
    patch_inode(txn, ino, (items.F_CTIME, fx.LAST, now))
