"""Handing over: this server passes on the chunks that are not its own, and drops them then.

Three ways lead to such chunks: a home was down and this server stood in for it, homes moved away
from here, or this server is being emptied (weight 0).  A chunk goes only when *every* home of the
newest map said that it holds it durably, when the homes are still the same, and when nobody put or
touched the copy here meanwhile: that somebody counts it.

A home that is silent or has no room is asked once in a pass: what belongs to others goes on.

While homes move, the new ones pull from the old ones (see `dfs.chunkserver.catchup`), and old homes
leave the rest to them until the transition is over; then, as a rule, one question per thousand
chunks shows that everything is there.  Pushing is limited to 64 MiB/s, more with the backlog.
"""

from collections.abc import Awaitable, Callable
from itertools import product

from dfs.base.hashing import PARTITIONS
from dfs.base.throttle import BandwidthLimit
from dfs.chunkserver.catchup import MOVE_RATE
from dfs.chunkserver.index import ChunkEntry
from dfs.chunkserver.peers import ChunkPeers
from dfs.chunkserver.segments import SegmentStore
from dfs.cluster.map import CHUNK
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import Corrupt, DeadlineExceeded, DfsError, DiskFull, NotFound, Unreachable

BATCH = 1000  # chunks a home is asked about at once
REPLICA_UNAVAILABLE = (
    DeadlineExceeded,
    DiskFull,
    Unreachable,
)  # answers of a home that will take nothing soon


class HandOver(Worker):
    """One `run_once` is a pass over everything that is not our own."""

    name = "hand-over"

    def __init__(
        self,
        env: Env,
        store: SegmentStore,
        peers: ChunkPeers,
        look_at: Callable[[bytes], Awaitable[object]],
        *,
        interval: float = 180.0,
        first: float = 3.0,
        rate: float = MOVE_RATE,
    ) -> None:
        """Move from `store` to `peers`; `rate` in bytes a second.

        `look_at(chunk_id)` verifies the copy here, and sees to it that a bad one is repaired.
        """
        super().__init__(env, interval, first=first)
        self._store = store
        self._peers = peers
        self._look_at = look_at
        self.bandwidth = BandwidthLimit(rate)
        self.pushed = self.handed_over = 0
        self._closed: set[int] = set()  # homes that take nothing in this pass

    def foreign(self) -> int:
        """How many chunks here belong to others, those that new homes still pull included.

        0 while this server is out: the others get what they lack by catching up, and what is kept
        need not be copied back when this server is in again.
        """
        if self._peers.number in self._peers.map().out(CHUNK):
            return 0
        index = self._store.index
        return sum(
            index.count(p, copies)
            for copies in index.replication_factors()
            for p, mine in enumerate(self._peers.own_partitions(copies))
            if not mine
        )

    def foreign_single_copies(self) -> int:
        """How many chunks that ask for one copy are here, and in partitions of others.

        If this server were removed now, no change of homes would save them.
        """
        index, numbers = self._store.index, {1} if self._peers.map().copies(CHUNK) > 1 else {0, 1}
        return sum(
            index.count(p, copies)
            for copies in numbers.intersection(index.replication_factors())
            for p, mine in enumerate(self._peers.own_partitions())
            if not mine
        )

    async def run_once(self) -> int:
        """Push what is not ours where it is missing, drop it here; returns the chunks dropped."""
        before = self.handed_over
        problems: list[str] = []
        left = self.foreign()
        index = self._store.index
        self._closed.clear()
        for partition, copies in product(range(PARTITIONS), index.replication_factors()):
            if not left:
                break
            homes = self._peers.replicas(partition, copies)
            if self._peers.number in homes or not self._closed.isdisjoint(homes):
                continue
            old_homes = self._peers.map().old_replicas(CHUNK, partition)
            if not index.count(partition, copies) or self._leave_to_others(old_homes):
                continue
            entries = index.partition(partition, copies)
            for start in range(0, len(entries), BATCH):
                part = entries[start : start + BATCH]
                self.progress = f"{left} chunks to hand over"
                try:
                    await self._hand_over(partition, copies, part, left)
                except DfsError as e:
                    problems.append(f"partition {partition}: {e}")
                    break
                left -= len(part)
        if problems or self.last_error:
            self.last_error = "; ".join(problems[:3])
        left = self.foreign()
        self.progress = f"{self.handed_over} chunks handed over in total, {left} remaining"
        self._interval = 30.0 if left and not problems else 180.0
        return self.handed_over - before

    def _leave_to_others(self, old_homes: tuple[int, ...]) -> bool:
        """Whether the new homes pull the partition from here: it stays until they are done."""
        return self._peers.number in old_homes

    async def _hand_over(
        self, partition: int, copies: int, entries: list[tuple[bytes, ChunkEntry]], queue: int
    ) -> None:
        """Return when every home holds the chunks durably, and they are dropped here."""
        homes = self._peers.replicas(partition, copies)
        asked = dict(entries)
        for home in homes:
            try:
                left = await self._push(home, [*asked.items()], queue)
            except REPLICA_UNAVAILABLE:
                self._closed.add(home)
                raise
            for chunk_id in left:
                del asked[chunk_id]

        def theirs(chunk_id: bytes, now: ChunkEntry | None) -> bool:
            """If the map changed, others must have them now."""
            same = self._peers.replicas(partition, copies) == homes
            return same and self.unchanged(asked[chunk_id], now)

        done = await self._store.drop(asked, theirs)
        self.handed_over += len(done)
        self.did(len(done))

    def unchanged(self, before: ChunkEntry, now: ChunkEntry | None) -> bool:
        """Whether nobody put or touched a copy since its homes were asked."""
        return now is not None and now.stamp == before.stamp

    async def _push(
        self, home: int, entries: list[tuple[bytes, ChunkEntry]], queue: int
    ) -> list[bytes]:
        """Return when `home` holds the chunks durably, but those of the result.

        Of these there is no good copy here at the moment: they do not keep the others waiting.
        """
        left: list[bytes] = []
        # a touch says whether they are held, makes them durable and passes the stamps on
        ids = tuple(i for i, _ in entries)
        stamps = tuple(e.stamp for _, e in entries)
        (held,), _ = await self._peers.call(home, "chunk.touch", (ids, 0, stamps))
        for (chunk_id, entry), there in zip(entries, held, strict=True):
            if there:
                continue
            try:
                _, buffers = await self._store.read(chunk_id)
                args = (chunk_id, True, entry.stamp, True)
                await self._peers.call(home, "chunk.put", args, buffers)
            except (Corrupt, NotFound) as e:
                self.last_error = str(e)
                left.append(chunk_id)
                await self._look_at(chunk_id)  # it may have been spoilt on the way only
                continue
            self.pushed += 1
            self.did(0, entry.stored)
            await self.rest(size=entry.stored, queue=queue, backlog=queue * entry.stored)
        return left
