"""The operands of `dfs put` and `dfs get`. `TreeSync` copies everything except streams."""

import contextlib
import io
import os
import stat
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial

import trio

from dfs.base.clock import SystemClock
from dfs.cli.common.invocation import standard_stream
from dfs.cli.common.location import VolumeLocation
from dfs.cli.common.lookup import prefix_errors, stat_location
from dfs.cli.display.output import OutputStream, shown_path
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.files.sync_report import SyncPrinter
from dfs.client.chunks.dedup import DedupChunkClient
from dfs.client.filesystem import FileSystem
from dfs.client.transfer.files import PIECE
from dfs.client.transfer.job import SyncJob, SyncOptions, SyncTotals
from dfs.client.transfer.local import LocalTree, reachable
from dfs.client.transfer.operands import CopyTarget
from dfs.client.transfer.preserve import local_permissions
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.single_files import StreamedContent, settle_permissions
from dfs.client.transfer.sync import TreeSync
from dfs.client.transfer.tree import FileTree, TreeEntry, TreeSlot, target_exists
from dfs.errors import InvalidArgument
from dfs.system.scratch_list import ScratchList


class _Transfer:
    _verb: str

    def __init__(
        self,
        fs: FileSystem,
        problems: ErrorReporter,
        *,
        recursive: bool,
        force: bool,
        preserve: bool = False,
        quiet: bool = False,
    ) -> None:
        """A file that cannot be copied is reported to `problems`, and the copy continues."""
        self._fs = fs
        self._problems = problems
        self._recursive = recursive
        self._force = force
        self._options = SyncOptions("replace" if force else "refuse", preserve, lenient=True)
        self._printer = SyncPrinter(
            self._verb, verbose=False, as_json=False, problems=problems, quiet=quiet
        )

    @property
    def files(self) -> int:
        """Files and symbolic links copied."""
        return self._printer.totals.files

    @property
    def size(self) -> int:
        """Bytes copied."""
        return self._printer.totals.bytes

    def _job(self, source: FileTree, target: FileTree) -> SyncJob:
        return SyncJob(source, target, self._options, self._printer, self._printer.totals)


class PutTransfer(_Transfer):
    """One run of `dfs put`."""

    _verb = "put"

    def __init__(
        self,
        fs: FileSystem,
        chunks: DedupChunkClient,
        problems: ErrorReporter,
        *,
        recursive: bool,
        force: bool,
        preserve: bool = False,
        quiet: bool = False,
    ) -> None:
        super().__init__(
            fs, problems, recursive=recursive, force=force, preserve=preserve, quiet=quiet
        )
        self._chunks = chunks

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
        volume = VolumeTree(target.volume, self._fs, self._chunks, b".dfs-put-", resumable=True)
        job = self._job(LocalTree(b"/", operands=sources), volume)
        with prefix_errors(target):
            found = await CopyTarget.find(job, target.spelling, several=several or len(sources) > 1)
        if found.several and not found.is_dir:
            raise InvalidArgument(f"{target} is not a directory: copying several files needs one")
        if sources == [b"-"] and found.is_dir:
            raise InvalidArgument(f"{target} is a directory: name the file")
        pairs = []
        with self._printer.meter:
            for source in sources:
                with self._problems.reporting(), prefix_errors(target):
                    original = await self._original(job.source, source)
                    slot = await found.slot_of(source, original)
                    if original:
                        pairs.append((original, slot))
                    else:
                        with job.attempt(slot.path):
                            await self._stream(job, source, slot)
            await TreeSync(job, SystemClock()).copy(pairs)

    async def _original(self, local: FileTree, source: bytes) -> TreeEntry | None:
        """Return the file or directory that an operand names, or None for a stream."""
        if source == b"-":
            return None
        original = await local.resolve(source)
        if original.is_dir and not self._recursive:
            raise InvalidArgument(f"{shown_path(source)} is a directory: use -r")
        if original.kind in (stat.S_IFDIR, stat.S_IFREG):  # /dev/stdin may be a deleted file
            return original if os.path.exists(reachable(original.path)) else None
        if self._recursive:
            raise InvalidArgument(
                f"{shown_path(source)} is a device, pipe or socket: dfs put reads from it"
                " only without -r"
            )
        return None

    async def _stream(self, job: SyncJob, source: bytes, slot: TreeSlot) -> None:
        """Store a stream. If it is a file, its copy gets no readers that it lacks."""
        present = await job.target.find(slot)
        size = 0
        if present and not self._force:
            raise target_exists()
        with job.reading(source):
            stream, descriptor = await _open_stream(source)
            is_file = descriptor is not None and os.path.isfile(descriptor)
            original = local_permissions(descriptor) if descriptor and is_file else None

        async def pieces() -> AsyncGenerator[tuple[int, bytes]]:
            nonlocal size
            with job.reading(b"standard input" if source == b"-" else source):
                while data := await stream.next(PIECE - size % PIECE):
                    yield size, data
                    size += len(data)
                    job.observer.progress(0, len(data))

        async with (
            job.target.draft(slot, replace=self._force) as draft,
            contextlib.aclosing(pieces()) as content,
        ):
            copy = await draft.write(0, content)
            mode = original.mode if original else 0o666
            place = slot.directory.ino, slot.name
            await settle_permissions(self._fs, copy.ino, *place, StreamedContent(mode, original))
        if descriptor is not None:
            os.close(descriptor)  # not after an error: a thread may be about to read from it
        job.totals.bytes += size
        job.record("copy", slot.path)


class GetTransfer(_Transfer):
    """One run of `dfs get`."""

    _verb = "get"

    @property
    def totals(self) -> SyncTotals:
        """What was copied, fetched and reused."""
        return self._printer.totals

    async def run_to_stream(self, source: VolumeLocation, outlet: OutputStream) -> None:
        """Write one file to standard output, a pipe or a device."""
        with self._printer.meter as meter, prefix_errors(source):
            attr = await stat_location(self._fs, source)
            if attr.is_dir:
                raise InvalidArgument(f"{source} is a directory: it cannot be written to {outlet}")
            meter.expect(attr.size)
            await outlet.write_file(self._fs, attr.ino, meter.done)
            self._printer.totals.files, self._printer.totals.bytes = 1, meter.bytes
            self.totals.bytes_fetched = meter.bytes

    async def run(self, sources: Sequence[VolumeLocation], target: bytes) -> None:
        """Copy the sources to or into the target; raises only errors that affect all of them."""
        into = os.path.isdir(target)
        if not into and len(sources) > 1:
            raise InvalidArgument(f"{shown_path(target)} is not a directory")
        above = os.path.dirname(target.rstrip(b"/")) or b"."
        if not into and not os.path.isdir(above):
            raise InvalidArgument(f"{shown_path(above)} is not a directory: create it first")
        if not target:
            raise InvalidArgument("the target is empty: use . for the current directory")
        volume = VolumeTree(sources[0].volume, self._fs, None)
        local = LocalTree(target, b".dfs-get-", operands=[target])
        job = self._job(volume, local)
        found = await CopyTarget.find(job, target, several=len(sources) > 1)
        pairs = ScratchList[tuple[TreeEntry, TreeSlot]]()
        for source in sources:
            with self._problems.reporting(), prefix_errors(source):
                attr = await stat_location(self._fs, source)
                if attr.is_dir and not self._recursive:
                    raise InvalidArgument(f"{source} is a directory: use -r")
                if not (attr.is_dir or attr.is_file):
                    raise InvalidArgument(
                        f"{source} is a device, pipe or socket: it has no content"
                    )
                original = await volume.resolve(source.path)
                with job.attempt(target):
                    pairs.append((original, await found.slot_of(source.spelling, original)))
        with self._printer.meter:
            await TreeSync(job, SystemClock()).copy(pairs)


class LocalSource:
    """A local stream that is read in a thread."""

    def __init__(self, read: Callable[[int], bytes], *, blocking: bool = False) -> None:
        """`blocking` means that a read may wait indefinitely, as on a pipe."""
        self._read = read
        self._blocking = blocking

    async def next(self, size: int = PIECE) -> bytes:
        """Return more bytes, or none at the end. An abandoned thread ends with the process."""
        return await trio.to_thread.run_sync(self._read, size, abandon_on_cancel=self._blocking)

    async def first(self) -> bytes:
        """COMPAT(0.3): return the first bytes."""
        return await self.next()


async def _open_stream(path: bytes) -> tuple[LocalSource, int | None]:
    """Open a pipe, a device or `-`. Also returns the descriptor that the caller must close."""
    if path != b"-":
        number = await trio.to_thread.run_sync(os.open, path, os.O_RDONLY, abandon_on_cancel=True)
        return LocalSource(partial(os.read, number), blocking=True), number
    stream = standard_stream("stdin")
    try:  # bypass the buffer, whose lock a blocked thread would still hold at exit
        return LocalSource(partial(os.read, stream.fileno()), blocking=True), None
    except io.UnsupportedOperation:  # a test has replaced the stream
        return LocalSource(stream.read), None
