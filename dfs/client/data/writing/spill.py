"""Spilling: moving inline data into chunks before its batch reaches the journal.

Under a write lease, data can be committed as inline extents, so that its program waits for no
upload. When the batch is due (`dfs.client.session.commit.write_lease`), the extents are put into
chunks and replaced. A batch holds only final values, so the journal never sees the bytes. Both
steps are ordinary operations, and each leaves the file complete. Reads, intents, reintegration and
`--survive` therefore need no knowledge of spills. Two kinds of data take this way:

- *Logged* data comes from small synced writes, and is durable in the intent log. Its batch waits
  only briefly. Writes that arrive during the upload stay inline, and the next spill includes them.
- A *staged* file was written whole, as by tar, cp or rsync. Its batch stays open for the upload,
  even in a recall. Files are staged only shortly after an upload has succeeded, so the next program
  to close a file meets a failure itself.

A spill never changes contents: it skips extents that were overwritten during the upload. Files do
not share a chunk, because a surviving file would keep the data of a purged one
(`dfs.client.history.purge`). If the chunkservers fail or are slow, the batch is sent with the
bytes, which `dfs.client.data.rewriting.draining` moves later. A recall or a deletion thus never
depends on chunkservers.

Up to 2.5 MiB of staged files stay inline after a failed or slow upload, a crash or a lost lease.
"""

import logging
from collections.abc import Collection, Iterator
from functools import partial
from itertools import groupby
from math import inf
from typing import NamedTuple

import trio

from dfs.client.data.quotas.quota import Quota
from dfs.client.data.stray_extents import StrayExtents
from dfs.client.data.tasks import BackgroundTasks, WaitingCaller
from dfs.client.data.writing.uploads import ChunkUploader
from dfs.client.data.writing.writebuffer import ChunkUpload
from dfs.client.session.commit.pace import BACKLOG_SECONDS
from dfs.client.session.commit.retained_chunks import retain
from dfs.client.session.commit.staged_batch import StagedBatch
from dfs.client.session.commit.write_lease import MAX_STAGED_FILE
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.volume import items
from dfs.volume.ageing import SMALL_FILE
from dfs.volume.view import Txn, View

log = logging.getLogger(__name__)

MIN_RUN = 32 << 10  # bytes in all runs of a file; fewer stay in the tree, which is faster to read
MIN_PAGE = 512  # bytes; a shorter run stays inline, because it would cost a reader a whole block
MAX_SHARED = 256 << 10  # bytes of a chunk with several runs, all of which one live page keeps
STEP = 128  # extents that are examined between two checkpoints
RETRY_DELAY = 10.0  # seconds after a failure in which logged data stays inline
TRUST = 2.0  # seconds after a successful upload in which files are staged
TIMEOUT = 2 * BACKLOG_SECONDS  # for the staged files of a batch; the leader waits 15 s for a recall
PASSES = 2  # The second one finds the files that were changed or copied during the first.


class _Piece(NamedTuple):
    """An inline extent, with its item and its offset in the file."""

    key: bytes
    value: bytes
    start: int
    data: bytes


_Run = list[_Piece]  # adjacent extents of one file
_Stored = dict[ChunkUpload, list[_Run]]


class InlineSpiller:
    """Spills the inline extents of one session when their batch is due."""

    def __init__(
        self,
        session: Session,
        quota: Quota,
        uploads: ChunkUploader,
        strays: StrayExtents,
        tasks: BackgroundTasks,
    ) -> None:
        self.bytes = 0  # of logged data that was spilled so far
        self._session = session
        self._quota = quota
        self._uploads = uploads
        self._strays = strays
        self._tasks = tasks
        self._now = session.cluster.clock.monotonic
        self._not_before = -inf
        self._trusted_until = -inf
        self._spills_logged = False
        self._spills_staged = False
        self._previous: set[bytes] = set()  # extents of the last batch, if any of them was spilled
        session.set_staged_writer(self._before_close)

    async def _store(self, planned: list[list[_Run]], *, logged: bool) -> tuple[_Stored, int]:
        """Make each list of runs a durable chunk. Returns the chunks and their oldest GC epoch."""
        stored: _Stored = {}
        for runs in planned:
            upload = ChunkUpload([piece.data for run in runs for piece in run])
            upload.in_place = logged
            # A put that also syncs its chunk saves the round trip of a barrier.
            durable = not logged or len(planned) == 1
            self._uploads.start(upload, durable=durable, may_overtake=not logged)
            stored[upload] = runs
        return stored, await self._uploads.wait_durable([*stored])

    def _note_replaced(self, parts: list[_Run]) -> None:
        for part in parts:
            end = part[0].start + _length(part)
            self._strays.remove_spilled(_inode(part), [piece.start for piece in part], end)

    # ------------------------------------------------------------------ staged files

    def may_stage(self, size: int) -> bool:
        """Whether a file of this size may be staged now.

        While a batch is being stored, a file uploads its own chunk. That takes about as long, and
        lets the batch end.
        """
        return (
            not self._spills_staged
            and self._now() < self._trusted_until
            and not (self._quota.full or self._quota.full_of_data)
            and self._session.may_stage(size)
        )

    def note_upload(self, size: int, seconds: float) -> None:
        """Record that a file's own commit has uploaded so many bytes."""
        if SMALL_FILE < size <= MAX_STAGED_FILE and seconds < BACKLOG_SECONDS:
            self._trusted_until = self._now() + TRUST
            self._session.note_upload(size, seconds)

    async def _before_close(self, batch: StagedBatch) -> None:
        """Spill the batch's staged files if that is possible in time. Never raises."""
        self._spills_staged = True
        try:
            with trio.fail_after(TIMEOUT):
                await self._tasks.run_for_caller(partial(self._spill_staged, batch))
        except (DfsError, trio.TooSlowError) as e:
            log.info("some new files go through the journal: %s", str(e) or "their upload is slow")
            self._trusted_until = -inf
        finally:
            self._spills_staged = False

    async def _spill_staged(self, batch: StagedBatch, caller: WaitingCaller) -> None:
        for _ in range(PASSES):
            if not batch.is_open:
                return
            planned = [[run] for run in _staged_files(self._session.view, batch.keys)]
            if not planned:
                return
            stored, oldest = await self._store(planned, logged=False)
            caller.require_waiting()
            self._trusted_until = self._now() + TRUST
            if oldest >= self._session.min_gc_epoch:  # Otherwise a GC cycle may delete the chunks.
                batch.amend(partial(self._replace_whole, stored), oldest)

    def _replace_whole(self, stored: _Stored, txn: Txn) -> None:
        for upload, runs in stored.items():
            if _unchanged(txn, runs[0]) == runs:  # A changed file gets one chunk in the next pass.
                self._note_replaced(_replace(txn, runs, upload))

    # ------------------------------------------------------------------ logged data

    async def before_commit(self, keys: Collection[bytes]) -> None:
        """Spill the inline extents among these items. A cancellation does not stop the spill."""
        if not self._spills_logged and self._now() >= self._not_before:
            self._spills_logged = True
            done = trio.Event()
            self._tasks.start_soon(self._run, keys, done)
            await done.wait()

    async def _run(self, keys: Collection[bytes], done: trio.Event) -> None:
        planned: list[list[_Run]] = []
        try:
            runs = await self._find_runs(sorted(self._previous | _extent_keys(keys)))
            if planned := _plan_chunks(runs):
                await self._spill_logged(planned)
        except DfsError as e:
            log.info("small writes go through the journal for %g s: %s", RETRY_DELAY, e)
            self._not_before = self._now() + RETRY_DELAY
        self._spills_logged = False
        self._previous = _extent_keys(keys) if planned else set()
        done.set()

    async def _find_runs(self, keys: list[bytes]) -> list[_Run]:
        """Return runs of adjacent inline extents of at least `MIN_PAGE` bytes, 4 MiB at most."""
        runs: list[_Run] = []
        group = b""
        end = -1
        remaining = items.MAX_EXTENT
        for first in range(0, len(keys), STEP):
            read_pieces = partial(_inline_pieces, keys[first : first + STEP])
            # `read` would have lapsed oplocks flushed. `_replace` checks the pieces in any case.
            for piece in await self._session.peek(read_pieces):
                if (remaining := remaining - len(piece.data)) < 0:
                    break
                if piece.start != end or not piece.key.startswith(group):
                    runs.append([])
                runs[-1].append(piece)
                group = piece.key[: items.GROUP_SIZE]
                end = piece.start + len(piece.data)
            await trio.lowlevel.checkpoint()
        return [run for run in runs if _length(run) >= MIN_PAGE]

    async def _spill_logged(self, planned: list[list[_Run]]) -> None:
        session = self._session
        generation = session.generation
        stored, oldest = await self._store(planned, logged=True)
        for upload, runs in stored.items():  # one by one: the files may be in different leases
            ino = _inode(runs[0])
            # An oplock usually lapses while its batch waits, and `transact` requests it again.
            local = session.rights(ino).writable or session.oplocks.may_acquire(ino)
            if session.generation == generation and local:
                replace = partial(_replace, runs=runs, chunk=upload)
                parts = await session.transact(replace, oldest=oldest)
                self.bytes += sum(map(_length, parts))
                self._note_replaced(parts)


def _staged_files(view: View, keys: Collection[bytes]) -> Iterator[_Run]:
    """Yield the runs of a batch with which files begin, unless they may stay inline."""
    for first in keys:
        if first[8] != items.EXTENT or items.suffix_u64(first):
            continue
        ino, _, _ = items.split_key(first)
        run: _Run = []
        end = 0
        while (key := items.extent_key(ino, end)) in keys:
            piece = _inline_piece(key, view.changed(key))
            if piece is None or end + len(piece.data) > items.MAX_EXTENT:
                break
            run.append(piece)
            end += len(piece.data)
        if end > SMALL_FILE:
            yield run


def _plan_chunks(runs: list[_Run]) -> list[list[_Run]]:
    """Return the runs of each chunk, for the files that have at least `MIN_RUN` bytes of them."""
    chunks: list[list[_Run]] = []
    for _, group in groupby(runs, _inode):
        own = list(group)
        room = 0
        if sum(map(_length, own)) >= MIN_RUN:
            for run in own:
                if _length(run) > room:
                    chunks.append([])
                    room = MAX_SHARED
                chunks[-1].append(run)
                room -= _length(run)
    return chunks


def _replace(txn: Txn, runs: list[_Run], chunk: ChunkUpload) -> list[_Run]:
    """Replace the unchanged parts of a file's runs by the chunk, and return them."""
    retain(txn, chunk.chunk_id, chunk.encoded)
    spilled = []
    at = 0
    for run in runs:
        for part in _unchanged(txn, run):
            length = _length(part)
            skipped = part[0].start - run[0].start
            extent = items.encode_chunk(length, chunk.chunk_id, at + skipped, chunk.length)
            if len(part) > 1:
                txn.delete_range(part[0].key, part[-1].key + b"\0")
            txn.put(part[0].key, extent)
            spilled.append(part)
        at += _length(run)
    return spilled


def _extent_keys(keys: Collection[bytes]) -> set[bytes]:
    return {key for key in keys if key[8] == items.EXTENT}


def _inline_pieces(keys: list[bytes], txn: Txn) -> list[_Piece]:
    return [piece for key in keys if (piece := _inline_piece(key, txn.get(key)))]


def _inline_piece(key: bytes, value: bytes | None) -> _Piece | None:
    if value is not None and not (extent := items.decode_extent(value))[1]:
        return _Piece(key, value, items.suffix_u64(key), extent[2])
    return None


def _inode(run: _Run) -> int:
    return int.from_bytes(run[0].key[:8])


def _length(run: _Run) -> int:
    return run[-1].start + len(run[-1].data) - run[0].start


def _unchanged(txn: Txn, run: _Run) -> list[_Run]:
    """Return the parts of a run that have not been overwritten."""
    parts: list[_Run] = [[]]
    for piece in run:
        if txn.get(piece.key) == piece.value:
            parts[-1].append(piece)
        else:
            parts.append([])
    return [part for part in parts if part]
