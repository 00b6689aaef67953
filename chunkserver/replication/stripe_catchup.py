"""The part of a catch-up pass that finds and obtains the missing fragments of one scheme.

Siblings share the bytes of their IDs that summaries add up. In a healthy partition, the summaries
of all fragment indexes are therefore equal, and nothing is listed. Where one differs from this
server's, the pass lists the partition on all servers that have fragments in it. That shows for each
stripe whether the missing fragment can be copied, must be rebuilt, or cannot be had.

The partitions that the fewest servers hold come first.
"""

from collections import defaultdict
from collections.abc import Collection

from dfs.base.hashing import partition_of
from dfs.base.ids import Scheme, fragment_id, index_of, scheme_in, scheme_of, whole_id
from dfs.chunkserver.replication.completeness import is_draining
from dfs.chunkserver.replication.peers import ChunkPeers, FetchedChunk, id_ranges
from dfs.chunkserver.replication.rebuild import FragmentRebuilder, StripeSurvey
from dfs.chunkserver.replication.stripe_completeness import StripeCompleteness
from dfs.chunkserver.replication.transfers import TransferWorker, for_each
from dfs.chunkserver.store.index import count_of, counts_in, same_in
from dfs.chunkserver.store.segments import SegmentStore
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError, NoQuorum, NotFound
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkFenceRequest

SURVEY_STRIPES = 4000  # of a partition that are surveyed at a time, on average at most


class StripePass:
    """One pass over one scheme, with the map that was the newest when it began."""

    def __init__(
        self,
        scheme: Scheme,
        worker: TransferWorker,
        store: SegmentStore,
        peers: ChunkPeers,
        rebuilder: FragmentRebuilder,
        completeness: StripeCompleteness,
    ) -> None:
        self._scheme = scheme
        self._worker = worker
        self._store = store
        self._peers = peers
        self._rebuilder = rebuilder
        self._completeness = completeness
        self._map = peers.map()
        self._incoming = [p for s, p in completeness.incoming(self._map) if s == scheme]
        self._ours = [store.index.summary(scheme.redundancy(i)) for i in range(scheme.width)]
        self._own: dict[int, list[int]] = defaultdict(list)  # partition -> this server's indexes
        for index in range(scheme.width):
            for p, mine in enumerate(peers.own_partitions(scheme.redundancy(index))):
                if mine:
                    self._own[p].append(index)
        self._fenced: dict[int, int] = {}  # server -> epoch
        self._holders: dict[int, set[int]] = defaultdict(set)  # partition -> servers
        self._lacking: dict[int, int] = {}  # partition that differs -> fragments, at least
        self._sizes: dict[int, int] = {}  # partition -> most fragments in one summary
        self._needed: dict[int, set[int]] = defaultdict(set)  # partition -> servers that may help
        self.unresponsive: set[int] = set()
        self._interrupted: set[int] = set()
        self.waiting = 0  # an estimate of the fragments that this pass has yet to obtain
        self.obtained = 0
        self.unobtainable = 0

    @property
    def unfinished(self) -> set[int]:
        """The servers that failed to answer a request, so that another pass may obtain more."""
        return self.unresponsive | self._interrupted

    async def run(self) -> None:
        """Obtain what is missing, and settle the incoming partitions. Raises the store's errors."""
        if not self._own:
            return
        await for_each(self._peers.addressable(), self._compare_with)
        self.waiting = sum(self._lacking.values())
        endangered_first = sorted(self._lacking, key=lambda p: (len(self._holders[p]), p))
        await for_each(endangered_first, self._fill)
        await self._make_durable()
        for p in self._incoming:
            if self._is_fenced(p):
                needed = self._needed[p] | self._could_hide_stripes(p, self.unresponsive)
                self._completeness.settle(self._map, self._scheme, p, needed)

    async def _make_durable(self) -> None:
        await self._store.sync()

    async def _compare_with(self, number: int) -> None:
        """Fence a server if fragments move here, and then compare its summaries with ours."""
        call = self._peers.call
        try:
            if self._incoming:
                fence, _ = await call(number, chunk_rpc.FENCE, ChunkFenceRequest(self._map.epoch))
                self._fenced[number] = fence.fenced
                if is_draining(self._map, number):  # It may have yet to hand over corrupt copies.
                    for p in fence.partitions:
                        self._needed[p].add(number)
            first = self._scheme.redundancy(0)
            classes, summary = await self._peers.summary(number, first)
            self._compare(number, summary)
            for redundancy in classes:
                if redundancy != first and scheme_in(redundancy) == self._scheme:
                    _, summary = await self._peers.summary(number, redundancy)
                    self._compare(number, summary)
        except DfsError:
            self.unresponsive.add(number)
        else:
            self._peers.end_backoff(number)

    def _compare(self, number: int, theirs: bytes) -> None:
        for p, count in counts_in(theirs):
            for index in self._own.get(p, ()):
                self._holders[p].add(number)
                self._sizes[p] = max(self._sizes.get(p, 0), count)
                if not same_in(self._ours[index], theirs, p):
                    more = count - count_of(self._ours[index], p)
                    self._lacking[p] = max(self._lacking.get(p, 0), more)

    async def _fill(self, partition: int) -> None:
        """Obtain the missing fragments of a partition, unless it has moved again."""
        for ids in id_ranges(partition, -(-self._sizes[partition] // SURVEY_STRIPES)):
            if self._peers.map().last_change(CHUNK, partition) > self._map.epoch:
                return  # the next pass does it, and what this one settles no longer counts
            await self._fill_range(partition, ids)
        self.waiting -= self._lacking[partition]

    async def _fill_range(self, partition: int, ids: range) -> None:
        self._worker.progress = f"{self._scheme}: about {self.waiting} fragments to copy or rebuild"
        stripes, silent = await self._survey(partition, ids)
        self._interrupted |= silent
        self._needed[partition] |= self._could_hide_stripes(partition, silent)

        async def fill_stripe(stripe_id: bytes) -> None:
            stripe = stripes[stripe_id]
            for index in self._own[partition]:
                chunk_id = fragment_id(stripe_id, index)
                if self._is_missing(chunk_id, stripe) and not await self._obtain(chunk_id, stripe):
                    self.unobtainable += 1
                    self._interrupted |= stripe.unresponsive
                    self._needed[partition] |= self._could_supply(partition, stripe, silent)

        await for_each(stripes, fill_stripe)

    async def _survey(
        self, partition: int, ids: range
    ) -> tuple[dict[bytes, StripeSurvey], set[int]]:
        """Return the stripes that lack a fragment here, and the servers that were not listed."""
        stripes: dict[bytes, StripeSurvey] = defaultdict(lambda: StripeSurvey(self._scheme))
        silent = set(self.unresponsive)

        async def list_server(number: int) -> None:
            listed = []
            rest = ids
            try:
                with self._peers.backoff(number):
                    while rest:
                        page, rest = await self._peers.list_page(number, rest)
                        listed += [c for c in page if scheme_of(c.chunk_id) == self._scheme]
            except DfsError:
                silent.add(number)
                return
            for chunk in listed:
                own = (fragment_id(chunk.chunk_id, index) for index in self._own[partition])
                if not all(map(self._store.has, own)):
                    stripes[whole_id(chunk.chunk_id)].add(number, chunk)

        # The summaries may be hours old, and a holder may have handed over to a home since.
        servers = self._peers.replicas(partition, self._scheme.redundancy())
        await for_each(sorted(self._holders[partition].union(servers) - silent), list_server)
        if any(len(stripe.holders) < self._scheme.k for stripe in stripes.values()):
            # A fragment that was handed over between two listings is in neither of them.
            await for_each(sorted(set(servers) - silent), list_server)
        return stripes, silent

    def _is_missing(self, chunk_id: bytes, stripe: StripeSurvey) -> bool:
        """A collected fragment is missing again only if a sibling was touched after that."""
        return not self._store.has(chunk_id) and not self._store.condemned(chunk_id, stripe.stamp)

    async def _obtain(self, chunk_id: bytes, stripe: StripeSurvey) -> bool:
        """Store a fragment. Return False if the stripe does not yield it."""
        if not self._rebuilder.can_obtain(chunk_id, stripe):
            return False
        cost = stripe.cost(index_of(chunk_id))
        holders = {number for numbers in stripe.holders.values() for number in numbers}
        try:
            async with self._worker.transfer(cost, self.waiting * cost):
                if self._is_missing(chunk_id, stripe):
                    await self._put(chunk_id, await self._rebuilder.obtain(chunk_id, stripe))
        except (NotFound, NoQuorum) as e:
            self._worker.last_error = str(e)
            # A listed fragment may have turned out corrupt, which only the next fence reports.
            self._needed[partition_of(chunk_id)] |= {
                number for number in holders if is_draining(self._map, number)
            }
            return False
        return True

    async def _put(self, chunk_id: bytes, fragment: FetchedChunk) -> None:
        data, plain, stamp = fragment
        if await self._store.put(chunk_id, [data], len(data), plain, stamp, moved=True, copy=True):
            self.obtained += 1
            self._worker.did(1, len(data))

    def _is_fenced(self, partition: int) -> bool:
        """Whether no old home that answered could still store a write with an older map."""
        change = self._map.last_change(CHUNK, partition)
        old = self._map.old_fragment_homes(self._scheme, partition)
        return all(self._fenced[number] >= change for number in old if number in self._fenced)

    def _old_homes_among(self, partition: int, servers: Collection[int]) -> dict[int, int]:
        old = self._map.old_fragment_homes(self._scheme, partition)
        return {index: number for index, number in enumerate(old) if number in servers}

    def _could_hide_stripes(self, partition: int, silent: Collection[int]) -> set[int]:
        """Return the unresponsive old homes if they alone could hold a readable stripe."""
        unseen = self._old_homes_among(partition, silent)
        return set(unseen.values()) if len(unseen) >= self._scheme.k else set()

    def _could_supply(
        self, partition: int, stripe: StripeSurvey, silent: Collection[int]
    ) -> set[int]:
        """Return the unresponsive servers with which a stripe could have k fragments."""
        unseen = self._old_homes_among(partition, silent)
        possible = len(unseen.keys() | stripe.holders) >= self._scheme.k
        return stripe.unresponsive.union(unseen.values() if possible or stripe.unresponsive else ())
