"""The catch-up worker, which pulls the chunks that this server should store but lacks.

A write returns when W of N replicas have the chunk, so a replica that was down, slow or full misses
chunks. A new replica has none. The worker runs every few minutes, soon after a start and after each
map change. It compares partition summaries with every other server, lists the partitions
that differ and pulls the missing chunks, starting with those that had the fewest live replicas. It
deletes nothing, keeps stamps, and skips chunks that were collected after their last touch.

Peers are visited in turn, with several listings and pulls in flight. All pulls from a peer have
ended and are synced before that peer counts towards a transition (`completeness.py`). The same
pass obtains missing fragments meanwhile (`stripe_catchup.py`).

A *summary* has the count and the sum of the chunk IDs in each partition, for one redundancy class
(`dfs.base.ids`). A partition is *incoming* while a transition of the map moves it to this server.
Servers are identified by their node `number`.
"""

from collections.abc import Callable, Collection, Iterable

from dfs.base.ids import scheme_in, scheme_of
from dfs.chunkserver.replication.completeness import ReplicaCompleteness, is_draining
from dfs.chunkserver.replication.peers import ChunkPeers, ListedChunk, id_ranges
from dfs.chunkserver.replication.rebuild import FragmentRebuilder
from dfs.chunkserver.replication.stripe_catchup import StripePass
from dfs.chunkserver.replication.stripe_completeness import StripeCompleteness
from dfs.chunkserver.replication.transfers import IN_FLIGHT, RepairRate, TransferWorker, for_each
from dfs.chunkserver.store.index import count_of, different_partitions
from dfs.chunkserver.store.segments import SegmentStore
from dfs.cluster.changes.joint_quorum import ChunkProgress, bitmap
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Env
from dfs.errors import DfsError, DiskFull, NoQuorum, NotFound
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkFenceRequest

LISTINGS = 2 * IN_FLIGHT  # partitions in progress; enough to keep the pulls busy
TYPICAL_CHUNK_SIZE = 256 << 10  # bytes; assumed while this server has no chunks to average


class CatchUp(TransferWorker):
    """The worker that pulls missing chunks. One pass compares with every other chunkserver."""

    name = "catch-up"

    def __init__(
        self,
        env: Env,
        store: SegmentStore,
        peers: ChunkPeers,
        rebuilder: FragmentRebuilder,
        peer_status: Callable[[int], str],
        rate: RepairRate,
        *,
        interval: float = 180.0,
        first: float = 2.0,
    ) -> None:
        """`peer_status` returns a server's gossip status."""
        super().__init__(env, rate, interval, first=first)
        self._store = store
        self._peers = peers
        self._rebuilder = rebuilder
        self.pulled = 0
        self._waiting = 0  # chunks that others have more of, as of their last summaries
        self._copies: dict[int, int] = {}  # partition that moved here -> live copies it had then
        self.completeness = ReplicaCompleteness(env.clock, store.index, peers, peer_status)
        self.stripe_completeness = StripeCompleteness(env.clock, peers.number, peer_status)
        self._stripe_passes: list[StripePass] = []  # the current or last one of each scheme
        self.unobtainable = 0  # missing fragments that the last pass could not copy or rebuild
        self.visited: set[int] = set()  # servers from which some pass has fetched all it should
        self._unfinished: set[int] = set()  # servers for which the current pass has not

    @property
    def fragments_waiting(self) -> int:
        """An estimate of the fragments that are still to be copied or rebuilt."""
        return sum(one.waiting for one in self._stripe_passes)

    @property
    def waiting(self) -> int:
        """An estimate of the chunks and fragments that are still to be pulled."""
        return self._waiting + self.fragments_waiting

    def map_changed(self, new: ClusterMap) -> None:
        """Record the number of live replicas of each incoming partition, and start a pass."""
        self.completeness.note_alive(new)
        up = {node.number for node in new.nodes if self.completeness.is_up(node.number)}
        for p in self.completeness.incoming(new):
            self._copies[p] = len(up.intersection(new.old_replicas(CHUNK, p)))
        self.wake()

    def stages(self) -> list[frozenset[int] | None]:
        """Group the partitions by live replicas, fewest first. None stands for all the rest."""
        levels = sorted(set(self._copies.values()))[:-1]
        return [
            *(frozenset(p for p, copies in self._copies.items() if copies == n) for n in levels),
            None,
        ]

    def complete(self) -> WireTuple:
        """Return the fields of `completion`."""
        return self.completion().fields()

    def completion(self) -> ChunkProgress:
        """Return the report that names the complete incoming partitions."""
        m = self._peers.map()
        fragments = bitmap(self.stripe_completeness.complete(m)) if m.schemes else b""
        return ChunkProgress(m.epoch, bitmap(self.completeness.complete(m)), fragments)

    def incomplete(self) -> int:
        """Count the incoming partitions that are not complete yet."""
        m = self._peers.map()
        return len(self.completeness.incomplete(m) | self.stripe_completeness.incomplete(m))

    async def run_once(self) -> int:
        """Pull the missing chunks, and return their number."""
        before = self.pulled
        problems: list[str] = []
        parts = [self._pull_replicas]
        if self._peers.map().schemes or self._stripe_passes:  # an empty pass resets the counts
            parts.append(self._pull_fragments)
        numbers = set(self._peers.numbers())
        self._unfinished = set()
        await for_each(parts, lambda part: part(problems))
        self.visited |= numbers - self._unfinished
        if problems or self.last_error:
            self.last_error = "; ".join(problems[:3])
        self.progress = f"{self.pulled} chunks pulled in total"
        if left := self.incomplete():
            self.progress += f"; {left} incoming partitions are incomplete"
        soon = left or self.stripe_completeness.is_provisional(self._peers.map())
        self._interval = 15.0 if soon else 180.0
        return self.pulled - before

    async def _pull_fragments(self, problems: list[str]) -> None:
        self._stripe_passes = passes = [
            StripePass(
                scheme, self, self._store, self._peers, self._rebuilder, self.stripe_completeness
            )
            for scheme in self._peers.map().schemes
        ]
        try:
            await for_each(passes, StripePass.run)
        except DfsError as e:
            problems.append(str(e))
            self._unfinished.update(self._peers.numbers())
        self._unfinished.update(*(one.unfinished for one in passes))
        # A rebuild needs its sources at the same time, so an earlier visit does not count.
        self.visited.difference_update(*(one.unfinished for one in passes if one.unobtainable))
        self.stripe_completeness.note_pass({n for one in passes for n in one.unresponsive})
        self.pulled += sum(one.obtained for one in passes)
        self.unobtainable = sum(one.unobtainable for one in passes)

    async def _pull_replicas(self, problems: list[str]) -> None:
        self.completeness.note_alive(self._peers.map())
        numbers = self._peers.numbers()
        # Each server starts with a different peer, which spreads the load.
        start = sum(n < self._peers.number for n in numbers)
        endangered = dict(self._copies)
        order = [(only, n) for only in self.stages() for n in numbers[start:] + numbers[:start]]
        unresponsive: set[int] = set()
        for only, number in order:
            try:
                await self._pull_from(number, only)
            except DiskFull as e:
                problems.append(str(e))
                self._unfinished.update(numbers)
                break
            except DfsError as e:
                problems.append(f"{self._peers.map().name_of(number)}: {e}")
                unresponsive.add(number)
        self._unfinished |= unresponsive
        self.completeness.note_pass(unresponsive)
        # Keep only the entries that a new map has added or changed during this pass.
        self._copies = {p: n for p, n in self._copies.items() if endangered.get(p) != n}

    async def _pull_from(self, number: int, only: frozenset[int] | None) -> None:
        """Pull the missing chunks of the partitions `only`, or of all for None, from one peer."""
        peers = self._peers
        store = self._store
        m = peers.map()
        wanted = self.completeness.wanted_from(m, number)
        # The fence precedes the listings. `fenced` is the oldest epoch of any write that the peer
        # is still executing, so its listings include all writes of earlier epochs.
        fenced = 0
        if wanted:
            fence, _ = await peers.call(number, chunk_rpc.FENCE, ChunkFenceRequest(m.epoch))
            fenced = fence.fenced
            # In these partitions, the peer awaits a repair and cannot list all chunks.
            wanted = [p for p in wanted if p not in fence.partitions]
        # From a draining peer, also take the chunks of which this server is not a replica.
        taken = frozenset(wanted if is_draining(m, number) else ())
        differing = await self._differing(number, taken)
        done = set(wanted).difference(differing)
        lacking = {p: n for p, n in differing.items() if only is None or p in only}
        self._waiting = sum(n for n in lacking.values() if n > 0)
        started = 0

        async def pull_partition(partition: int) -> None:
            nonlocal started
            self.fraction = started / len(lacking)
            started += 1
            self.progress = f"{m.name_of(number)}: partition {started} of {len(lacking)}"
            (ids,), whole = id_ranges(partition), True
            while ids:
                listed, ids = await peers.list_page(number, ids)
                listed = [chunk for chunk in listed if not scheme_of(chunk.chunk_id)]
                if partition not in taken:
                    listed = [chunk for chunk in listed if peers.is_replica(chunk.chunk_id)]
                whole &= await self._pull_missing(number, listed)
            if whole:
                done.add(partition)
            else:
                self._unfinished.add(number)
            self._waiting -= max(0, lacking[partition])

        await for_each(lacking, pull_partition, LISTINGS)
        await store.sync()
        self.completeness.note_source(number, fenced, done.intersection(wanted))

    async def _differing(self, number: int, taken: Collection[int]) -> dict[int, int]:
        """Map each partition whose summary differs to the number of extra chunks at the peer.

        Only chunks that belong here count. In the partitions `taken`, all chunks do.
        """
        index = self._store.index
        found = dict[int, int]()
        classes, theirs = await self._peers.summary(number, 0)  # 0 is the default class
        self.completeness.factors.update(classes)
        for redundancy in classes:
            if scheme_in(redundancy):
                continue
            if redundancy:
                _, theirs = await self._peers.summary(number, redundancy)
            ours = index.summary(redundancy)
            mine = self._peers.own_partitions(redundancy)
            for p in different_partitions(ours, theirs):
                if (mine[p] or p in taken) and (count := count_of(theirs, p)):
                    found[p] = found.get(p, 0) + count - count_of(ours, p)
        return dict(sorted(found.items()))

    async def _pull_missing(self, number: int, listed: Iterable[ListedChunk]) -> bool:
        """Pull those of a peer's chunks that are missing here. Return whether all have arrived."""
        store = self._store
        whole = True
        typical = (
            store.index.stored_bytes // len(store.index) if len(store.index) else TYPICAL_CHUNK_SIZE
        )

        def is_missing(chunk: ListedChunk) -> bool:
            return not store.has(chunk.chunk_id) and not store.condemned(
                chunk.chunk_id, chunk.stamp
            )

        async def pull(chunk: ListedChunk) -> None:
            nonlocal whole
            async with self.transfer(chunk.stored, self._waiting * typical):
                if is_missing(chunk) and not await self._pull(number, chunk.chunk_id):
                    whole = False

        await for_each([*filter(is_missing, listed)], pull)
        return whole

    async def _pull(self, number: int, chunk_id: bytes) -> int:
        """Fetch and store one chunk. Return its size, or 0 if no good replica is available."""
        peers = self._peers
        store = self._store
        try:
            try:
                copy = await peers.fetch(chunk_id, [number])
            except NotFound, NoQuorum:  # corrupt or quarantined meanwhile: ask all servers
                copy = await peers.fetch(chunk_id)
        except NotFound:
            return 0  # if it was deleted since it was listed, it is not in the next list
        except NoQuorum as e:
            self.last_error = str(e)
            return 0
        size = len(copy.data)
        if await store.put(
            chunk_id, [copy.data], size, copy.plain, copy.stamp, moved=True, copy=True
        ):
            self.pulled += 1
            self.did(1, size)
        return size
