"""Writes backup streams to pipes, files, directories and buckets, and resumes interrupted ones.

A directory holds the parts of one stream as `000001.dfs`, `000002.dfs` and so on.  Each part is
written sequentially under its final name and never modified, which suits mounted buckets.  An
interrupted part has no end record, and the next attempt rewrites it.

A stream has the files of all users, so only its owner can read it.
"""

import os
import secrets
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from fcntl import LOCK_EX, LOCK_NB, flock
from io import FileIO
from pathlib import Path
from typing import Protocol

import trio

from dfs.base.buffers import write_all
from dfs.base.codec import Buffer
from dfs.client.backup.bucket_streams import BucketStream
from dfs.client.backup.format import TAIL, PartEnd, StreamHead, StreamReader
from dfs.client.backup.parts import StoredParts, part_name
from dfs.client.backup.s3 import SCHEME
from dfs.client.backup.sending import StreamSink
from dfs.client.backup.source import ResumeToken
from dfs.errors import InvalidArgument
from dfs.system.durable import (
    errors_named,
    make_directory,
    private_opener,
    replacing,
    sync_directory,
)
from dfs.system.vfs import pathcheck


class _Pipe(Protocol):
    async def put(self, buffers: Sequence[Buffer], /) -> None: ...


class PipeSink:
    """Writes a stream to standard output, a pipe or a device, which the caller owns."""

    full = False
    lasting = False  # whether a receiver may have a part of the stream and resume later

    def __init__(self, outlet: _Pipe) -> None:
        self._outlet = outlet

    async def write(self, buffers: Sequence[Buffer]) -> None:
        """See `StreamSink`."""
        await self._outlet.put(buffers)
        self.lasting = True

    async def next_part(self, number: int) -> None:
        """All parts go to the same stream."""

    def close(self, *, whole: bool) -> None:
        """Nothing is left to do."""


class _OpenFileSink:
    """Writes a stream to an open file, which errors call `path`."""

    def __init__(self, path: Path, file: FileIO, size: int = 0) -> None:
        """A part is full at `size` bytes, or never if that is 0."""
        self._path = path
        self._file = file
        self._size = size

    @property
    def full(self) -> bool:
        """See `StreamSink`."""
        return 0 < self._size <= self._file.tell()

    async def write(self, buffers: Sequence[Buffer]) -> None:
        """See `StreamSink`."""
        with errors_named(self._path):
            await trio.to_thread.run_sync(write_all, self._file.write, *buffers)

    async def next_part(self, number: int) -> None:
        """All parts go to the same file."""


class FileSink(_OpenFileSink):
    """Writes a stream to a temporary file, and renames the file when it is complete."""

    lasting = False

    def __init__(self, path: Path) -> None:
        # Write to a link's target, not to the link.
        path = Path(os.path.realpath(path)) if pathcheck.is_symlink(path) else path
        self._replacing = replacing(path, f".dfs-send-{secrets.token_hex(8)}", secret=True)
        super().__init__(path, self._replacing.__enter__())

    def close(self, *, whole: bool) -> None:
        """Rename the file if it is `whole`; otherwise remove it."""
        self._replacing.__exit__(None if whole else EOFError, None, None)


class DirectorySink(_OpenFileSink):
    """Writes a stream to a directory, with one file for each part from `first` on."""

    def __init__(self, directory: Path, size: int, first: int) -> None:
        path = part_path(directory, first)
        super().__init__(path, _new_part(path), size)
        self.lasting = first > 1

    async def next_part(self, number: int) -> None:
        """See `StreamSink`."""
        await trio.to_thread.run_sync(lambda: self.close(whole=True))
        self.lasting = True
        self._path = part_path(self._path.parent, number)
        self._file = _new_part(self._path)

    def close(self, *, whole: bool) -> None:
        """Close the current part, and make it durable if it is `whole`."""
        if whole:
            with errors_named(self._path), self._file:
                os.fsync(self._file.fileno())
                sync_directory(self._path.parent)
        self._file.close()


def _new_part(path: Path) -> FileIO:
    """Create a private file. An interrupted part may have been readable by other users."""
    path.unlink(missing_ok=True)
    return FileIO(path, "x", opener=private_opener)


def part_path(directory: Path, number: int) -> Path:
    """The file of a part."""
    return directory / part_name(number)


@dataclass(slots=True)
class BackupDestination:
    """The output of `dfs send`, with the parts that an earlier attempt left there."""

    path: Path
    outlet: _Pipe | None
    part_size: int
    there: StoredParts
    lasting: bool = False  # whether a later attempt may resume from data written so far
    bucket: BucketStream | None = None  # replaces `path`

    @property
    def token(self) -> str:
        """The token that resumes after the stored parts, or "" to start from the beginning."""
        head = self.there.head
        end = self.there.end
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
        elif pathcheck.is_dir(self.path):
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
    name: str, part_size: int, into: _Pipe | None = None
) -> AsyncIterator[BackupDestination]:
    """Prepare the output at a path or URL; `into` is the pipe or device that it names, if any.

    A name that ends in a slash is a directory, which is created if necessary.  Raises
    `InvalidArgument` if the parent directory is missing, if the directory has a complete stream, or
    if another command is writing one.
    """
    path = Path(name)
    nothing = StoredParts(0, None, None)
    there = trio.Path(name)
    if name.startswith(SCHEME):
        bucket = BucketStream(name)
        parts = _incomplete(await bucket.stored(), bucket.location)
        yield BackupDestination(path, None, part_size, parts, parts.parts > 0, bucket)
        return
    if into is None and not await trio.to_thread.run_sync(pathcheck.is_dir, there.parent):
        raise InvalidArgument(f"{path.parent} is not a directory: create it first")
    if into is None and name.endswith("/"):
        await trio.to_thread.run_sync(make_directory, path)
    if into is not None or not await trio.to_thread.run_sync(pathcheck.is_dir, there):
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


async def stored(directory: Path) -> StoredParts:
    """Count the complete parts in a directory and read the last one's head; raises `Corrupt`."""
    found = StoredParts(0, None, None)
    while pathcheck.exists(path := part_path(directory, found.parts + 1)):
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - TAIL))
            end = PartEnd.of_tail(file.read())
        if end is None:
            break
        found = StoredParts(found.parts + 1, None, end)
    if not found.parts:
        return found
    path = part_path(directory, found.parts)
    async with await trio.open_file(path, "rb") as last:
        reader = StreamReader(last.read, str(path), trio.to_thread.run_sync)
        return found._replace(head=await reader.head())
