"""Spill: small synced writes go to a chunk together, and not through the journal one by one.

A small write that is synced becomes an inline extent.  Witnesses make that durable, so its batch
is in no hurry (`dfs.client.session.write_lease`).  Before the batch leaves, extents of it that
follow each other in a file are put into one chunk, and replaced in the same batch, which holds
final values only.  So the bytes of a log reach neither journal nor tree: no fold has to write them,
and no compaction to take them out again.  Files share no chunk: one that stays would keep the bytes
of another that must be gone (`dfs.client.history.purge`), and their room.

What is written while the chunks are on their way leaves with the batch, inline.  The next spill
takes it along, mostly before a fold has come to it.

Content does not change.  What was written over while the chunk was on its way stays as it is, and
so does everything when chunkservers fail or are slow: the batch leaves as it would have.
"""

import logging
from collections.abc import Collection, Iterator
from itertools import groupby
from typing import NamedTuple

import trio

from dfs.client.chunks.store import ChunkStore, PreparedChunk
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.volume import items
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

RUN = 32 << 10  # bytes in a row that are worth it; small files stay in the tree, to be read at once
STEP = 128  # extents that are looked at without giving programs a turn
REST = 10.0  # seconds after a failure


class _Piece(NamedTuple):
    """An inline extent: its item, and where its bytes lie in the file."""

    key: bytes
    value: bytes
    start: int
    data: bytes


_Run = list[_Piece]  # that follow each other


class InlineSpiller:
    """Of one session; `before_commit` is what it is given to call."""

    def __init__(self, session: Session, chunks: ChunkStore, nursery: trio.Nursery) -> None:
        """`nursery` is where the work is done."""
        self.bytes = 0  # that were
        self._session = session
        self._chunks = chunks
        self._nursery = nursery
        self._clock = session.cluster.clock
        self._not_before = float("-inf")
        self._left: set[bytes] = set()  # extents of the last batch, if anything of it was spilled

    async def before_commit(self, keys: Collection[bytes]) -> None:
        """Spill what is worth it of these items; it goes on if this is cancelled."""
        if self._clock.monotonic() >= self._not_before:
            self._not_before, done = float("inf"), trio.Event()
            self._nursery.start_soon(self._run, keys, done)
            await done.wait()

    async def _run(self, keys: Collection[bytes], done: trio.Event) -> None:
        runs: list[_Run] = []
        try:
            if runs := await self._runs(sorted(self._left | _extents(keys))):
                await self._spill([list(its) for _, its in groupby(runs, _file)])
        except DfsError as e:
            log.info("small writes go through the journal for %g s: %s", REST, e)
            self._not_before = self._clock.monotonic() + REST
        else:
            self._not_before = float("-inf")
        self._left = _extents(keys) if runs else set()
        done.set()

    async def _runs(self, keys: list[bytes]) -> list[_Run]:
        """Inline extents that follow each other, `RUN` bytes at least; one chunk would hold all."""
        runs: list[_Run] = []
        group, end, room = b"", -1, items.MAX_EXTENT
        for first in range(0, len(keys), STEP):
            part = keys[first : first + STEP]
            for piece in await self._session.read(lambda txn: list(_inline(txn, part))):  # noqa: B023 - awaited at once
                if (room := room - len(piece.data)) < 0:
                    break
                if piece.start != end or not piece.key.startswith(group):
                    runs.append([])
                runs[-1].append(piece)
                group, end = piece.key[: items.GROUP_SIZE], piece.start + len(piece.data)
            await trio.lowlevel.checkpoint()
        return [run for run in runs if _end(run) - run[0].start >= RUN]

    async def _spill(self, files: list[list[_Run]]) -> None:
        session = self._session
        generation, began, least = session.generation, self._clock.elapsed_ns(), session.least_stamp
        stored: list[tuple[list[_Run], PreparedChunk, int]] = []
        failures: list[DfsError] = []
        lone = len(files) == 1  # its put syncs it, which saves the round trip of a barrier

        async def store(runs: list[_Run]) -> None:
            try:
                chunk = await self._chunks.prepare([piece.data for run in runs for piece in run])
                stamp = await self._chunks.put_prepared(chunk, durable=lone, least=least)
                stored.append((runs, chunk, stamp or began))
            except DfsError as e:
                failures.append(e)

        async with trio.open_nursery() as nursery:
            for runs in files:
                nursery.start_soon(store, runs)
        if failures:
            raise failures[0]
        if not lone:
            await self._chunks.sync()
        if session.here and session.generation == generation:
            self.bytes += await session.transact(
                lambda txn: sum([_replace(txn, runs, chunk) for runs, chunk, _ in stored]),
                oldest=min(stamp for _, _, stamp in stored),
            )


def _replace(txn: Txn, runs: list[_Run], chunk: PreparedChunk) -> int:
    """Have a file refer to the chunk of its runs; returns how many bytes do."""
    at = spilled = 0
    for run in runs:
        for part in _unchanged(txn, run):
            length, skipped = _end(part) - part[0].start, part[0].start - run[0].start
            extent = items.encode_chunk(length, chunk.chunk_id, at + skipped, chunk.length)
            txn.delete_range(part[0].key, part[-1].key + b"\0")
            txn.put(part[0].key, extent)
            spilled += length
        at += _end(run) - run[0].start
    return spilled


def _extents(keys: Collection[bytes]) -> set[bytes]:
    return {key for key in keys if key[8] == items.EXTENT}


def _inline(txn: Txn, keys: list[bytes]) -> Iterator[_Piece]:
    for key in keys:
        value = txn.get(key)
        if value is not None and not (extent := items.decode_extent(value))[1]:
            yield _Piece(key, value, items.suffix_u64(key), extent[2])


def _file(run: _Run) -> bytes:
    return run[0].key[: items.GROUP_SIZE]


def _end(run: _Run) -> int:
    return run[-1].start + len(run[-1].data)


def _unchanged(txn: Txn, run: _Run) -> list[_Run]:
    """The parts of a run that are still as they were."""
    parts: list[_Run] = [[]]
    for piece in run:
        if txn.get(piece.key) == piece.value:
            parts[-1].append(piece)
        else:
            parts.append([])
    return [part for part in parts if part]
