"""Fetches the chunks that this cluster has lost from the peers of their volume.

Chunkservers report a chunk as lost when no server has a good copy. They do not know its volume, so
each linked volume searches its own trees. A peer must learn only the IDs of that volume, because an
ID is all that it needs to read a chunk.
"""

import logging
from collections.abc import Awaitable, Callable, Set
from math import inf

import trio

from dfs.base.codec import Buffer
from dfs.base.formatting import count
from dfs.client.backup.sending import chunk_of
from dfs.client.chunks.store import PreparedChunk
from dfs.client.connect import Cluster
from dfs.errors import Corrupt, DfsError, Fenced, NotFound
from dfs.geo.merge.replica import SHARED
from dfs.geo.storage import MARKED, ClusterTrees, FreshChunks
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.volume import items
from dfs.volume.trees.tree import EMPTY
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)

POLL = 10.0  # seconds for which the chunkservers' reports count as current
TIMEOUT = 5.0  # seconds for such a report
RETRY = 30.0  # seconds before a peer that lacked a chunk is asked for it again
SEARCH_SHARE = 0.1  # of the time that the searches of one volume may take
SEARCH_AGAIN = 600.0  # seconds, because a rollback or a merge can bring a lost chunk into the trees
UNSEARCHED = b""  # the obstacle that stands for what the first search will find


class LostChunkSurvey:
    """The lost chunks of a cluster. All volumes of a worker share one survey."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lock = trio.Lock()
        self._ids: frozenset[bytes] = frozenset()
        self._asked_at = -inf

    async def current(self) -> frozenset[bytes]:
        """Return the IDs that the responsive chunkservers report."""
        cluster = self._cluster

        async def ask(address: str) -> tuple[bytes, ...]:
            reply, _ = await calls.call(cluster.rpc, address, node_rpc.STATUS, (), timeout=TIMEOUT)
            return reply.status.get("lost_ids", ())

        async with self._lock:
            if (now := trio.current_time()) >= self._asked_at + POLL:
                addresses = [node.chunk_addr for node in cluster.get_map().nodes if node.chunk_addr]
                answers = (await all_answers(addresses, ask)).values()
                reports = (ids for ids in answers if not isinstance(ids, DfsError))
                self._ids = frozenset[bytes]().union(*reports)
                self._asked_at = now
        return self._ids


class LostChunkFetcher:
    """Finds the lost chunks of one volume, and stores them again."""

    def __init__(self, store: ClusterTrees, survey: LostChunkSurvey) -> None:
        self.in_files: set[bytes] = set()  # lost chunks that the volume's files need
        self._in_shared_state: set[bytes] = set()  # those that a site offers to other sites
        self._store = store
        self._survey = survey
        self._searched: frozenset[bytes] = frozenset()  # lost chunks that the trees lack
        self._searched_at = -inf  # when all lost chunks were last searched for
        self._has_tried = False
        self._next_attempt: dict[str, float] = {}  # by peer

    @property
    def obstacles(self) -> Set[bytes]:
        """What keeps the volume's files from being readable. See `dfs.geo.arrivals`."""
        return self.in_files if self._has_tried else {UNSEARCHED}

    @property
    def problems(self) -> list[str]:
        """A message for the operator, if files are damaged."""
        if not self.in_files:
            return []
        return [
            f"this cluster has lost {count(len(self.in_files), 'chunk')} of the volume, which no"
            " peer has supplied yet; if this error stays, restore or delete the files that `dfs"
            f" fsck --lost {self._store.info.name}` lists"
        ]

    async def run(self) -> None:
        """Keep the lists up to date. The trees are read only while the cluster has lost data."""
        while True:
            lost = await self._survey.current()
            began = trio.current_time()
            try:
                await self._search(lost)
            except DfsError as e:  # The tree may have been replaced and collected meanwhile.
                log.info("volume %s: no search for lost chunks: %s", self._store.info.name, e)
            self._has_tried = True
            await trio.sleep(max(POLL, (trio.current_time() - began) / SEARCH_SHARE))

    async def _search(self, lost: frozenset[bytes]) -> None:
        if trio.current_time() >= self._searched_at + SEARCH_AGAIN:
            self._searched = frozenset()
            self._searched_at = trio.current_time()
        wanted = lost - self._searched
        in_files = await self._referenced(MARKED, wanted)
        in_shared_state = await self._referenced(SHARED, wanted)
        self.in_files = in_files
        self._in_shared_state = in_shared_state
        self._searched = lost - in_files - in_shared_state

    async def _referenced(self, tree: str, ids: Set[bytes]) -> set[bytes]:
        found: set[bytes] = set()
        if not ids:
            return found
        async for key, _, value in self._store.differences(EMPTY, self._store.root(tree)):
            # Byte 8 of a key is the type of its item.
            if value is not None and key[8] == items.EXTENT and (chunk := chunk_of(value)):
                chunk_id, _ = chunk
                found |= ids & {chunk_id}
        return found

    async def fetch(
        self, peer: str, read_at_peer: Callable[[bytes], Awaitable[Buffer]], also: Set[bytes]
    ) -> None:
        """Store the lost chunks that a peer has, and those of `also`. The trees retain them."""
        wanted = self.in_files | self._in_shared_state | also
        if not wanted or trio.current_time() < self._next_attempt.get(peer, -inf):
            return
        try:
            await self._fetch(peer, read_at_peer, wanted)
        except Fenced:
            raise
        except DfsError as e:  # The link goes on, because its next offer may delete those files.
            log.info("volume %s: no lost chunks from %s: %s", self._store.info.name, peer, e)
            self._next_attempt[peer] = trio.current_time() + RETRY

    async def _fetch(
        self, peer: str, read_at_peer: Callable[[bytes], Awaitable[Buffer]], wanted: set[bytes]
    ) -> None:
        fresh = FreshChunks(self._store.volumes, self._store.chunks)
        lacking = await fresh.lacking(sorted(wanted))  # The servers' reports may be outdated.
        stored = set()
        for chunk_id in lacking:
            try:
                encoded = await read_at_peer(chunk_id)
            except (NotFound, Corrupt):  # Another peer may have it.
                self._next_attempt[peer] = trio.current_time() + RETRY
            else:
                await fresh.put(PreparedChunk(chunk_id, (encoded,), ()))
                stored.add(chunk_id)
        await fresh.secure()
        if stored:
            what = count(len(stored), "lost chunk")
            log.warning("volume %s: fetched %s from %s", self._store.info.name, what, peer)
        found = wanted.difference(lacking) | stored
        self.in_files -= found
        self._in_shared_state -= found
