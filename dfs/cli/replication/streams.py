"""Reads the backup stream that `-i` names: standard input, a file, a directory or a bucket."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fcntl import F_SETPIPE_SZ, fcntl
from io import FileIO
from pathlib import Path
from select import select

import trio
from click import UsageError

from dfs.base.codec import Buffer
from dfs.cli.common.invocation import standard_stream
from dfs.client.backup.bucket_streams import BucketStream
from dfs.client.backup.format import Cut, StreamReader
from dfs.client.backup.s3 import SCHEME
from dfs.client.backup.sinks import part_path
from dfs.errors import InvalidArgument
from dfs.system.durable import errors_named
from dfs.system.vfs import pathcheck

PIPE = 1 << 20  # requested size of a pipe's buffer, in bytes
READ_BYTES = 256 << 10  # bytes read at once


@contextmanager
def open_input(name: str) -> Iterator[BackupInput | BucketStream]:
    """Open the input that `-i` names."""
    if name.startswith(SCHEME):
        yield BucketStream(name)
    else:
        with BackupInput(None if name == "-" else Path(name)) as stream:
            yield stream


class BackupInput:
    """A context manager that reads a stream from standard input, a file or a directory."""

    def __init__(self, path: Path | None) -> None:
        """`path`: a file or a directory of parts; None: standard input.

        Raises `OSError`, and `UsageError` for a terminal.
        """
        self._name = "standard input" if path is None else str(path)
        if path is None:
            # Bypass the buffer, whose lock a blocked thread would still hold at exit.
            number = os.dup(standard_stream("stdin").fileno())
            files: Iterator[FileIO] = iter((FileIO(number),))
        elif pathcheck.is_dir(path):
            files = _parts(path)
        else:
            files = iter((FileIO(path),))
        self._files = files
        self._file = next(files)
        self._ahead = memoryview(b"")  # read ahead, not yet consumed
        if self._file.isatty():
            self._file.close()
            raise UsageError(
                "refusing to read a backup stream from a terminal: pipe `dfs send` into this "
                "command, or name a file with -i"
            )
        with suppress(OSError):  # the input is not a pipe
            fcntl(self._file.fileno(), F_SETPIPE_SZ, PIPE)

    def __enter__(self) -> BackupInput:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def reader(self) -> StreamReader:
        """Return a reader that starts at the current position."""
        return StreamReader(self._read, self._name, trio.to_thread.run_sync)

    def more(self) -> bool:
        """Whether more input is available right now; never blocks."""
        return bool(self._ahead or (select([self._file], [], [], 0)[0] and self._read_exactly(1)))

    async def _read(self, length: int) -> Buffer:
        if length <= len(self._ahead):
            return self._take(length)
        with errors_named(self._name):  # a read from a pipe may block forever
            return await trio.to_thread.run_sync(self._read_exactly, length, abandon_on_cancel=True)

    def _take(self, length: int) -> memoryview:
        found = self._ahead[:length]
        self._ahead = self._ahead[length:]
        return found

    def _read_exactly(self, length: int) -> Buffer:
        """Read `length` bytes, or fewer at the end of the input."""
        data = bytearray(length)
        view = memoryview(data)
        at = 0
        while at < length:
            if not self._ahead and length - at < READ_BYTES:
                self._ahead = memoryview(self._file.read(READ_BYTES))
            if self._ahead:
                found = self._take(length - at)
                view[at : at + len(found)] = found
                at += len(found)
            elif length - at >= READ_BYTES and (count := self._file.readinto(view[at:])):
                at += count
            elif (file := next(self._files, None)) is not None:
                self._file.close()
                self._file = file
            else:
                break
        return view[:at]


def _parts(directory: Path) -> Iterator[FileIO]:
    number = 1
    while pathcheck.exists(path := part_path(directory, number)):
        yield FileIO(path)
        number += 1
    if number == 1:
        raise InvalidArgument(f"{directory} holds no stream of `dfs send`: it has no {path.name}")
    later = [p for p in pathcheck.matching(directory, "*.dfs") if p.name > path.name]
    if later:
        raise Cut(
            f"{path} is missing, although the later part {min(later).name} exists: fetch the "
            "missing part again"
        )
