"""Reads and writes backup streams on standard input and output, and in files, directories or S3.

A directory holds the parts of one stream as `000001.dfs`, `000002.dfs` and so on.  Each part is
written sequentially under its final name and never modified, which suits object stores.  An
interrupted part has no end record, and the next attempt rewrites it.
"""

import os
import secrets
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from fcntl import F_SETPIPE_SZ, LOCK_EX, LOCK_NB, fcntl, flock
from io import FileIO
from pathlib import Path
from select import select
from typing import BinaryIO

import trio
from click import UsageError

from dfs.base.codec import Buffer
from dfs.cli.common.invocation import standard_stream
from dfs.cli.display.output import OutputStream, write_all
from dfs.client.backup.bucket_streams import BucketStream
from dfs.client.backup.format import TAIL, Cut, PartEnd, StreamHead, StreamReader
from dfs.client.backup.parts import StoredParts, part_name
from dfs.client.backup.s3 import SCHEME
from dfs.client.backup.sending import StreamSink
from dfs.client.backup.source import ResumeToken
from dfs.errors import InvalidArgument

PIPE = 1 << 20  # requested size of a pipe's buffer, in bytes
AHEAD = 256 << 10  # bytes read at once


class PipeSink:
    """Writes a stream to standard output, a pipe or a device, which the caller owns."""

    full = False
    lasting = False  # whether a receiver may have a part of the stream and resume later

    def __init__(self, outlet: OutputStream) -> None:
        self._outlet = outlet

    async def write(self, buffers: Sequence[Buffer]) -> None:
        """See `StreamSink`."""
        await self._outlet.put(buffers)
        self.lasting = True

    async def next_part(self, number: int) -> None:
        """All parts go to the same stream."""

    def close(self, *, whole: bool) -> None:
        """Nothing is left to do."""


class FileSink:
    """Writes a stream to a temporary file, and renames the file when it is complete."""

    full = False
    lasting = False

    def __init__(self, path: Path) -> None:
        """Raises `OSError`."""
        # Write to the link's target, not the link.
        self._path = path = Path(os.path.realpath(path)) if path.is_symlink() else path
        self._hidden = path.with_name(f".dfs-send-{secrets.token_hex(8)}")
        with _errors_named(path):
            self._file = self._hidden.open("xb", buffering=0)

    async def write(self, buffers: Sequence[Buffer]) -> None:
        """See `StreamSink`."""
        with _errors_named(self._path):
            await trio.to_thread.run_sync(write_all, self._file.write, *buffers)

    async def next_part(self, number: int) -> None:
        """All parts go to the same file."""

    def close(self, *, whole: bool) -> None:
        """Rename the file if it is `whole`; otherwise remove it."""
        try:
            with _errors_named(self._path):
                with self._file:
                    if whole:
                        os.fsync(self._file.fileno())
                if whole:
                    self._hidden.replace(self._path)
        finally:
            self._hidden.unlink(missing_ok=True)


class DirectorySink:
    """Writes a stream to a directory, with one file for each part."""

    def __init__(self, directory: Path, size: int, first: int) -> None:
        """Start at part `first`.  A part is full at `size` bytes, or never if that is 0."""
        self._directory = directory
        self._size = size
        self._file = self._open(first)
        self.lasting = first > 1

    @property
    def full(self) -> bool:
        """See `StreamSink`."""
        return 0 < self._size <= self._file.tell()

    async def write(self, buffers: Sequence[Buffer]) -> None:
        """See `StreamSink`."""
        with _errors_named(self._file.name):
            await trio.to_thread.run_sync(write_all, self._file.write, *buffers)

    async def next_part(self, number: int) -> None:
        """See `StreamSink`."""
        await trio.to_thread.run_sync(self._finish)
        self.lasting = True
        self._file = self._open(number)

    def close(self, *, whole: bool) -> None:
        """Keep all files, so that the next attempt resumes after the last complete part."""
        if whole:
            self._finish()
        self._file.close()

    def _finish(self) -> None:
        with _errors_named(self._file.name), self._file:
            os.fsync(self._file.fileno())

    def _open(self, number: int) -> BinaryIO:
        return part_path(self._directory, number).open("wb", buffering=0)


def part_path(directory: Path, number: int) -> Path:
    """The file of a part."""
    return directory / part_name(number)


@contextmanager
def _errors_named(path: Path | str) -> Iterator[None]:
    """Attribute the block's `OSError`s to `path`, the name that the user knows."""
    try:
        yield
    except OSError as e:
        raise OSError(e.errno, e.strerror, str(path)) from e


@dataclass(slots=True)
class BackupDestination:
    """The output of `dfs send`, with the parts that an earlier attempt left there."""

    path: Path
    outlet: OutputStream | None
    part_size: int
    there: StoredParts
    lasting: bool = False  # whether a later attempt may resume from data written so far
    bucket: BucketStream | None = None  # replaces `path`

    @property
    def token(self) -> str:
        """The token that resumes after the stored parts, or "" to start from the beginning."""
        head, end = self.there.head, self.there.end
        return "" if head is None or end is None else str(ResumeToken(head.root, end.key))

    def continued(self, head: StreamHead) -> StreamHead:
        """The head of the next part; raises `InvalidArgument` if it does not fit."""
        before = self.there.head
        if before is None:
            return head
        if (before.salt, before.root, before.base) != (head.salt, head.root, head.base):
            where = self.bucket.location if self.bucket else self.path
            raise InvalidArgument(f"{where} holds parts of another stream: choose another one")
        return replace(head, part=before.part + 1)

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[StreamSink]:
        """Open the sink for the block, whether it is local or in a bucket."""
        if self.bucket is None:
            with self.opened() as sink:
                yield sink
            return
        try:
            async with self.bucket.appending(self.part_size) as sink:
                yield sink
        finally:
            self.lasting = self.bucket.parts > 0

    @contextmanager
    def opened(self) -> Iterator[StreamSink]:
        """Open the local sink for the block.  After an error, it is closed as incomplete."""
        sink: PipeSink | FileSink | DirectorySink
        if self.outlet is not None:
            sink = PipeSink(self.outlet)
        elif self.path.is_dir():
            sink = DirectorySink(self.path, self.part_size, self.there.parts + 1)
        else:
            sink = FileSink(self.path)
        whole = False
        try:
            yield sink
            whole = True
        finally:
            self.lasting = sink.lasting
            sink.close(whole=whole)


@asynccontextmanager
async def destination(
    name: str, part_size: int, into: OutputStream | None = None
) -> AsyncIterator[BackupDestination]:
    """Prepare the output that `-o` names; `into` is its `output_stream`, if it has one.

    A name that ends in a slash is a directory, which is created if necessary.  Raises
    `InvalidArgument` if the parent directory is missing, if the directory has a complete stream, or
    if another command is writing one.
    """
    path, nothing, there = Path(name), StoredParts(0, None, None), trio.Path(name)
    if name.startswith(SCHEME):
        bucket = BucketStream(name)
        parts = _incomplete(await bucket.stored(), bucket.location)
        yield BackupDestination(path, None, part_size, parts, parts.parts > 0, bucket)
        return
    if into is None and not await there.parent.is_dir():
        raise InvalidArgument(f"{path.parent} is not a directory: create it first")
    if into is None and name.endswith("/"):
        await there.mkdir(exist_ok=True)
    if into is not None or not await there.is_dir():
        yield BackupDestination(path, into, part_size, nothing)
        return
    with _locked(path):
        parts = _incomplete(await stored(path), str(path))
        yield BackupDestination(path, None, part_size, parts, lasting=parts.parts > 0)


def _incomplete(parts: StoredParts, where: str) -> StoredParts:
    if parts.end is not None and parts.end.last:
        raise InvalidArgument(
            f"{where} holds a complete stream already: name a new directory for another one"
        )
    return parts


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Lock a directory for the block, because two writers would mix their parts."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        try:
            flock(descriptor, LOCK_EX | LOCK_NB)
        except BlockingIOError:
            raise InvalidArgument(
                f"another `dfs send` writes into {directory}: wait until it ends, or name a new"
                " directory"
            ) from None
        except OSError:  # not every file system can lock a directory
            pass
        yield
    finally:
        os.close(descriptor)


# ---------------------------------------------------------------------------------------- reading


async def stored(directory: Path) -> StoredParts:
    """Count the complete parts in a directory and read the last one's head; raises `Corrupt`."""
    found = StoredParts(0, None, None)
    while (path := part_path(directory, found.parts + 1)).exists():
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - TAIL))
            end = PartEnd.of_tail(file.read())
        if end is None:
            break
        found = StoredParts(found.parts + 1, None, end)
    if not found.parts:
        return found
    with BackupInput(part_path(directory, found.parts)) as last:
        return found._replace(head=await last.reader().head())


@contextmanager
def open_input(name: str) -> "Iterator[BackupInput | BucketStream]":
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
        elif path.is_dir():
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

    def __enter__(self) -> "BackupInput":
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
        with _errors_named(self._name):  # a read from a pipe may block forever
            return await trio.to_thread.run_sync(self._read_exactly, length, abandon_on_cancel=True)

    def _take(self, length: int) -> memoryview:
        found, self._ahead = self._ahead[:length], self._ahead[length:]
        return found

    def _read_exactly(self, length: int) -> Buffer:
        """Read `length` bytes, or fewer at the end of the input."""
        data = bytearray(length)
        view, at = memoryview(data), 0
        while at < length:
            if not self._ahead and length - at < AHEAD:
                self._ahead = memoryview(self._file.read(AHEAD))
            if self._ahead:
                found = self._take(length - at)
                view[at : at + len(found)] = found
                at += len(found)
            elif length - at >= AHEAD and (count := self._file.readinto(view[at:])):
                at += count
            elif (file := next(self._files, None)) is not None:
                self._file.close()
                self._file = file
            else:
                break
        return view[:at]


def _parts(directory: Path) -> Iterator[FileIO]:
    number = 1
    while (path := part_path(directory, number)).exists():
        yield FileIO(path)
        number += 1
    if number == 1:
        raise InvalidArgument(f"{directory} holds no stream of `dfs send`: it has no {path.name}")
    later = [p for p in directory.glob("*.dfs") if p.name > path.name]
    if later:
        raise Cut(
            f"{path} is missing, although the later part {min(later).name} exists: fetch the "
            "missing part again"
        )
