"""Encoding of the handlers' results as the kernel's reply structures."""

import os
from functools import lru_cache

from dfs.fuse import protocol as wire
from dfs.fuse.binding import EntryAttributes, FileInfo, StatvfsData
from dfs.fuse.forms import ReplyForms

NS = 1_000_000_000
_PADDING = tuple(bytes(-length % 8) for length in range(8))  # after a name, by its length modulo 8
_ENTRY, _ATTR = wire.ENTRY_OUT.pack, wire.ATTR_OUT.pack
_DIRENT, _ENTRY_DIRENT = wire.DIRENT.pack, wire.ENTRY_DIRENT.pack
_ENTRY_SIZE = wire.ENTRY_DIRENT.size  # without the name
ABSENT = bytes(wire.ENTRY_OUT.size)  # node 0 stands for ENOENT


class ReplyAttributes:
    """An inode's attributes, with the field names of pyfuse3's class at half its cost."""

    __slots__ = (
        "attr_timeout", "entry_timeout", "st_atime_ns", "st_blksize", "st_blocks",
        "st_ctime_ns", "st_gid", "st_ino", "st_mode", "st_mtime_ns", "st_nlink", "st_rdev",
        "st_size", "st_uid",
    )  # fmt: skip

    attr_timeout: float  # seconds
    entry_timeout: float
    generation = 0  # It is constant, because inode numbers are not reused.
    st_atime_ns: int
    st_blksize: int
    st_blocks: int
    st_ctime_ns: int
    st_gid: int
    st_ino: int
    st_mode: int
    st_mtime_ns: int
    st_nlink: int
    st_rdev: int
    st_size: int
    st_uid: int


class DirectoryPage:
    """A READDIRPLUS reply that is being filled."""

    __slots__ = ("parts", "room")

    def __init__(self, room: int) -> None:
        """Start an empty page of at most `room` bytes."""
        self.parts: list[bytes] = []
        self.room = room


@lru_cache(maxsize=64)  # Validities are nearly always a few whole seconds.
def _valid(seconds: float) -> tuple[int, int]:
    whole = int(seconds)
    return whole, int((seconds - whole) * NS) if seconds != whole else 0


def entry(of: EntryAttributes | ReplyAttributes) -> bytes:
    """Encode `fuse_entry_out`, which gives the kernel a reference unless the inode is 0."""
    ino = of.st_ino
    if not ino:
        return wire.ABSENT_OUT.pack(int(of.entry_timeout))
    name, name_ns = _valid(of.entry_timeout)
    valid, valid_ns = _valid(of.attr_timeout)
    atime, atime_ns = divmod(of.st_atime_ns, NS)
    mtime, mtime_ns = divmod(of.st_mtime_ns, NS)
    ctime, ctime_ns = divmod(of.st_ctime_ns, NS)
    return _ENTRY(
        ino, of.generation, name, valid, name_ns, valid_ns,
        ino, of.st_size, of.st_blocks, atime, mtime, ctime, atime_ns, mtime_ns, ctime_ns,
        of.st_mode, of.st_nlink, of.st_uid, of.st_gid, of.st_rdev, of.st_blksize, 0,
    )  # fmt: skip


def attributes(of: EntryAttributes | ReplyAttributes) -> bytes:
    """`fuse_attr_out`."""
    valid, valid_ns = _valid(of.attr_timeout)
    atime, atime_ns = divmod(of.st_atime_ns, NS)
    mtime, mtime_ns = divmod(of.st_mtime_ns, NS)
    ctime, ctime_ns = divmod(of.st_ctime_ns, NS)
    return _ATTR(
        valid, valid_ns,
        of.st_ino, of.st_size, of.st_blocks, atime, mtime, ctime, atime_ns, mtime_ns, ctime_ns,
        of.st_mode, of.st_nlink, of.st_uid, of.st_gid, of.st_rdev, of.st_blksize, 0,
    )  # fmt: skip


def statx(of: EntryAttributes | ReplyAttributes, birth: int) -> bytes:
    """`fuse_statx_out`: attributes, and the time at which the inode was made."""
    valid, valid_ns = _valid(of.attr_timeout)
    times = (of.st_atime_ns, birth, of.st_ctime_ns, of.st_mtime_ns)
    return wire.STATX_OUT.pack(
        valid, valid_ns, wire.STATX_KNOWN, of.st_blksize, 0,
        of.st_nlink, of.st_uid, of.st_gid, of.st_mode, of.st_ino, of.st_size, of.st_blocks, 0,
        *(part for time in times for part in divmod(time, NS)),
        os.major(of.st_rdev), os.minor(of.st_rdev), 0, 0,
    )  # fmt: skip


def add_entry(
    page: DirectoryPage, name: bytes, of: EntryAttributes | ReplyAttributes, cookie: int
) -> bool:
    """Add an entry with attributes to a page; return False if it does not fit."""
    length = len(name)
    remaining = page.room - _ENTRY_SIZE - (length + 7 & ~7)
    if remaining < 0:
        return False
    page.room = remaining
    # This repeats `entry` with a single `pack`, because large directories spend their time here.
    ino = of.st_ino
    mode = of.st_mode
    valid = of.entry_timeout
    whole = int(of.entry_timeout)
    atime = of.st_atime_ns
    mtime = of.st_mtime_ns
    ctime = of.st_ctime_ns
    fraction = int((valid - whole) * NS) if valid != whole else 0
    head = _ENTRY_DIRENT(
        ino, of.generation, whole, whole, fraction, fraction,
        ino, of.st_size, of.st_blocks, atime // NS, mtime // NS, ctime // NS,
        atime % NS, mtime % NS, ctime % NS,
        mode, of.st_nlink, of.st_uid, of.st_gid, of.st_rdev, of.st_blksize, 0,
        ino, cookie, length, mode >> 12,
    )  # fmt: skip
    page.parts += (head, name, _PADDING[length & 7])
    return True


def add_name(page: DirectoryPage, name: bytes, ino: int, kind: int, cookie: int) -> bool:
    """Add an entry without attributes to a page; return False if it does not fit.

    The kernel takes node ID 0 as a name with only an inode number and a type. It creates no inode
    and counts no lookup (`fuse_direntplus_link` in Linux's fs/fuse/readdir.c).
    """
    length = len(name)
    remaining = page.room - _ENTRY_SIZE - (length + 7 & ~7)
    if remaining < 0:
        return False
    page.room = remaining
    page.parts += (ABSENT + _DIRENT(ino, cookie, length, kind), name, _PADDING[length & 7])
    return True


def opened(info: FileInfo) -> bytes:
    """`fuse_open_out` of a pyfuse3 `FileInfo`."""
    flags = wire.OPEN_KEEP_CACHE if info.keep_cache else 0
    if info.direct_io:
        flags |= wire.OPEN_DIRECT
    if info.nonseekable:
        flags |= wire.OPEN_NONSEEKABLE
    return wire.OPEN_OUT.pack(info.fh, flags)


def statfs(of: StatvfsData) -> bytes:
    """`fuse_statfs_out` of a pyfuse3 `StatvfsData`."""
    return wire.STATFS_OUT.pack(
        of.f_blocks, of.f_bfree, of.f_bavail, of.f_files, of.f_ffree,
        of.f_bsize, of.f_namemax, of.f_frsize,
    )  # fmt: skip


FORMS = ReplyForms(ReplyAttributes, add_entry, add_name)
