"""The repair worker, which replaces corrupt or missing chunks with copies from other servers.

Recovery, readers' reports, failed reads and the scrubber fill its queue. The worker retries each
chunk with a growing backoff until it is repaired or collected. A chunk that every other server
lacks is reported as lost, and is retried rarely. A fragment is rebuilt (`rebuild.py`). If no
server has a good copy, the corrupt ones are combined (`salvage.py`).

A membership change waits for pending repairs (`chunk.fence`), but not for lost chunks. Nor does it
wait for a server that is down and stays a member, because that server hands its chunks over when it
returns. It does wait for a server that is being removed, until that has been unresponsive for an
hour, and until another server has adopted the corrupt copies of one that is being emptied.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable

from dfs.base.backoff import backoff
from dfs.base.ids import index_of, scheme_of
from dfs.chunks.header import ChunkHeader
from dfs.chunkserver.replication.completeness import is_draining
from dfs.chunkserver.replication.peers import ChunkPeers, FetchedChunk
from dfs.chunkserver.replication.rebuild import FragmentRebuilder
from dfs.chunkserver.replication.salvage import ChunkSalvager
from dfs.chunkserver.replication.transfers import RepairRate, TransferWorker, for_each
from dfs.chunkserver.store.segments import SegmentStore
from dfs.cluster.changes.lost_nodes import LostNodes
from dfs.cluster.map import CHUNK
from dfs.env import Env
from dfs.errors import Corrupt, DfsError, DiskFull, NoQuorum, NotFound, StoreFailed

log = logging.getLogger(__name__)

NOT_FOUND = "a reader did not find it on this chunkserver"
MIN_BACKOFF, MAX_BACKOFF = 1.0, 300.0  # seconds between tries
URGENT_BACKOFF = 30.0  # the longest while a change of members may be waiting
MAX_REPORTED = 50_000  # queued chunks beyond which absent ones are left to the catch-up worker
SALVAGE_EVERY = 12  # tries, after as many at first; combining reads all copies of a lost chunk
CONFIRMATIONS = 2  # failed attempts; the first may miss a chunk that is being moved


class Repair(TransferWorker):
    """The repair worker. `queue` maps a chunk ID to (reason, attempts, time of the next one)."""

    name = "repair"

    def __init__(
        self,
        env: Env,
        store: SegmentStore,
        peers: ChunkPeers,
        rebuilder: FragmentRebuilder,
        rate: RepairRate,
        on_foreign: Callable[[], None] = lambda: None,
        on_corrupt: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """`on_foreign` is called after the repair of a chunk that belongs elsewhere.

        `on_corrupt` is awaited once for each corrupt copy.
        """
        super().__init__(env, rate, 30.0, first=0.5)
        self._store = store
        self._peers = peers
        self._rebuilder = rebuilder
        self.salvager = ChunkSalvager(env, store, peers, rate)
        self._on_foreign = on_foreign
        self._on_corrupt = on_corrupt
        self.queue: dict[bytes, tuple[str, int, float]] = {}
        self.lost: set[bytes] = set()  # chunks that no server has
        self.repaired = 0
        self.errors: Counter[str] = Counter()  # for `node.status`
        self._failed: dict[bytes, int] = {}  # chunk -> failed attempts
        self._may_have: dict[bytes, tuple[int, ...]] = {}  # chunk -> servers that may have it
        self._awaited: Counter[int] = Counter()  # server -> its mentions in `_may_have`
        self._silence = LostNodes()

    def add(self, chunk_id: bytes, reason: str) -> None:
        """Queue a chunk for repair."""
        if chunk_id not in self.queue:
            self.queue[chunk_id] = (reason, 0, 0.0)
        self.wake()

    def map_changed(self) -> None:
        """Hand over the corrupt copies that now belong elsewhere."""
        for chunk_id in self.salvager.misplaced():
            self._retry_now(chunk_id)

    def _retry_now(self, chunk_id: bytes) -> None:
        if chunk_id in self.queue:
            reason, _, _ = self.queue[chunk_id]
            self.queue[chunk_id] = (reason, 0, 0.0)
            self.wake()

    def backlog(self) -> int:
        """Count the queued chunks, except for those that may never have been acknowledged."""
        return len(self.queue.keys() - self._store.quarantine.torn)

    async def verify(self, chunk_id: bytes) -> str:
        """Verify the local copy and queue any repair. Return "ok", "absent" or "quarantined"."""
        try:
            await self._store.check(chunk_id)
        except NotFound:
            if chunk_id in self._store.quarantine.torn:  # A file needs it, so it has decayed.
                self._store.quarantine.enlist(chunk_id, torn=False)
                self._retry_now(chunk_id)
            if self._peers.is_replica(chunk_id) and len(self.queue) < MAX_REPORTED:
                self.add(chunk_id, NOT_FOUND)
            return "quarantined" if chunk_id in self._store.quarantine.ids else "absent"
        except Corrupt as e:
            await self.handle_corrupt(chunk_id, f"reported by a reader: {e}")
            return "quarantined"
        return "ok"

    async def handle_corrupt(self, chunk_id: bytes, reason: str) -> None:
        """Report and quarantine a corrupt local copy, and queue its repair."""
        log.error("chunk %s is bad: %s", chunk_id.hex(), reason)
        self.errors["a corrupt chunk replica is quarantined until a good replica is fetched"] += 1
        try:
            moved = await self._store.quarantine_chunk(chunk_id, reason, unless_intact=True)
        except StoreFailed as e:  # the copy stays, but readers verify it
            self.errors[str(e)] += 1
            self.add(chunk_id, reason)  # Other servers can still adopt its intact parts.
            return
        except DiskFull:  # The same holds, and `_repair` tries again.
            self.add(chunk_id, reason)
            return
        self.add(chunk_id, reason)
        if moved and self._on_corrupt is not None:
            await self._on_corrupt()

    def pending(self) -> set[bytes]:
        """Return the queued chunks that a membership change must wait for."""
        m = self._peers.map()
        now = self._env.clock.monotonic()
        leaving = set(m.transition.leaving) if m.transition is not None else set()
        leaving -= self._silence.lost(m, CHUNK, now)
        return self._holding_up() | {
            chunk_id
            for chunk_id in self.queue
            if self._failed.get(chunk_id, 0) < CONFIRMATIONS
            or leaving.intersection(self._may_have[chunk_id])
        }

    def _holding_up(self) -> set[bytes]:
        """Return the corrupt copies whose intact parts would leave the cluster with this server."""
        m = self._peers.map()
        is_leaving = m.transition is not None and is_draining(m, self._peers.number)
        return set(self.salvager.unsaved() if is_leaving else ())

    def missing(self) -> tuple[int, list[int]]:
        """Return (number of chunks that only unresponsive servers may have, those servers)."""
        members = set(self._peers.numbers())
        torn = self._store.quarantine.torn
        may_have = (ids for chunk_id, ids in self._may_have.items() if chunk_id not in torn)
        found = [down for ids in may_have if (down := members.intersection(ids))]
        return len(found), sorted(set().union(*found))

    def _note_failure(self, chunk_id: bytes, may_have: tuple[int, ...]) -> None:
        """Record an attempt in which no server supplied the chunk."""
        self._failed[chunk_id] = self._failed.get(chunk_id, 0) + 1
        self._awaited.subtract(self._may_have.get(chunk_id, ()))
        self._awaited.update(may_have)
        self._may_have[chunk_id] = may_have
        # The unary plus drops the servers whose count has fallen to 0.
        self._silence.note(+self._awaited, self._env.clock.monotonic())

    async def run_once(self) -> int:
        """Try each chunk that is due, and return how many left the queue."""
        now = self._env.clock.monotonic()
        tried = [i for i, (_, _, due) in self.queue.items() if due <= now or self._has_moved(i)]
        await for_each(tried, self._attempt)
        self.progress = f"{len(self.queue)} chunks waiting, {self.repaired} repaired"
        if self.queue:
            soonest = min(due for _, _, due in self.queue.values())
            self._interval = max(0.1, min(30.0, soonest - self._env.clock.monotonic()))
        else:
            self._interval = 30.0
        return sum(chunk_id not in self.queue for chunk_id in tried)

    def _has_moved(self, chunk_id: bytes) -> bool:
        """Whether an absent chunk now belongs elsewhere, so that GC would never end its repair."""
        return (
            self.queue.get(chunk_id, ("",))[0] == NOT_FOUND
            and chunk_id not in self._store.quarantine.ids
            and self._peers.map().transition is None
            and not self._peers.is_replica(chunk_id)
        )

    async def _attempt(self, chunk_id: bytes) -> None:
        """Try one repair. Remove the chunk from the queue, or schedule the next attempt."""
        self.progress = f"{len(self.queue)} chunks waiting, {self.repaired} repaired"
        try:
            # The size is not known yet, so `_fetch` charges the rate limit afterwards.
            async with self.transfer(0):
                finished = self._has_moved(chunk_id) or await self._repair(chunk_id)
        except (NotFound, DiskFull) as e:
            finished = False
            if isinstance(e, NotFound):
                self._note_failure(chunk_id, ())
            if chunk_id not in self._store.quarantine.torn:
                self.last_error = str(e)
                if isinstance(e, NotFound):
                    self.lost.add(chunk_id)
        except DfsError as e:
            self.last_error = str(e)
            finished = False
            if isinstance(e, NoQuorum):
                self._note_failure(chunk_id, e.details)  # the servers that may have the chunk
        if finished:
            self.queue.pop(chunk_id, None)
            self.lost.discard(chunk_id)
            self.salvager.forget(chunk_id)
            self._failed.pop(chunk_id, None)
            self._awaited.subtract(self._may_have.pop(chunk_id, ()))
        elif chunk_id in self.queue:
            reason, tries, _ = self.queue[chunk_id]
            is_urgent = self._peers.map().transition and chunk_id in self.salvager.obstacles
            pause = backoff(tries, MIN_BACKOFF, URGENT_BACKOFF if is_urgent else MAX_BACKOFF)
            due = self._env.clock.monotonic() + pause
            self.queue[chunk_id] = (reason, tries + 1, due)

    async def _obtain(self, chunk_id: bytes) -> FetchedChunk | None:
        """Fetch a good copy, or else combine corrupt ones. Raises the error of the fetch.

        None means that the assigned servers have taken over the corrupt copy and its repair.
        """
        try:
            return await self._fetch(chunk_id)
        except NotFound, NoQuorum:
            if not self._is_salvage_due(chunk_id):
                raise
            merged = await self.salvager.merge(chunk_id)
            if merged.is_intact:
                log.warning("chunk %s was restored from parts of corrupt copies", chunk_id.hex())
                plain = ChunkHeader.parse(merged.data).length
                return FetchedChunk(merged.data, plain, merged.stamp)
            if await self.salvager.share(chunk_id, merged):
                return None
            raise

    async def _share_unrepaired(self, chunk_id: bytes) -> bool:
        """Share a misplaced copy that this disk cannot replace. Return whether it is gone."""
        if not self._is_salvage_due(chunk_id) or self._peers.is_replica(chunk_id):
            return False
        return await self.salvager.share(chunk_id, await self.salvager.merge(chunk_id))

    def _is_salvage_due(self, chunk_id: bytes) -> bool:
        _, tries, _ = self.queue[chunk_id]
        is_due = tries < SALVAGE_EVERY or tries % SALVAGE_EVERY == 0
        return self._store.is_quarantined(chunk_id) and (
            is_due or not self._peers.is_replica(chunk_id)
        )

    async def _fetch(self, chunk_id: bytes) -> FetchedChunk:
        if scheme := scheme_of(chunk_id):
            stripe = await self._rebuilder.survey(chunk_id, scheme)
            copy = await self._rebuilder.obtain(chunk_id, stripe)
            self._rate.charge(stripe.cost(index_of(chunk_id)))
        else:
            copy = await self._peers.fetch(chunk_id)
            self._rate.charge(len(copy.data))
        return copy

    async def _repair(self, chunk_id: bytes) -> bool:
        """Fetch the chunk, unless it is back or has a tombstone of any age. Failures raise."""
        store = self._store
        if store.has(chunk_id) and store.is_quarantined(chunk_id):
            # A full disk or a crash may have left the corrupt copy in its segment.
            reason, _, _ = self.queue[chunk_id]
            try:
                moved = await store.quarantine_chunk(chunk_id, reason, unless_intact=True)
            except DiskFull, StoreFailed:
                self._note_failure(chunk_id, ())  # It must not delay the change that adds a disk.
                if await self._share_unrepaired(chunk_id):
                    return True
                raise
            if moved and self._on_corrupt is not None:
                await self._on_corrupt()
        if not store.has(chunk_id) and not store.condemned(chunk_id, 0):
            if (copy := await self._obtain(chunk_id)) is None:
                return True
            size = len(copy.data)
            try:
                self.repaired += await store.put(
                    chunk_id, [copy.data], size, copy.plain, copy.stamp, copy=True
                )
            except DiskFull, StoreFailed:
                if await self._share_unrepaired(chunk_id):
                    return True
                raise
            await store.sync()
        elif store.is_quarantined(chunk_id):  # Catch-up does not sync each copy that it stores.
            await store.sync()
        await store.release_quarantine(chunk_id)
        if store.has(chunk_id) and not self._peers.is_replica(chunk_id):
            self._on_foreign()
        return True
