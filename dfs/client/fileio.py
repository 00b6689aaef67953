"""`VolumeIO`: an open file of a volume as one of Python's `io` objects."""

import contextlib
import errno
import io
import operator
import os
import threading
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any

from dfs.base.buffers import byte_view
from dfs.client.volume import ClosedFile, File, binary_mode
from dfs.system.scheduling.trio_thread import TrioThread, in_background

LINE_BLOCK = 64 << 10  # bytes that `readline` reads ahead


class VolumeIO(io.BufferedIOBase):
    """A binary file whose calls wait for the `File` in a background thread.

    Each call into that thread costs two thread switches. Reads and writes below `buffering` bytes
    are therefore served from a buffer. `io.BufferedRandom` cannot do that job: its `flush` would
    not commit, and its finalizer would block even when it runs in the background thread.
    """

    def __init__(
        self,
        thread: TrioThread[object],
        inner: File,
        name: str = "",
        mode: str = "r+b",
        buffering: int = 0,
    ) -> None:
        self.name = name
        self.mode = binary_mode(mode)
        self._thread = thread
        self._inner = inner
        self._buffering = buffering
        self._mutex = threading.RLock()
        self._closed = False
        self._ahead, self._ahead_at = b"", 0  # data that was read ahead, and its offset
        self._unsent = bytearray()  # data that belongs at the position of `inner`
        thread.files.add(self)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} name={self.name!r} mode={self.mode!r}>"

    @property
    def closed(self) -> bool:
        """Whether the file is closed."""
        return self._closed

    def readable(self) -> bool:
        """Whether the mode allows reading."""
        return "r" in self.mode or "+" in self.mode

    def writable(self) -> bool:
        """Whether the mode allows writing."""
        return self.mode != "rb"

    def seekable(self) -> bool:
        """Return True."""
        return True

    def tell(self) -> int:
        """Return the current position."""
        self._check_open()
        return self._inner.tell() + len(self._unsent)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Set the position and return it. A position before the start raises EINVAL."""
        offset = operator.index(offset)
        with self._exclusive():
            if not self._buffering or self._unsent or whence not in (os.SEEK_SET, os.SEEK_CUR):
                return self._run(self._inner.seek, offset, whence)
            self._inner.seek_nowait(offset + (self.tell() if whence == os.SEEK_CUR else 0))
            return self.tell()

    def read(self, size: int | None = -1) -> bytes:
        """Read `size` bytes, or the rest of the file. The result is shorter only at end of file."""
        size = -1 if size is None else operator.index(size)
        with self._exclusive():
            if not 0 < size < self._buffering:
                return self._run(self._inner.read, size)
            return self._take(self._read_ahead(size, self._buffering), size)

    def read1(self, size: int | None = -1) -> bytes:
        """Read up to `size` bytes, or one block."""
        return self.read(LINE_BLOCK if size is None or size < 0 else size)

    def readline(self, size: int | None = -1) -> bytes:
        """Read one line, but not more than `size` bytes."""
        line = bytearray()
        size = -1 if size is None else operator.index(size)
        with self._exclusive():
            while len(line) != size and not line.endswith(b"\n"):
                start = self._read_ahead(1, LINE_BLOCK)
                length = (self._ahead.find(b"\n", start) + 1 or len(self._ahead)) - start
                if not length:
                    break
                if size > 0:
                    length = min(length, size - len(line))
                line += self._take(start, length)
        return bytes(line)

    def write(self, data: Any) -> int:
        """Write the whole buffer and return the number of bytes. The caller may then reuse it."""
        view = byte_view(data)
        with self._exclusive():
            fits = len(self._unsent) + len(view) < self._buffering
            if not (self.writable() and (fits or in_background())):
                return self._run(self._inner.write, view)
            if "a" in self.mode and view and not self._unsent and not in_background():
                self.seek(0, os.SEEK_END)  # so that `tell` counts from where the data will go
            self._ahead = b""
            self._unsent += view
            return len(view)

    def truncate(self, size: int | None = None) -> int:
        """Shrink or extend the file to `size` (default: the position) and return the new size."""
        return self._run(self._inner.truncate, size)

    def flush(self) -> None:
        """Commit the writes. Other clients see them when they next open the file."""
        if not in_background():  # a finalizer calls `close` next, which commits
            self._run(self._inner.flush)

    def close(self) -> None:
        """Commit the writes and release the locks. The file is closed even if the commit fails."""
        self.__exit__(None, None, None)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not self._thread.usable:  # after a fork, the mutex may be held for ever
            self._closed = True
            return
        with self._mutex:
            if not self._closed:
                self._closed, self._ahead = True, b""
                self._thread.clean_up(self._close, error)

    async def _close(self, error: BaseException | None) -> None:
        try:
            await self._send()
        finally:
            await (self._inner.close() if error is None else self._inner.close_after(error))

    def _exclusive(self) -> contextlib.AbstractContextManager[object]:
        """Check that the file is open, and return the lock for its position and buffers."""
        self._thread.check()
        self._check_open()
        return self._mutex

    def _check_open(self) -> None:
        if self._closed:
            raise ClosedFile(f"{self.name}: I/O operation on closed file", errno.EBADF)

    def _run[*Args, T](self, fn: Callable[[*Args], Awaitable[T]], *args: *Args) -> T:
        """Empty both buffers, then call `fn` in the background thread."""

        async def call() -> T:
            await self._send()
            return await fn(*args)

        with self._exclusive():
            self._ahead = b""
            return self._thread.run(call)

    async def _send(self) -> None:
        if self._unsent:
            data, self._unsent = self._unsent, bytearray()
            await self._inner.write(data)

    def _read_ahead(self, least: int, most: int) -> int:
        """Buffer `least` bytes unless the file ends, and return the position within the buffer."""
        if not 0 <= self.tell() - self._ahead_at <= len(self._ahead) - least:
            self._ahead = self._run(self._inner.read, most)
            self._ahead_at = self.tell() - len(self._ahead)
            self._inner.seek_nowait(self._ahead_at)
        return self.tell() - self._ahead_at

    def _take(self, start: int, length: int) -> bytes:
        data = self._ahead[start : start + length]
        self._inner.seek_nowait(self._inner.tell() + len(data))
        return data
