"""The temporary copy of an imported file, which may be a pipe or may change between two passes.

The copy grows only as the first pass reads it. An import therefore refuses a wrong or endless input
at its first invalid line, instead of filling the disk with it.
"""

import contextlib
import errno
import io
import os
import tempfile
from collections.abc import Iterator
from typing import TYPE_CHECKING, BinaryIO

from dfs.base.buffers import write_all
from dfs.errors import DiskFull, StoreFailed
from dfs.system import inputs
from dfs.system.durable import errors_named

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


@contextlib.contextmanager
def rereadable(source: BinaryIO) -> Iterator[BinaryIO]:
    """Yield the rest of `source` as a file that can return to what it has read.

    A failure of the copy raises `DiskFull` or `StoreFailed`, and one of the source `OSError`.
    """
    with contextlib.ExitStack() as stack:
        with _errors_of_the_copy():
            copy = stack.enter_context(tempfile.TemporaryFile(buffering=0))
        yield stack.enter_context(io.BufferedReader(_CopyingReader(source, copy)))


class _CopyingReader(io.RawIOBase):
    """Reads from the copy, and at its end from the source."""

    def __init__(self, source: BinaryIO, copy: io.FileIO) -> None:
        self._source: BinaryIO | None = source  # None after its end, because a file may grow
        self._copy = copy

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return self._copy.seek(offset, whence)

    def readinto(self, buffer: "WriteableBuffer") -> int:
        view = memoryview(buffer)
        with _errors_of_the_copy():
            size = self._copy.readinto(view)
        if size or self._source is None:
            return size
        with errors_named(inputs.name_of(self._source)):
            data = inputs.read_some(self._source, len(view))
        if not data:
            self._source = None
        with _errors_of_the_copy():
            write_all(self._copy.write, data)
        view[: len(data)] = data
        return len(data)


@contextlib.contextmanager
def _errors_of_the_copy() -> Iterator[None]:
    try:
        yield
    except OSError as e:
        advice = "set TMPDIR to a writable directory with room for the whole file"
        if e.errno == errno.EFBIG:
            advice = f"raise `ulimit -f`, or {advice}"
        error = DiskFull if e.errno in (errno.ENOSPC, errno.EDQUOT) else StoreFailed
        place = tempfile.tempdir or "any directory"
        raise error(
            f"cannot keep a temporary copy of the imported file in {place}: {e.strerror}; {advice}"
        ) from e
