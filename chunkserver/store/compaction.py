"""The compaction worker, which reclaims the space that deleted chunks leave in segments.

A deletion frees only the whole pages of a chunk. The worker reclaims the rest in three steps. It
punches holes between live chunks, which writes no data. It copies the live chunks of the emptiest
segment to the active one, verified and with their stamps, and removes the file. When there are many
more files than the live data would fill, it removes the one with the least data in the same way.
The second step runs only when all segments together have too much dead space, because that writes
the least for each byte freed (Rosenblum and Ousterhout, "The Design and Implementation of a
Log-Structured File System", 1992).

The worker rests as long as it works, and rests less as dead space grows.

The first step is called a *sweep*. Of the bytes that a segment has allocated (`taken`), those of
needed records are *live*, and the rest are *dead*.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from math import inf

import trio

from dfs.base.disk_limits import DiskLevel
from dfs.base.throttle import BandwidthLimit, Tranquility
from dfs.chunkserver.store import records
from dfs.chunkserver.store.records import PUT, Hole, SegmentRecord
from dfs.chunkserver.store.segments import SegmentSpace, SegmentStore
from dfs.daemon.workers import Worker
from dfs.env import Env

MAX_DEAD_SHARE = 0.14  # of all segment space, which is a sixth of the live data
MAX_DEAD_SHARE_LOW_SPACE = 0.09  # applies once the disk is nearly full
MIN_DEAD_SHARE = 0.01  # is tolerated even after `reclaim`
RATE = 32 << 20  # bytes/s that are copied
DEEP = 4 << 30  # dead bytes that double the rate
PART = 8 << 20  # bytes of chunks after which the copies are synced, and their old places freed
BATCH = 1 << 20  # bytes of chunks that are appended at once
RECORDS_PER_YIELD = 1000  # records that are processed without yielding
SPARSE = 4  # the files may number SPARSE times what the live data would fill,
FEW = 16  # plus this many
SWEEP_DIVISOR = 16  # a segment is swept again when 1 / SWEEP_DIVISOR of it has died since
SLACK = 0.04  # the share of a segment that may be dead without a sweep


def emptiest(spaces: Sequence[SegmentSpace], share: float, least: int) -> SegmentSpace | None:
    """Choose the segment to rewrite, or None if at most `share` of all space is dead.

    Fewer than `least` dead bytes are not worth the work. The newest segment is the last choice,
    because recent data is the most likely to be deleted soon.
    """
    dead = sum(s.dead for s in spaces)
    if not spaces or dead < least or dead <= share * sum(s.taken for s in spaces):
        return None
    newest = max(s.number for s in spaces)
    found = [s for s in spaces if s.dead > share * s.taken]
    return max(found, key=lambda s: (s.number != newest, s.dead / s.taken), default=None)


def sparsest(spaces: Sequence[SegmentSpace], size: int) -> SegmentSpace | None:
    """Choose the segment with the least live data, or None if there are not too many files."""
    if len(spaces) <= FEW + SPARSE * sum(s.live for s in spaces) // size:
        return None
    newest = max(s.number for s in spaces)
    found = [s for s in spaces if s.number != newest]
    return min(found, key=lambda s: s.live, default=None)


class Compaction(Worker):
    """The worker that reclaims dead space. One pass runs until little enough is left."""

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
        """`bad(chunk_id, reason)` is called for each chunk that fails verification."""
        super().__init__(env, interval)
        self._store = store
        self._bad = bad
        self._part = part
        self._swept: dict[int, int] = {}  # segment -> live bytes at its last sweep
        self._dead = 0
        self._low_space = False  # the disk is nearly full
        self._urgency = 0.0  # at 1 or more, the worker does not rest
        self._requested = 0  # bytes; see `reclaim`
        self.bandwidth = BandwidthLimit(rate, DEEP)
        self.tranquility = Tranquility(1.0)

    def reclaim(self, size: int) -> None:
        """Free this many dead bytes in the next pass, even if their share is tolerable."""
        self._requested = size
        self.wake()

    @property
    def is_reclaiming(self) -> bool:
        """Whether a request of `reclaim` is unfinished."""
        return self._requested > 0

    async def run_once(self) -> int:
        """Reclaim space, and return the number of segments removed."""
        if not self._requested:
            return await self._compact(most_dead=inf)
        try:
            self._assess(await self._store.space())
            return await self._compact(most_dead=self._dead - self._requested)
        finally:
            self._requested = 0

    def _next_to_empty(self, spaces: list[SegmentSpace], most_dead: float) -> SegmentSpace | None:
        self._assess(spaces)
        share, least = self._bounds()
        return emptiest(spaces, MIN_DEAD_SHARE if self._dead > most_dead else share, least)

    async def _compact(self, *, most_dead: float) -> int:
        store = self._store
        removed = 0
        for space in self._assess(await store.space()):
            died = self._swept.get(space.number, space.taken) - space.live
            if space.dead > SLACK * space.taken and died >= space.taken / SWEEP_DIVISOR:
                self._swept[space.number] = space.live
                await self._sweep(space.number)
        while (next_one := self._next_to_empty(await store.space(), most_dead)) is not None:
            self.progress = (
                f"{self._dead >> 20} MiB reclaimable, compacting segment {next_one.number}"
            )
            before = store.statistics()["moved_bytes"]
            if not await self.empty(next_one.number):
                break  # a corrupt chunk remains there until it is quarantined
            removed += 1
            if store.statistics()["moved_bytes"] - before >= next_one.taken:
                break  # nothing is gained
        # Copying can start a new segment, so continue only while the number of files falls.
        previous_count = len(await store.space()) + 1
        while (spaces := await store.space()) and len(spaces) < previous_count:
            previous_count = len(spaces)
            sparse = sparsest(spaces, store.options.segment_size)
            if sparse is None or not await self.empty(sparse.number):
                break
            removed += 1
        self.progress = f"{self._dead >> 20} MiB reclaimable"
        return removed

    def _assess(self, spaces: list[SegmentSpace]) -> list[SegmentSpace]:
        """Update the amount of dead space and the urgency of the work."""
        self._dead = sum(s.dead for s in spaces)
        self._low_space = self._store.disk_watch.level() > DiskLevel.OK
        share, _ = self._bounds()
        ratio_to_limit = self._dead / max(1, sum(s.taken for s in spaces)) / share
        # The urgency is 0 at the allowed share of dead space, and 1 at one and a half times that.
        self._urgency = 1.0 if self._low_space else 2 * (ratio_to_limit - 1)
        numbers = {s.number for s in spaces}
        self._swept = {n: live for n, live in self._swept.items() if n in numbers}
        return spaces

    def _bounds(self) -> tuple[float, int]:
        """Return the share of space that may be dead, and the least bytes worth reclaiming."""
        return (
            MAX_DEAD_SHARE_LOW_SPACE if self._low_space else MAX_DEAD_SHARE,
            self._store.options.least_dead,
        )

    async def _sweep(self, number: int) -> None:
        """Punch out the pages between the live chunks of a segment."""
        holes: list[Hole] = []
        for part in parts(await self._store.log_of(number), self._part):
            holes += self._holes(number, part)
            await trio.lowlevel.checkpoint()
        await self._free(number, holes, 0)

    async def empty(self, number: int) -> bool:
        """Rewrite the needed records of a segment, and return whether it was removed."""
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
                holes = []
                moved = 0
        self.did(0, moved)
        return await store.retire(number)

    async def _copy(self, number: int, part: list[SegmentRecord]) -> int:
        """Append the live chunks among these records again, and return the bytes written."""
        moved = 0
        live = [r for r in part if r.type == PUT and self._store.needed(number, r)]
        for batch in _batches(live, BATCH):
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
        """Sync the copies, punch out the unneeded pages, and rest."""
        if holes:
            await self._store.sync()
        for at in range(0, len(holes), RECORDS_PER_YIELD):
            await self._store.punch(number, holes[at : at + RECORDS_PER_YIELD])
        self.did(0, moved)
        # `rest` shortens its pause as the queue approaches `deep`, so scale the urgency to that.
        queue = int(self.tranquility.deep * self._urgency)
        await self.rest(size=moved, queue=queue, backlog=self._dead)


def parts(log: bytes, size: int) -> Iterator[list[SegmentRecord]]:
    """Yield the records of a segment in batches of about `size` bytes."""
    for at in range(0, len(log), RECORDS_PER_YIELD * records.ENTRY_SIZE):
        some = log[at : at + RECORDS_PER_YIELD * records.ENTRY_SIZE]
        yield from _batches(records.entries(some), size)


def _batches(written: Iterable[SegmentRecord], size: int) -> Iterator[list[SegmentRecord]]:
    batch: list[SegmentRecord] = []
    total = 0
    for record in written:
        batch.append(record)
        total += record.size
        if total >= size:
            yield batch
            batch = []
            total = 0
    if batch:
        yield batch
