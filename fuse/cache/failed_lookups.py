"""The reply to a LOOKUP that fails although its name may still be right, as in an outage.

The kernel drops a cached name if its LOOKUP fails, and detaches all mounts on and below that name,
in every mount namespace. After the outage, programs would write into the directory that the mount
has covered. Only ENOMEM keeps the name on every kernel, but programs expect EIO.

The mount therefore confirms the name from the session's last view, without any validity, and
defers the error. The kernel must send GETATTR before it shows the inode's attributes, opens it,
passes through it or removes its name, and that request gets the error at once, as does SETATTR. If
a mount covers the name, the call continues in that mount instead.

A deferred error only spares the caller a second wait. Without one, a request reads the volume like
any other, and fails by itself while the fault lasts.
"""

import errno
import logging
from collections.abc import Callable
from typing import NamedTuple

import trio

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import DfsError, FsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.inodes import InodeTable
from dfs.volume import items
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.tree import Missing

log = logging.getLogger(__name__)

LOOKUP_FAILURES = (DfsError, trio.Cancelled)  # A lookup is cancelled if its caller is killed.
DEFERRAL = 1.0  # seconds within which a GETATTR counts as part of the same system call
_ABOUT_THE_NAME = (errno.ENOENT, errno.ESTALE, errno.ENOTDIR, errno.ENAMETOOLONG, errno.EINVAL)


class _DeferredError(NamedTuple):
    inos: tuple[int, int]  # the directory, and the inode that was confirmed in it
    name: bytes
    is_refused: bool  # The lookup itself has failed.
    number: int
    until: float


def errno_of(error: BaseException) -> int:
    """Return the errno that a program gets for one of `LOOKUP_FAILURES`."""
    return error.errno if isinstance(error, DfsError) else errno.EIO


class FailedLookups:
    """Keeps the kernel's names through failed lookups, and holds the deferred errors."""

    def __init__(
        self, fs: FileSystem, inodes: InodeTable, is_cached: Callable[[int], bool]
    ) -> None:
        """`is_cached` returns whether the kernel has an inode, even from an earlier process."""
        self._fs = fs
        self._inodes = inodes
        self._is_cached = is_cached
        self.deferred: dict[int, _DeferredError] = {}  # by thread

    def defer(self, thread: int, parent: int, name: bytes, error: BaseException) -> Attr:
        """Return the last known attributes of a name, which the kernel must not cache.

        Raises `error` if the kernel has no such name to keep, and ENOMEM if the view cannot tell.
        """
        fs = self._fs
        number = errno_of(error)
        if number in _ABOUT_THE_NAME or parent >= HISTORY_INO or fs.session.has_ended:
            raise error
        try:
            attr = fs.namespace.lookup(LocalTxn(fs.session.view), parent, name)
        except FsError:  # The directory is gone.
            raise error from None
        except Missing:
            key = items.entry_key(parent, fs.namespace.cookie(name))
            if not (self._inodes.partial or self._inodes.find(key, name)):
                raise error from None
            log.warning("lookup gets ENOMEM, so that the kernel keeps the name: %s", error)
            raise FUSEError(errno.ENOMEM) from None
        if attr is None or not self._is_cached(attr.ino):
            raise error
        now = trio.current_time()
        self.deferred = {key: each for key, each in self.deferred.items() if each.until > now}
        self.deferred[thread] = _DeferredError(
            (parent, attr.ino), name, attr.is_symlink, number, now + DEFERRAL
        )
        if attr.is_symlink:
            # The kernel would follow it without a GETATTR. After an error, it drops the name and
            # looks it up again, and that request gets the deferred error.
            raise error
        if number == errno.EIO:
            log.warning("lookup: %s", error)
        return fs.files.overlay(attr)

    def raise_deferred(self, thread: int, ino: int) -> None:
        """Raise the error of the thread's last lookup, once, if it concerns this inode."""
        error = self.deferred.pop(thread, None)
        if error is not None and ino in error.inos and trio.current_time() < error.until:
            raise FUSEError(error.number)

    def raise_repeated(self, thread: int, parent: int, name: bytes) -> None:
        """Raise the error of a lookup that has just failed, if the kernel repeats that lookup."""
        error = self.deferred.get(thread)
        if error is not None and error.is_refused and (error.inos[0], error.name) == (parent, name):
            self.raise_deferred(thread, parent)
