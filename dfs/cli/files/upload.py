"""The implementation of `dfs put`, which copies local files into a volume."""

import contextlib
import errno
import io
import os
import stat
from collections.abc import Callable

import trio

from dfs.cli.common.invocation import standard_stream, warn
from dfs.cli.common.location import VolumeLocation
from dfs.cli.common.lookup import prefix_errors
from dfs.cli.display.output import shown_path
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.display.progress import ProgressMeter
from dfs.client.chunks.dedup import DedupChunkClient
from dfs.client.filesystem import FileSystem
from dfs.client.paths import real_path, resolve, resolve_parent
from dfs.client.transfer.preserve import CopyAttributes, apply_in_volume, caller, copy_attributes
from dfs.client.transfer.staging import create_staged, staged_in_volume
from dfs.client.transfer.tree import MAY_BE_TORN
from dfs.errors import AlreadyExists, FsError, InvalidArgument

WORKERS = 12  # files copied concurrently, so that their commits are batched
PIECE = 4 << 20  # bytes read at once: one chunk
SMALL = 64 << 10  # bytes read first, without a thread


class PutTransfer:
    """One run of `dfs put`.  Afterwards, `files`, `size` and `known_bytes` describe the copy."""

    def __init__(
        self,
        fs: FileSystem,
        chunks: DedupChunkClient,
        problems: ErrorReporter,
        *,
        recursive: bool,
        force: bool,
        preserve: bool = False,
    ) -> None:
        """A file that cannot be copied is reported to `problems`, and the copy continues.

        `force` replaces existing files, each atomically.  For `preserve`, see `copy_attributes`.
        """
        self._fs = fs
        self._chunks = chunks
        self._problems = problems
        self._recursive = recursive
        self._force = force
        self._preserve = preserve
        self._meter = ProgressMeter("put")
        self._directories: dict[bytes, tuple[VolumeLocation, int, CopyAttributes]] = {}  # by path

    @property
    def files(self) -> int:
        """Files and symbolic links copied."""
        return self._meter.files

    @property
    def size(self) -> int:
        """Bytes copied."""
        return self._meter.bytes

    @property
    def known_bytes(self) -> int:
        """Bytes of chunks that the cluster had already."""
        return self._chunks.known_bytes

    async def run(
        self, sources: list[bytes], target: VolumeLocation, *, several: bool = False
    ) -> None:
        """Copy the sources to or into the target; raises only errors that affect all of them.

        `several` means that the user named several sources, so the target must be a directory.
        """
        target, into = await self._resolve_target(target)
        if (several or len(sources) > 1) and not into:
            raise InvalidArgument(f"{target} is not a directory: copying several files needs one")
        if sources == [b"-"] and into:
            raise InvalidArgument(f"{target} is a directory: name the file")
        with self._meter:
            send, receive = trio.open_memory_channel[tuple[bytes, VolumeLocation, os.stat_result]](
                WORKERS
            )
            async with trio.open_nursery() as nursery:
                for _ in range(WORKERS):
                    nursery.start_soon(self._work, receive.clone())
                receive.close()
                async with send:
                    for source in sources:
                        place = target / _name(source) if into else target
                        if source == b"-":
                            await self._stream_in(_stdin(), b"standard input", place)
                        else:
                            await self._plan(source, place, send)
            await self._finish_directories()

    async def _resolve_target(self, target: VolumeLocation) -> tuple[VolumeLocation, bool]:
        """Resolve the target, following links; returns it and whether it is a directory."""
        try:
            attr = await resolve(self._fs, target.path)
            if self._force and attr.is_file and not target.directory:
                target = target._replace(path=await real_path(self._fs, target.path))
        except FsError as e:
            if e.errno == errno.ENOENT and not target.directory:
                return target, False
            with prefix_errors(target):
                raise
        if target.directory and not attr.is_dir:
            raise FsError(f"{target}: Not a directory", errno.ENOTDIR)
        return target, attr.is_dir

    async def _plan(
        self,
        source: bytes,
        place: VolumeLocation,
        send: "trio.MemorySendChannel[tuple[bytes, VolumeLocation, os.stat_result]]",
    ) -> None:
        """Walk a source, create its directories in order, and queue its files for the workers."""
        pending = [(source, place)]
        named = True  # a link is followed only if it is the operand itself
        while pending:
            path, to = pending.pop()
            with self._problems.reporting():
                found = os.stat(path, follow_symlinks=named)
                if stat.S_ISDIR(found.st_mode):
                    if not self._recursive:
                        raise InvalidArgument(f"{shown_path(path)} is a directory: use -r")
                    await self._make_directory(to, copy_attributes(found, preserve=self._preserve))
                    names = sorted(os.listdir(path), reverse=True)
                    pending += [(os.path.join(path, name), to / name) for name in names]
                elif stat.S_ISREG(found.st_mode) or stat.S_ISLNK(found.st_mode):
                    self._meter.expect(found.st_size)
                    await send.send((path, to, found))
                elif not named:
                    warn(f"{shown_path(path)} is not a file or directory, skipped")
                elif self._recursive:
                    raise InvalidArgument(
                        f"{shown_path(path)} is a device, pipe or socket: dfs put reads from it"
                        " only without -r"
                    )
                else:
                    await self._read_special(path, to)
            named = False

    async def _make_directory(self, place: VolumeLocation, attributes: CopyAttributes) -> None:
        if place.path == b"/":
            return
        with prefix_errors(place):
            parent, name = await self._parent(place)
            try:
                attr = await self._fs.mkdir(parent, name, attributes.mode, attributes.owner)
            except FsError as e:
                if e.errno != errno.EEXIST:
                    raise
                attr = await self._fs.lookup(parent, name)
                if not attr.is_dir:
                    raise
        self._directories[place.path] = place, attr.ino, attributes

    async def _parent(self, place: VolumeLocation) -> tuple[int, bytes]:
        """Like `resolve_parent`, but without a lookup for a directory that this run has made."""
        above, _, name = place.path.rpartition(b"/")
        made = self._directories.get(above)
        return (made[1], name) if made else await resolve_parent(self._fs, place.path)

    async def _finish_directories(self) -> None:
        """Set the directories' attributes last, because adding entries changes their times."""
        left = iter(self._directories.values())

        async def work() -> None:
            for place, ino, attributes in left:
                with self._problems.reporting(), prefix_errors(place):
                    await apply_in_volume(self._fs, ino, attributes)

        async with trio.open_nursery() as nursery:
            for _ in range(WORKERS):
                nursery.start_soon(work)

    async def _work(
        self, receive: "trio.MemoryReceiveChannel[tuple[bytes, VolumeLocation, os.stat_result]]"
    ) -> None:
        async with receive:
            async for path, place, found in receive:
                with self._problems.reporting():
                    if stat.S_ISLNK(found.st_mode):
                        attributes = copy_attributes(found, preserve=self._preserve)
                        await self._symlink(os.readlink(path), place, attributes)
                        continue
                    with open(path, "rb", buffering=0) as source:
                        old = os.fstat(source.fileno())
                        attributes = copy_attributes(old, preserve=self._preserve)
                        await self._stream(LocalSource(source.read), path, place, attributes)
                        new = os.fstat(source.fileno())
                    if (new.st_size, new.st_mtime_ns) != (old.st_size, old.st_mtime_ns):
                        warn(f"{shown_path(path)} {MAY_BE_TORN}")

    async def _read_special(self, path: bytes, place: VolumeLocation) -> None:
        """Copy the data from a pipe or device, which may block indefinitely."""
        number = await trio.to_thread.run_sync(
            os.open, path, os.O_RDONLY | os.O_CLOEXEC, abandon_on_cancel=True
        )
        source = LocalSource(lambda size: os.read(number, size), blocking=True)
        await self._stream_in(source, path, place)
        os.close(number)  # not after an error: a thread may be about to read from it

    async def _stream_in(self, source: "LocalSource", name: bytes, place: VolumeLocation) -> None:
        await self._stream(source, name, place, CopyAttributes(owner=caller()))

    async def _symlink(
        self, target: bytes, place: VolumeLocation, attributes: CopyAttributes
    ) -> None:
        with prefix_errors(place):
            parent, name = await self._parent(place)
            try:
                attr = await self._fs.symlink(parent, name, target, attributes.owner)
            except FsError as e:
                if e.errno != errno.EEXIST:
                    raise
                if not self._force:
                    raise _exists(place) from e
                await self._fs.unlink(parent, name)
                attr = await self._fs.symlink(parent, name, target, attributes.owner)
            await apply_in_volume(self._fs, attr.ino, attributes)
        self._meter.files += 1

    async def _stream(
        self, source: "LocalSource", path: bytes, place: VolumeLocation, attributes: CopyAttributes
    ) -> None:
        """Write under a temporary name, so that an incomplete file never has the final name."""
        with prefix_errors(place):
            parent, name = await self._parent(place)
            if not self._force:
                await self._refuse_existing(parent, name, place)
            staged = staged_in_volume(
                self._fs, parent, name, b".dfs-put-", replace=self._force, warn=warn
            )
            try:
                async with contextlib.AsyncExitStack() as stack, staged as temporary:
                    attr, handle = await create_staged(
                        stack, self._fs, parent, temporary, attributes.mode, attributes.owner
                    )
                    await self._copy(source, handle)
                    await apply_in_volume(self._fs, attr.ino, attributes)
            except FsError as e:
                if e.errno == errno.EEXIST:
                    raise _exists(place) from e
                raise
            except OSError as e:
                raise OSError(e.errno, e.strerror, path) from e  # add the file name
        self._meter.files += 1
        self._problems.note_progress()

    async def _refuse_existing(self, parent: int, name: bytes, place: VolumeLocation) -> None:
        try:
            await self._fs.lookup(parent, name)
        except FsError as e:
            if e.errno != errno.ENOENT:
                raise
        else:
            raise _exists(place)

    async def _copy(self, source: "LocalSource", handle: int) -> None:
        at = 0
        try:
            data = await source.first()
            while data:
                await self._fs.write(handle, at, data)
                at += len(data)
                self._meter.done(len(data))
                data = await source.next(PIECE - at % PIECE)
            await self._fs.flush(handle)
        except BaseException:
            self._meter.done(-at)
            raise


class LocalSource:
    """A local file to read.  Its first piece is read without a thread, which costs 0.1 ms."""

    def __init__(self, read: Callable[[int], bytes], *, blocking: bool = False) -> None:
        """`blocking` means that a read may wait indefinitely, as on a pipe."""
        self._read = read
        self._blocking = blocking

    async def first(self) -> bytes:
        """The first bytes."""
        return await self.next(SMALL) if self._blocking else self._read(SMALL)

    async def next(self, size: int) -> bytes:
        """More bytes; none at the end."""
        # An abandoned thread ends with the process.
        return await trio.to_thread.run_sync(self._read, size, abandon_on_cancel=self._blocking)


def _stdin() -> LocalSource:
    stream = standard_stream("stdin")
    try:
        number = stream.fileno()
    except io.UnsupportedOperation:  # a test has replaced the stream
        return LocalSource(stream.read)
    # Bypass the buffer, whose lock a blocked thread would still hold at exit.
    return LocalSource(lambda size: os.read(number, size), blocking=True)


def _exists(place: VolumeLocation) -> AlreadyExists:
    return AlreadyExists(f"{place} exists already: -f replaces it")


def _name(source: bytes) -> bytes:
    """Return the name for the copy of a local path, which may be `.` or `..`."""
    return os.path.basename(os.path.abspath(source))
