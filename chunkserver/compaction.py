"""Compaction: space that deleted chunks leave behind in segments comes back.

A deletion frees the whole pages of its chunk, which is nothing for one of 5,000 bytes.  So whenever
a part of a segment has died, the pages between its living chunks are given back, headers of dead
ones included; that writes nothing.  Once a seventh of what all segments take is dead all the
same, what lives in the emptiest of them is copied to the active segment, and the file goes.  That
the emptiest one is next, and none before all of them together have too much, writes least for each
byte freed (Rosenblum and Ousterhout, "The Design and Implementation of a Log-Structured File
System", 1992).

Open files do not add up either: where there are many more segments than what lives would fill, each
with a few chunks that stay or tombstones that the next start needs, the one with the least goes.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence

import trio

from dfs.base.disk_limits import DiskLevel
from dfs.base.throttle import BandwidthLimit, Tranquility
from dfs.chunkserver import records
from dfs.chunkserver.records import PUT, Hole, SegmentRecord
from dfs.chunkserver.segments import SegmentSpace, SegmentStore
from dfs.daemon.workers import Worker
from dfs.env import Env

MAX_DEAD_SHARE = 0.14  # of what the segments take: a sixth of what lives
MAX_DEAD_SHARE_LOW_SPACE = 0.09  # the same once the disk has passed its first level
RATE = 32 << 20  # bytes/s that are copied
DEEP = 4 << 30  # dead bytes that double the rate
PART = 8 << 20  # bytes of chunks after which the copies are synced, and their old places freed
BATCH = 1 << 20  # bytes of chunks that are appended at once
MANY = 1000  # records looked at without a pause
SPARSE = 4  # so many times the segments that would do are too many,
FEW = 16  # more than so many at least
NEWS = 16  # pages between chunks are looked for when one part in so many has died since
SLACK = 0.04  # of what a segment takes may be dead before that


def emptiest(spaces: Sequence[SegmentSpace], share: float, least: int) -> SegmentSpace | None:
    """The segment to be emptied next, None while no more than `share` of everything is dead.

    `least`: dead bytes that are not worth it.  The newest segment is the last choice: what was just
    written is what is deleted soonest.
    """
    dead = sum(s.dead for s in spaces)
    if not spaces or dead < least or dead <= share * sum(s.taken for s in spaces):
        return None
    newest = max(s.number for s in spaces)
    found = [s for s in spaces if s.dead > share * s.taken]
    return max(found, key=lambda s: (s.number != newest, s.dead / s.taken), default=None)


def sparsest(spaces: Sequence[SegmentSpace], size: int) -> SegmentSpace | None:
    """The segment with the least in it, None while there are not too many of `size` bytes."""
    if len(spaces) <= FEW + SPARSE * sum(s.live for s in spaces) // size:
        return None
    newest = max(s.number for s in spaces)
    found = [s for s in spaces if s.number != newest]
    return min(found, key=lambda s: s.live, default=None)


class Compaction(Worker):
    """One `run_once` gives space back until little enough of it is dead."""

    name = "compaction"

    def __init__(
        self,
        env: Env,
        store: SegmentStore,
        bad: Callable[[bytes, str], Awaitable[None]],
        *,
        interval: float = 30.0,
        rate: float = RATE,
        part: int = PART,
    ) -> None:
        """`bad(chunk_id, reason)` is told of copies that cannot be copied; see the constants."""
        super().__init__(env, interval)
        self._store = store
        self._bad = bad
        self._part = part
        self._swept: dict[int, int] = {}  # segment -> live bytes when its pages were given back
        self._dead = 0
        self._need = False  # the disk has passed its first level
        self._hurry = 0.0  # from 1 on there are no rests
        self.bandwidth = BandwidthLimit(rate, DEEP)
        self.tranquility = Tranquility(1.0)

    async def run_once(self) -> int:
        """Do what is worth it; returns how many segments went."""
        store = self._store
        gone = 0
        for space in self._look(await store.space()):
            news = self._swept.get(space.number, space.taken) - space.live
            if space.dead > SLACK * space.taken and news >= space.taken / NEWS:
                self._swept[space.number] = space.live
                await self._sweep(space.number)
        while (next_one := emptiest(self._look(await store.space()), *self._bounds())) is not None:
            self.progress = (
                f"{self._dead >> 20} MiB reclaimable, compacting segment {next_one.number}"
            )
            before = store.statistics()["moved_bytes"]
            if not await self.empty(next_one.number):
                break  # a copy there is bad, until it is set aside
            gone += 1
            if store.statistics()["moved_bytes"] - before >= next_one.taken:
                break  # nothing is gained
        many = len(await store.space()) + 1
        while (spaces := await store.space()) and len(spaces) < many:
            many = len(spaces)
            sparse = sparsest(spaces, store.options.segment_size)
            if sparse is None or not await self.empty(sparse.number):
                break
            gone += 1
        self.progress = f"{self._dead >> 20} MiB reclaimable"
        return gone

    def _look(self, spaces: list[SegmentSpace]) -> list[SegmentSpace]:
        """Note how much is dead, and how much of a hurry there is."""
        self._dead = sum(s.dead for s in spaces)
        self._need = self._store.disk_watch.level() > DiskLevel.OK
        share, _ = self._bounds()
        much = self._dead / max(1, sum(s.taken for s in spaces)) / share
        self._hurry = 1.0 if self._need else 2 * (much - 1)
        numbers = {s.number for s in spaces}
        self._swept = {n: live for n, live in self._swept.items() if n in numbers}
        return spaces

    def _bounds(self) -> tuple[float, int]:
        """The share of everything that may be dead, and the bytes that are not worth any work."""
        return (
            MAX_DEAD_SHARE_LOW_SPACE if self._need else MAX_DEAD_SHARE,
            self._store.options.least_dead,
        )

    async def _sweep(self, number: int) -> None:
        """Give back the pages between the living chunks of a segment."""
        holes: list[Hole] = []
        for part in parts(await self._store.log_of(number), self._part):
            holes += self._holes(number, part)
            await trio.lowlevel.checkpoint()
        await self._free(number, holes, 0)

    async def empty(self, number: int) -> bool:
        """Write again what is needed of a segment; whether it is gone."""
        store = self._store
        await store.seal(number)
        holes: list[Hole] = []
        moved = 0
        for part in parts(await store.log_of(number), self._part):
            moved += await self._copy(number, part)
            moved += await store.rewrite(number, [r for r in part if r.type != PUT])
            holes += self._holes(number, part)
            if moved >= self._part:
                await self._free(number, holes, moved)
                holes, moved = [], 0
        self.did(0, moved)
        return await store.retire(number)

    async def _copy(self, number: int, part: list[SegmentRecord]) -> int:
        """Append the chunks again that live there; returns the bytes."""
        moved = 0
        live = [r for r in part if r.type == PUT and self._store.needed(number, r)]
        for batch in _cut(live, BATCH):
            good, bad = await self._store.read_live(number, batch)
            moved += await self._store.rewrite(
                number, [r for r, _ in good], [data for _, data in good]
            )
            for chunk_id, reason in bad:
                await self._bad(chunk_id, f"compaction: {reason}")
        return moved

    def _holes(self, number: int, part: list[SegmentRecord]) -> list[Hole]:
        return records.holes(part, lambda r: self._store.needed(number, r))

    async def _free(self, number: int, holes: list[Hole], moved: int) -> None:
        """Give back pages of which nothing is needed, once that is durable; then rest."""
        if holes:
            await self._store.sync()
        for at in range(0, len(holes), MANY):
            await self._store.punch(number, holes[at : at + MANY])
        self.did(0, moved)
        queue = int(self.tranquility.deep * self._hurry)
        await self.rest(size=moved, queue=queue, backlog=self._dead)


def parts(log: bytes, size: int) -> Iterator[list[SegmentRecord]]:
    """The records of a segment, some at a time, with about `size` bytes."""
    for at in range(0, len(log), MANY * records.ENTRY_SIZE):
        some = log[at : at + MANY * records.ENTRY_SIZE]
        yield from _cut(records.entries(some), size)


def _cut(written: Iterable[SegmentRecord], size: int) -> Iterator[list[SegmentRecord]]:
    """Lists of records with about so many bytes."""
    batch: list[SegmentRecord] = []
    total = 0
    for record in written:
        batch.append(record)
        total += record.size
        if total >= size:
            yield batch
            batch, total = [], 0
    if batch:
        yield batch
