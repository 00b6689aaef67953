"""Telling that changes went with a lost session: once to each who has the inode open."""

import errno
from collections.abc import Awaitable
from typing import NoReturn

from dfs.client.data.files import Files
from dfs.client.data.handles import DirHandle, FileHandle
from dfs.client.data.quota import Quota
from dfs.client.posix.attributes import fs_error
from dfs.client.session.session import Session
from dfs.errors import FsError


class WriteErrors:
    """Tells what `HandleTable.lose` has noted."""

    __slots__ = ("_files", "_quota", "_session")

    def __init__(self, session: Session, files: Files, quota: Quota) -> None:
        """Compose."""
        self._session = session
        self._files = files
        self._quota = quota

    def tell(self, handle: FileHandle | DirHandle) -> NoReturn:
        """Raise that changes of what is open were lost."""
        ino = _ino(handle)
        handle.loss_unreported = False
        self._files.told(ino)
        raise fs_error(errno.EIO, f"changes to inode {ino:x} were lost with the session")

    async def during(self, handle: FileHandle | DirHandle, work: Awaitable[None]) -> None:
        """Do it; an error tells that changes were lost, if any were."""
        try:
            await work
        except FsError:
            if handle.loss_unreported:
                handle.loss_unreported = False
                self._files.told(_ino(handle))
            raise

    async def settle(self, ino: int) -> None:
        """`Session.sync`, for who syncs an inode."""
        try:
            await self._session.sync()
        except FsError as e:
            self._files.told(ino)
            full = self._quota.full
            kept = self._session.statistics()["pending"]  # and tried again
            if e.errno != errno.ENOSPC and full and kept:
                raise fs_error(errno.ENOSPC, full) from e
            raise


def _ino(handle: FileHandle | DirHandle) -> int:
    return handle.ino if isinstance(handle, DirHandle) else handle.file.ino
