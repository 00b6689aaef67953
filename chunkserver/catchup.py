"""The catch-up worker, which pulls the chunks that this server should store but lacks.

A write returns when W of N replicas have the chunk, so a replica that was down, slow or full misses
chunks. A new replica has none. The worker runs every few minutes, soon after a start and after each
map change. It compares partition summaries (80 KiB) with every other server, lists the partitions
that differ and pulls the missing chunks, starting with those that had the fewest live replicas. It
deletes nothing, keeps stamps, and skips chunks that were collected after their last touch.

A map transition ends when the new replicas report their partitions `complete`. That knowledge is
only in memory, and one pass restores it. A partition is complete under two conditions:

1. This server holds all that N - W + 1 old replicas listed after they were fenced (`chunk.fence`).
   Every earlier write reached one of them. A replica with a pending repair does not count for that
   partition, because it cannot list the chunk that it lacks.
2. This server holds all that a draining old replica has, which may be the only copy of a chunk with
   a low replication factor. (A server that stays hands such chunks over later.) If a new replica is
   down, the remaining ones pull in its place, because it may never return. A draining server that
   is already dead is not waited for; one that dies with single copies still on it is.
"""

from collections.abc import Callable, Collection, Iterable

from dfs.base.hashing import partition_of
from dfs.base.throttle import BandwidthLimit
from dfs.chunkserver.index import count_of, different_partitions
from dfs.chunkserver.peers import ChunkPeers
from dfs.chunkserver.segments import SegmentStore
from dfs.cluster.joint_quorum import bitmap
from dfs.cluster.lost_nodes import LostNodes
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import DfsError, DiskFull, NoQuorum, NotFound

PAGE = 1000
MOVE_RATE = 64 << 20  # bytes/s
TYPICAL_CHUNK_SIZE = 256 << 10  # bytes; assumed while this server has no chunks to average


class CatchUp(Worker):
    """The worker that pulls missing chunks. One pass compares with every other chunkserver."""

    name = "catch-up"

    def __init__(
        self,
        env: Env,
        store: SegmentStore,
        peers: ChunkPeers,
        peer_status: Callable[[int], str],
        *,
        interval: float = 180.0,
        first: float = 2.0,
        rate: float = MOVE_RATE,
    ) -> None:
        """`peer_status` returns a server's gossip status. `rate` is in bytes per second."""
        super().__init__(env, interval, first=first)
        self._store = store
        self._peers = peers
        self.bandwidth = BandwidthLimit(rate)
        self.pulled = 0
        self.waiting = 0  # chunks that others have more of, as of their last summaries
        self._moving: tuple[int, list[int]] = (0, [])  # epoch, partitions
        # partition -> (epoch of its last change, old replicas whose chunks are all durable here)
        self._sources: dict[int, tuple[int, set[int]]] = {}
        self._copies: dict[int, int] = {}  # partition that moved here -> live copies it had then
        self._silence = LostNodes()
        self._unresponsive: set[int] = set()  # servers that did not answer in the last pass
        self.peer_status = peer_status
        self._present: dict[int, int] = {}  # server -> transition in which it was alive
        self._factors: set[int] = set()  # replication factors in use on other servers

    def is_up(self, number: int) -> bool:
        """Whether the gossip neither suspects a server nor considers it dead."""
        return self.peer_status(number) not in ("suspect", "dead")

    # -------------------------------------------------------------------------------- transitions

    def map_changed(self, new: ClusterMap) -> None:
        """Record the number of live replicas of each incoming partition, and start a pass."""
        self._note_alive(new)
        up = {node.number for node in new.nodes if self.is_up(node.number)}
        for p in self._incoming(new):
            self._copies[p] = len(up.intersection(new.old_replicas(CHUNK, p)))
        self.wake()

    def stages(self) -> list[frozenset[int] | None]:
        """Group the partitions by live replicas, fewest first. None stands for all the rest."""
        levels = sorted(set(self._copies.values()))[:-1]
        return [
            *(frozenset(p for p, copies in self._copies.items() if copies == n) for n in levels),
            None,
        ]

    def complete(self) -> tuple[int, bytes]:
        """Return (epoch, bitmap of the incoming partitions that are complete).

        The bitmap also covers partitions that this server pulls in place of a new replica.
        """
        m = self._peers.map()
        wanted = *self._incoming(m), *self._substituted(m)
        awaited = self._awaited(m)
        return m.epoch, bitmap(p for p in wanted if self._is_complete(m, p, awaited))

    def incomplete(self) -> int:
        """Count the incoming partitions that are not complete yet."""
        m = self._peers.map()
        awaited = self._awaited(m)
        return sum(not self._is_complete(m, p, awaited) for p in self._incoming(m))

    def _incoming(self, m: ClusterMap) -> list[int]:
        """Return the partitions that move here. They are cached, because status is read often."""
        if self._moving[0] != m.epoch:
            me = self._peers.number
            found = [
                p
                for p in m.changed(CHUNK)
                if me in m.replicas(CHUNK, p) and me not in m.old_replicas(CHUNK, p)
            ]
            self._moving = (m.epoch, found)
        return self._moving[1]

    def _substituted(self, m: ClusterMap) -> list[int]:
        """Return own partitions that move from a draining server to a server that is down."""
        down = {node.number for node in m.nodes if not self.is_up(node.number)}
        draining = {node.number for node in m.nodes if self._is_draining(m, node.number)}
        down.discard(self._peers.number)
        if not down or not draining:
            return []
        found = []
        for p in m.changed(CHUNK):
            old, new = m.old_replicas(CHUNK, p), m.replicas(CHUNK, p)
            stays = self._peers.number in old and self._peers.number in new
            if stays and draining.intersection(old) and down.intersection(new).difference(old):
                found.append(p)
        return found

    def _is_complete(self, m: ClusterMap, partition: int, awaited: Collection[int]) -> bool:
        """`awaited` are the draining servers whose chunks must all be here."""
        change, sources = self._sources.get(partition, (0, set()))
        if change != m.last_change(CHUNK, partition):
            sources = set()
        old = m.old_replicas(CHUNK, partition)
        if self._peers.number not in old and len(sources) < min(
            self.sources_needed(m), len(old) or m.n
        ):
            return False
        return not any(x in awaited and x not in sources for x in old)

    def _awaited(self, m: ClusterMap) -> frozenset[int]:
        """Return the draining servers that the transition waits for."""
        draining = (node.number for node in m.nodes if self._is_draining(m, node.number))
        return frozenset(number for number in draining if self._is_waited_for(m, number))

    def _is_waited_for(self, m: ClusterMap, number: int) -> bool:
        """Whether a draining server can still be expected to list its chunks."""
        if self.peer_status(number) == "dead":
            asked = self._factors.union(self._store.index.replication_factors())
            single = m.copies(CHUNK) == 1 or 1 in asked
            if not single or self._present.get(number) != _transition_epoch(m):
                return False
        if m.transition is None or number not in m.transition.leaving:
            return number not in self._unresponsive  # it stays a member, and can hand over later
        return number not in self._silence.lost(m, CHUNK, self._env.clock.monotonic())

    def _note_alive(self, m: ClusterMap) -> None:
        if began := _transition_epoch(m):
            alive = (node.number for node in m.nodes if self.peer_status(node.number) == "alive")
            self._present.update(dict.fromkeys(alive, began))

    def _is_draining(self, m: ClusterMap, number: int) -> bool:
        """Whether a server has weight 0, and so gives away all its chunks."""
        return m.node(number).weight(CHUNK) == 0

    def sources_needed(self, m: ClusterMap) -> int:
        """Return how many old replicas are needed to intersect every write quorum."""
        return m.params.n - m.params.w + 1

    def _note_source(self, number: int, fenced: int, partitions: Iterable[int]) -> None:
        """Record that all chunks that an old replica listed after its fence are durable here."""
        m = self._peers.map()
        for p in partitions:
            change = m.last_change(CHUNK, p)
            if number in m.old_replicas(CHUNK, p) and self.fence_counts(fenced, change):
                known = self._sources.get(p)
                if known is None or known[0] != change:
                    self._sources[p] = known = (change, set())
                known[1].add(number)

    def fence_counts(self, fenced: int, change: int) -> bool:
        """Whether a listing made after this fence includes every write from before the change."""
        return fenced >= change

    async def run_once(self) -> int:
        """Pull the missing chunks, and return their number."""
        before = self.pulled
        self._note_alive(self._peers.map())
        problems: list[str] = []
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
                break
            except DfsError as e:
                problems.append(f"{self._peers.map().name_of(number)}: {e}")
                unresponsive.add(number)
        self._unresponsive = unresponsive
        self._silence.note(unresponsive, self._env.clock.monotonic())
        if problems or self.last_error:
            self.last_error = "; ".join(problems[:3])
        self._copies = {p: n for p, n in self._copies.items() if endangered.get(p) != n}
        self._forget()
        self.progress = f"{self.pulled} chunks pulled in total"
        if left := self.incomplete():
            self.progress += f"; {left} incoming partitions are incomplete"
            self._interval = 15.0
        else:
            self._interval = 180.0
        return self.pulled - before

    def _forget(self) -> None:
        """Drop the state of finished transitions."""
        m = self._peers.map()
        moving = set(m.changed(CHUNK))
        for p in [p for p in self._sources if p not in moving]:
            del self._sources[p]

    async def _pull_from(self, number: int, only: frozenset[int] | None) -> None:
        peers, store = self._peers, self._store
        m = peers.map()
        moving = self._incoming(m)
        if self._is_draining(m, number):
            moving = [*moving, *self._substituted(m)]
        wanted = [p for p in moving if number in m.old_replicas(CHUNK, p)]
        awaited = self._awaited(m)
        wanted = [p for p in wanted if not self._is_complete(m, p, awaited)]
        fenced = 0
        if wanted:
            (fenced, doubtful), _ = await peers.call(number, "chunk.fence", (m.epoch,))
            wanted = [p for p in wanted if p not in doubtful]
        taken = frozenset(wanted if self._is_draining(m, number) else ())
        differing = await self._differing(number, taken)
        done = set(wanted).difference(differing)
        lacking = {p: n for p, n in differing.items() if only is None or p in only}
        self.waiting = sum(n for n in lacking.values() if n > 0)
        typical = (
            store.index.stored_bytes // len(store.index) if len(store.index) else TYPICAL_CHUNK_SIZE
        )
        for i, partition in enumerate(lacking):
            self.progress = f"{m.name_of(number)}: partition {i + 1} of {len(lacking)}"
            self.fraction = i / len(lacking)
            whole = True
            for chunk_id, stamp in await self._list(number, partition):
                if partition not in taken and not peers.is_replica(chunk_id):
                    continue
                if not store.has(chunk_id) and not store.condemned(chunk_id, stamp):
                    size = await self._pull(number, chunk_id)
                    whole = whole and size > 0
                    await self.rest(size=size, queue=self.waiting, backlog=self.waiting * typical)
            self.waiting -= max(0, lacking[partition])
            if whole:
                done.add(partition)
        await store.sync()
        self._note_source(number, fenced, done.intersection(wanted))

    async def _differing(self, number: int, taken: Collection[int]) -> dict[int, int]:
        """Map each partition whose summary differs to the number of extra chunks at the peer.

        Only chunks that belong here count. In the partitions `taken`, all chunks do.
        """
        index, found = self._store.index, dict[int, int]()
        (_, *more), data = await self._peers.call(number, "chunk.summary")
        self._factors.update(*more)
        for copies in more[0] if more else (0,):  # older servers report only one factor
            if copies:
                _, data = await self._peers.call(number, "chunk.summary", (copies,))
            ours, theirs, mine = (
                index.summary(copies),
                bytes(data),
                self._peers.own_partitions(copies),
            )
            for p in different_partitions(ours, theirs):
                if (mine[p] or p in taken) and (count := count_of(theirs, p)):
                    found[p] = found.get(p, 0) + count - count_of(ours, p)
        return dict(sorted(found.items()))

    async def _list(self, number: int, partition: int) -> list[tuple[bytes, int]]:
        at = (partition << 4).to_bytes(2, "big") + bytes(30)
        after = b"" if partition == 0 else (int.from_bytes(at, "big") - 1).to_bytes(32, "big")
        found: list[tuple[bytes, int]] = []
        while True:
            (page,), _ = await self._peers.call(number, "chunk.list", (after, PAGE, partition))
            for chunk_id, _plain, _stored, stamp in page:
                if partition_of(chunk_id) != partition:
                    return found
                found.append((chunk_id, stamp))
            if len(page) < PAGE:
                return found
            after = page[-1][0]

    async def _pull(self, number: int, chunk_id: bytes) -> int:
        """Fetch and store one chunk. Return its size, or 0 if no good replica is available."""
        peers, store = self._peers, self._store
        try:
            try:
                copy = await peers.fetch(chunk_id, [number])
            except (NotFound, NoQuorum):  # corrupt or quarantined meanwhile: ask all servers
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


def _transition_epoch(m: ClusterMap) -> int:
    """Return the epoch in which the current chunk transition began, or 0 if there is none."""
    moving = m.changed(CHUNK)
    return m.last_change(CHUNK, moving[0]) if moving else 0
