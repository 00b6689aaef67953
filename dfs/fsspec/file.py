"""The file objects of the fsspec adapter."""

import contextlib
import errno
import os

from fsspec import AbstractFileSystem

from dfs.client.fileio import VolumeIO
from dfs.client.volume import File
from dfs.fsspec.pool import VolumeLoan, pool_thread

BUFFER = 64 << 10  # only saves thread switches: the client has its own cache and read-ahead


class DfsFile(VolumeIO):
    """An open file. In a transaction, it is written at the path `staged` until `commit`."""

    def __init__(
        self,
        fs: AbstractFileSystem,
        path: str,
        mode: str,
        loan: VolumeLoan,
        inner: File,
        staged: str | None,
    ) -> None:
        super().__init__(pool_thread(), inner, fs.unstrip_protocol(path), mode, BUFFER)
        self.fs = fs
        self.path = path
        self.full_name = self.name
        self._loan = loan
        self._staged = staged
        self._committed = False  # whether closing has succeeded

    @property
    def size(self) -> int:
        """The size in bytes."""
        return int(self.fs.size(self.path)) if self.closed else self._run(self._inner.size)

    def commit(self) -> None:
        """Give the file of a transaction its final name."""
        self.close()
        if not self._committed:
            raise OSError(errno.EIO, "the file was not written completely", self.name)
        if self._staged is not None:
            self.fs._publish(self._staged, self.path)
            self._staged = None

    def discard(self) -> None:
        """Remove the file of a transaction."""
        with contextlib.suppress(OSError):  # the data is not wanted
            self.close()
        if self._staged is not None:
            self.fs.rm_file(self._staged)
            self._staged = None

    async def _close(self, error: BaseException | None) -> None:
        try:
            await super()._close(error)
            self._committed = error is None
        finally:
            self._loan.release()

    def __reduce__(self) -> tuple[object, ...]:
        if self.writable():
            raise ValueError(f"{self.name} is open for writing, so it cannot be pickled")
        return _reopen, (self.fs, self.path, self._inner.tell())


def _reopen(fs: AbstractFileSystem, path: str, position: int) -> DfsFile:
    file: DfsFile = fs.open(path)
    file.seek(position, os.SEEK_SET)
    return file
