"""Catching up: this server gets the chunks it should have.

Clients send every chunk to all N homes, but return when W have it: a home that was down, or slow,
or full, lacks chunks that others hold.  And when homes move, a new home has nothing at all.  Every
few minutes, soon after a start and at once when the map changes, this worker compares summaries
(count and sum of ids per partition, 80 KiB) with every other server, lists the partitions that
differ and that are its own, and pulls what it lacks.

What had the fewest live copies when it moved here is pulled first.

While homes move from A to B, a new home in B also has to know when it has *everything*, because the
transition ends by that.  It does when, of N - W + 1 members of A, it holds all they list, and each
listed after it had refused writes older than the partition's last change (`chunk.fence`): every
write of earlier epochs has a copy at one of them.  A member with a bad copy to repair does not
count for its partition, since it cannot list what it lacks.  `complete` is what is known; a restart
forgets it, and finding out again is one round.

Chunks that ask for fewer copies than others may be at one member of A alone.  Who stays keeps them
until it has handed them over; who is being emptied may be gone by then, so the new homes take all
that it has, and do not have everything before that.  If a new home is down meanwhile, those that
are homes in A and B do so for it: nobody waits for a server that may never come back.  Whoever
empties a server that is dead knows what that means; one that dies while it gives away single copies
is waited for.

Nothing is deleted here because it is absent elsewhere, nothing is copied that the collector
condemned after the copy was last touched, and a copy keeps its stamp.  Pulling is limited to 64
MiB/s, more when much is to be moved.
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
TYPICAL_CHUNK_SIZE = 256 << 10  # bytes of a chunk, for a server that has none to tell


class CatchUp(Worker):
    """One `run_once` is a round with every other chunkserver."""

    name = "catch-up"

    def __init__(
        self,
        env: Env,
        store: SegmentStore,
        peers: ChunkPeers,
        *,
        interval: float = 180.0,
        first: float = 2.0,
        rate: float = MOVE_RATE,
    ) -> None:
        """Compare `store` with `peers`; `rate` in bytes a second."""
        super().__init__(env, interval, first=first)
        self._store = store
        self._peers = peers
        self.bandwidth = BandwidthLimit(rate)
        self.pulled = 0
        self.waiting = 0  # chunks that others have more of, as of their last summaries
        self._moving: tuple[int, list[int]] = (0, [])  # epoch, partitions
        # partition -> (its last change, members of A all of whose chunks are here durably)
        self._sources: dict[int, tuple[int, set[int]]] = {}
        self._copies: dict[int, int] = {}  # partition that moved here -> live copies it had then
        self._silence = LostNodes()
        self._silent: set[int] = set()  # in the last round
        self.peer_status: Callable[[int], str] = lambda _number: "alive"  # as `GossipDriver.status`
        self._present: dict[int, int] = {}  # server -> change of homes in which it was alive
        self._numbers: set[int] = set()  # of copies that chunks at other servers ask for

    def is_up(self, number: int) -> bool:
        """Whether nothing speaks against a server."""
        return self.peer_status(number) not in ("suspect", "dead")

    # -------------------------------------------------------------------------------- transitions

    def map_changed(self, new: ClusterMap) -> None:
        """Note how endangered is what moves here now, and begin to pull it."""
        self._see(new)
        up = {node.number for node in new.nodes if self.is_up(node.number)}
        for p in self._incoming(new):
            self._copies[p] = len(up.intersection(new.old_replicas(CHUNK, p)))
        self.wake()

    def stages(self) -> list[frozenset[int] | None]:
        """What to pull first: partitions by live copies, the fewest first; None is all the rest."""
        levels = sorted(set(self._copies.values()))[:-1]
        return [
            *(frozenset(p for p, copies in self._copies.items() if copies == n) for n in levels),
            None,
        ]

    def complete(self) -> tuple[int, bytes]:
        """(epoch, bitmap of the partitions that moved here and are here completely).

        Also of those of which we have all that is taken in the place of a new home.
        """
        m = self._peers.map()
        wanted = *self._incoming(m), *self._in_place(m)
        awaited = self._awaited(m)
        return m.epoch, bitmap(p for p in wanted if self._is_complete(m, p, awaited))

    def incomplete(self) -> int:
        """How many partitions that move here are not here completely."""
        m = self._peers.map()
        awaited = self._awaited(m)
        return sum(not self._is_complete(m, p, awaited) for p in self._incoming(m))

    def _incoming(self, m: ClusterMap) -> list[int]:
        """The partitions that move here; kept, because status pages ask often."""
        if self._moving[0] != m.epoch:
            me = self._peers.number
            found = [
                p
                for p in m.changed(CHUNK)
                if me in m.replicas(CHUNK, p) and me not in m.old_replicas(CHUNK, p)
            ]
            self._moving = (m.epoch, found)
        return self._moving[1]

    def _in_place(self, m: ClusterMap) -> list[int]:
        """The partitions that stay here, and move from who is emptied to a server that is down."""
        down = {node.number for node in m.nodes if not self.is_up(node.number)}
        emptied = {node.number for node in m.nodes if self._is_emptied(m, node.number)}
        down.discard(self._peers.number)
        if not down or not emptied:
            return []
        found = []
        for p in m.changed(CHUNK):
            old, new = m.old_replicas(CHUNK, p), m.replicas(CHUNK, p)
            stays = self._peers.number in old and self._peers.number in new
            if stays and emptied.intersection(old) and down.intersection(new).difference(old):
                found.append(p)
        return found

    def _is_complete(self, m: ClusterMap, partition: int, awaited: Collection[int]) -> bool:
        """`awaited`: servers that are being emptied and will say what they have."""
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
        """Who is being emptied and `_is_waited_for`; asked once for all partitions."""
        emptied = (node.number for node in m.nodes if self._is_emptied(m, node.number))
        return frozenset(number for number in emptied if self._is_waited_for(m, number))

    def _is_waited_for(self, m: ClusterMap, number: int) -> bool:
        """Whether a server that is being emptied will say what it has (`dfs.cluster.lost_nodes`)."""
        if self.peer_status(number) == "dead":
            asked = self._numbers.union(self._store.index.replication_factors())
            single = m.copies(CHUNK) == 1 or 1 in asked
            if not single or self._present.get(number) != _began(m):
                return False
        if m.transition is None or number not in m.transition.leaving:
            return number not in self._silent  # it is a member when it is back
        return number not in self._silence.lost(m, CHUNK, self._env.clock.monotonic())

    def _see(self, m: ClusterMap) -> None:
        """Note who is there while homes move."""
        if began := _began(m):
            alive = (node.number for node in m.nodes if self.peer_status(node.number) == "alive")
            self._present.update(dict.fromkeys(alive, began))

    def _is_emptied(self, m: ClusterMap, number: int) -> bool:
        """Whether a server gives away all it has."""
        return m.node(number).weight(CHUNK) == 0

    def sources_needed(self, m: ClusterMap) -> int:
        """Members of A of which every W, the copies of a write, have one."""
        return m.params.n - m.params.w + 1

    def _has_all_of(self, number: int, fenced: int, partitions: Iterable[int]) -> None:
        """Everything that a member of A listed after its fence is here durably."""
        m = self._peers.map()
        for p in partitions:
            change = m.last_change(CHUNK, p)
            if number in m.old_replicas(CHUNK, p) and self.fence_counts(fenced, change):
                known = self._sources.get(p)
                if known is None or known[0] != change:
                    self._sources[p] = known = (change, set())
                known[1].add(number)

    def fence_counts(self, fenced: int, change: int) -> bool:
        """Whether a listing made behind the fence misses no write from before the change."""
        return fenced >= change

    # ------------------------------------------------------------------------------------- rounds

    async def run_once(self) -> int:
        """Pull what we lack; returns the chunks pulled."""
        before = self.pulled
        self._see(self._peers.map())
        problems: list[str] = []
        numbers = self._peers.numbers()
        # Everybody begins elsewhere: new homes must not all pull from the same server.
        start = sum(n < self._peers.number for n in numbers)
        endangered = dict(self._copies)
        order = [(only, n) for only in self.stages() for n in numbers[start:] + numbers[:start]]
        silent: set[int] = set()
        for only, number in order:
            try:
                await self._pull_from(number, only)
            except DiskFull as e:
                problems.append(str(e))
                break
            except DfsError as e:
                problems.append(f"{self._peers.map().name_of(number)}: {e}")
                silent.add(number)
        self._silent = silent
        self._silence.note(silent, self._env.clock.monotonic())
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
        """Drop what is known about transitions that are over."""
        m = self._peers.map()
        moving = set(m.changed(CHUNK))
        for p in [p for p in self._sources if p not in moving]:
            del self._sources[p]

    async def _pull_from(self, number: int, only: frozenset[int] | None) -> None:
        peers, store = self._peers, self._store
        m = peers.map()
        moving = self._incoming(m)
        if self._is_emptied(m, number):
            moving = [*moving, *self._in_place(m)]
        wanted = [p for p in moving if number in m.old_replicas(CHUNK, p)]
        awaited = self._awaited(m)
        wanted = [p for p in wanted if not self._is_complete(m, p, awaited)]
        fenced = 0
        if wanted:
            (fenced, doubtful), _ = await peers.call(number, "chunk.fence", (m.epoch,))
            wanted = [p for p in wanted if p not in doubtful]
        taken = frozenset(wanted if self._is_emptied(m, number) else ())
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
        self._has_all_of(number, fenced, done.intersection(wanted))

    async def _differing(self, number: int, taken: Collection[int]) -> dict[int, int]:
        """Partitions in which a peer has other chunks that belong here -> how many more it has.

        Of those in `taken` everything belongs here.
        """
        index, found = self._store.index, dict[int, int]()
        (_, *more), data = await self._peers.call(number, "chunk.summary")
        self._numbers.update(*more)
        for copies in more[0] if more else (0,):  # servers of before know of one number only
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
        """Ids and stamps of a partition at a peer."""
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
        """Get one chunk; its bytes, 0 if no good copy can be had now."""
        peers, store = self._peers, self._store
        try:
            try:
                copy = await peers.fetch(chunk_id, [number])
            except (NotFound, NoQuorum):  # bad, or set aside since it was listed: ask everybody
                copy = await peers.fetch(chunk_id)
        except NotFound:
            return 0  # if it was deleted since it was listed, it is not in the next list
        except NoQuorum as e:
            self.last_error = str(e)
            return 0
        size = len(copy.data)
        place = (chunk_id, [copy.data], size, copy.plain, copy.stamp)
        if await store.put(*place, moved=True, copy=True):
            self.pulled += 1
            self.did(1, size)
        return size


def _began(m: ClusterMap) -> int:
    """Epoch in which chunks began to move; 0 if none do."""
    moving = m.changed(CHUNK)
    return m.last_change(CHUNK, moving[0]) if moving else 0
