"""Notifications to the kernel, which are messages on the FUSE device that answer no request.

A notification can block until programs stop using the inode or directory, which is why
`dfs.fuse.cache.invalidator` has a thread. Only an invalidation of attributes, and a STORE of unused
pages, never block. Each function raises `OSError`, with ENOENT if the kernel does not have the
inode or name.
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


def _notify(device: int, what: NotifyCode, *parts: Buffer) -> None:
    size = wire.OUT.size + sum(map(len, parts))
    os.writev(device, (wire.OUT.pack(size, what, 0), *parts))


def invalidate_inode(device: int, ino: int, *, attr_only: bool = False) -> None:
    """Invalidate an inode's attributes and, unless `attr_only` is set, its pages."""
    start = -1 if attr_only else 0
    _notify(device, NotifyCode.INVALIDATE_INODE, wire.INVALIDATE_INODE.pack(ino, start, 0))


def invalidate_pages(device: int, ino: int, start: int, length: int = 0) -> None:
    """Invalidate an inode's attributes and the pages of a range; a `length` of 0 means no limit."""
    _notify(device, NotifyCode.INVALIDATE_INODE, wire.INVALIDATE_INODE.pack(ino, start, length))


def invalidate_entry(device: int, parent: int, name: bytes) -> None:
    """Expire a name. Before Linux 6.2 this drops the name and detaches the mounts below it."""
    head = wire.INVALIDATE_ENTRY.pack(parent, len(name), wire.EXPIRE_ONLY)
    _notify(device, NotifyCode.INVALIDATE_ENTRY, head, name + b"\0")


def delete(device: int, parent: int, name: bytes, ino: int) -> None:
    """Report that a name of an inode was removed; inotify watchers of the directory see that."""
    _notify(device, NotifyCode.DELETE, wire.DELETE.pack(parent, ino, len(name)), name + b"\0")


def store(device: int, ino: int, offset: int, data: Buffer) -> None:
    """Put file content into the kernel's page cache."""
    _notify(device, NotifyCode.STORE, wire.STORE.pack(ino, offset, len(data)), data)


def extend(device: int, ino: int, size: int) -> None:
    """Raise the kernel's size of a file to `size`, which is positive; a larger size stays.

    A STORE of the last byte raises the size, but it could overwrite a concurrent write. The byte
    therefore comes from unreadable memory: the kernel sets the size, fails to copy, and leaves the
    page unchanged.
    """
    try:
        store(device, ino, size - 1, _UNREADABLE)
    except OSError as e:
        if e.errno != errno.EFAULT:
            raise


def prune(device: int, inos: Sequence[int]) -> None:
    """Make the kernel evict those of the inodes that are unused; EINVAL before Linux 6.18."""
    _notify(device, NotifyCode.PRUNE, pack(f"=I4xQ{len(inos)}Q", len(inos), 0, *inos))
