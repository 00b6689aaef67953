"""Spilling: moving small synced writes into a chunk before they reach the journal.

A small synced write becomes an inline extent. The intent log makes it durable, so its batch can
wait (`dfs.client.session.commit.write_lease`). Before the batch is sent, the inline extents of each
file that has enough of them are put into chunks and replaced in the same batch, which holds only
final values. The bytes of a log, or the pages of a database, thus never reach the journal or the
tree. Files do not share a chunk, because a surviving file would keep the data of a purged one
(`dfs.client.history.purge`).

Writes that arrive during the upload stay inline in the batch. The next spill includes them, usually
before a checkpoint does. A spill never changes contents. It skips extents that were overwritten
during the upload. If the chunkservers fail or are slow, the batch is sent unchanged. What
stays inline is left to `dfs.client.data.rewriting.draining`.
"""

import logging
from collections.abc import Collection
from functools import partial
from itertools import groupby
from typing import NamedTuple

import trio

from dfs.client.chunks.store import ChunkStore, PreparedChunk, prepare_chunk, sync_chunks
from dfs.client.data.stray_extents import StrayExtents
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.session.commit.retained_chunks import retain
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.volume import items
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

MIN_RUN = 32 << 10  # bytes in all runs of a file; fewer stay in the tree, which is faster to read
MIN_PAGE = 512  # bytes; a shorter run stays inline, because it would cost a reader a whole block
MAX_SHARED = 256 << 10  # bytes of a chunk with several runs, all of which one live page keeps
STEP = 128  # extents that are examined between two checkpoints
RETRY_DELAY = 10.0  # seconds after a failure


class _Piece(NamedTuple):
    """An inline extent, with its item and its offset in the file."""

    key: bytes
    value: bytes
    start: int
    data: bytes


_Run = list[_Piece]  # adjacent extents of one file


class InlineSpiller:
    """Spills the inline extents of one session, which calls `before_commit`."""

    def __init__(
        self, session: Session, chunks: ChunkStore, strays: StrayExtents, tasks: BackgroundTasks
    ) -> None:
        self.bytes = 0  # spilled so far
        self._session = session
        self._chunks = chunks
        self._strays = strays
        self._tasks = tasks
        self._clock = session.cluster.clock
        self._not_before = float("-inf")
        self._previous: set[bytes] = (
            set()
        )  # extents of the last batch, if anything of it was spilled

    async def before_commit(self, keys: Collection[bytes]) -> None:
        """Spill the inline extents among these items. A cancellation does not stop the spill."""
        if self._clock.monotonic() >= self._not_before:
            self._not_before = float("inf")
            done = trio.Event()
            self._tasks.start_soon(self._run, keys, done)
            await done.wait()

    async def _run(self, keys: Collection[bytes], done: trio.Event) -> None:
        planned: list[list[_Run]] = []
        try:
            runs = await self._find_runs(sorted(self._previous | _extent_keys(keys)))
            if planned := _plan_chunks(runs):
                await self._spill(planned)
        except DfsError as e:
            log.info("small writes go through the journal for %g s: %s", RETRY_DELAY, e)
            self._not_before = self._clock.monotonic() + RETRY_DELAY
        else:
            self._not_before = float("-inf")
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

    async def _spill(self, planned: list[list[_Run]]) -> None:
        session = self._session
        generation = session.generation
        began = self._clock.elapsed_ns()
        least = session.min_gc_epoch
        stored: list[tuple[list[_Run], PreparedChunk, int]] = []
        failures: list[DfsError] = []
        single = len(planned) == 1  # its put also syncs it, which saves a barrier's round trip

        async def store(runs: list[_Run]) -> None:
            try:
                data = [piece.data for run in runs for piece in run]
                chunk = await prepare_chunk(self._chunks, data, paged=session.allows_format_6)
                gc_epoch = await self._chunks.put_prepared(chunk, durable=single, least=least)
                stored.append((runs, chunk, gc_epoch or began))
            except DfsError as e:
                failures.append(e)

        async with trio.open_nursery() as nursery:
            for runs in planned:
                nursery.start_soon(store, runs)
        if failures:
            raise failures[0]
        if not single:
            await sync_chunks(self._chunks, [chunk.chunk_id for _, chunk, _ in stored])
        for runs, chunk, gc_epoch in stored:  # one by one: the files may be in different leases
            ino = int.from_bytes(runs[0][0].key[:8])
            # An oplock usually lapses while its batch waits, and `transact` requests it again.
            local = session.rights(ino).writable or session.oplocks.may_acquire(ino)
            if session.generation == generation and local:
                replace = partial(_replace, runs=runs, chunk=chunk)
                for part in await session.transact(replace, oldest=gc_epoch):
                    self.bytes += _length(part)
                    end = part[0].start + _length(part)
                    self._strays.remove_spilled(ino, [piece.start for piece in part], end)


def _plan_chunks(runs: list[_Run]) -> list[list[_Run]]:
    """Return the runs of each chunk, for the files that have at least `MIN_RUN` bytes of them."""
    chunks: list[list[_Run]] = []
    for _, group in groupby(runs, _file):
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


def _replace(txn: Txn, runs: list[_Run], chunk: PreparedChunk) -> list[_Run]:
    """Replace the unchanged parts of a file's runs by the chunk, and return them."""
    retain(txn, chunk.chunk_id, chunk.buffers)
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
    pieces = []
    for key in keys:
        value = txn.get(key)
        if value is not None and not (extent := items.decode_extent(value))[1]:
            pieces.append(_Piece(key, value, items.suffix_u64(key), extent[2]))
    return pieces


def _file(run: _Run) -> bytes:
    return run[0].key[: items.GROUP_SIZE]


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
