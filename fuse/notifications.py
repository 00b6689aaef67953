"""What we tell the kernel unasked, by writing it to the device of a mount.

All but `STORE` of pages that nobody uses, and attributes, may wait in the kernel for who uses what
it is about (`dfs.fuse.cache.invalidator` has a thread for that).  Raises `OSError`: ENOENT if the kernel
does not know the inode or name.
"""

import errno
import mmap
import os
from collections.abc import Sequence
from struct import pack

from dfs.base.codec import Buffer
from dfs.fuse import protocol as wire
from dfs.fuse.protocol import NotifyCode

_UNREADABLE = memoryview(mmap.mmap(-1, 1, flags=mmap.MAP_PRIVATE, prot=0))


def _tell(device: int, what: NotifyCode, *parts: Buffer) -> None:
    size = wire.OUT.size + sum(map(len, parts))
    os.writev(device, (wire.OUT.pack(size, what, 0), *parts))


def invalidate_inode(device: int, ino: int, *, attr_only: bool = False) -> None:
    """Forget an inode's attributes, and its pages unless only those are meant."""
    start = -1 if attr_only else 0
    _tell(device, NotifyCode.INVALIDATE_INODE, wire.INVALIDATE_INODE.pack(ino, start, 0))


def invalidate_entry(device: int, parent: int, name: bytes) -> None:
    """Ask again what a name stands for.

    Before Linux 6.2 the name is forgotten, and with it what is mounted below it.
    """
    head = wire.INVALIDATE_ENTRY.pack(parent, len(name), wire.EXPIRE_ONLY)
    _tell(device, NotifyCode.INVALIDATE_ENTRY, head, name + b"\0")


def delete(device: int, parent: int, name: bytes, ino: int) -> None:
    """A name is gone that stood for this inode; who watches the directory (inotify) is told."""
    _tell(device, NotifyCode.DELETE, wire.DELETE.pack(parent, ino, len(name)), name + b"\0")


def store(device: int, ino: int, offset: int, data: Buffer) -> None:
    """Here is what a file contains there: put it into its pages."""
    _tell(device, NotifyCode.STORE, wire.STORE.pack(ino, offset, len(data)), data)


def extend(device: int, ino: int, size: int) -> None:
    """Raise the kernel's size of a file to `size`, which is positive; a larger one stays.

    A STORE of the last byte does that.  But that byte could overwrite one that a program writes at
    the same moment, so it comes from memory that cannot be read: the kernel sets the size first,
    then fails to copy, and leaves the page as it was.
    """
    try:
        store(device, ino, size - 1, _UNREADABLE)
    except OSError as e:
        if e.errno != errno.EFAULT:
            raise


def prune(device: int, inos: Sequence[int]) -> None:
    """Drop what is cached of these inodes if nobody uses them; EINVAL before Linux 6.18."""
    _tell(device, NotifyCode.PRUNE, pack(f"=I4xQ{len(inos)}Q", len(inos), 0, *inos))
