"""Decides whether the cluster can rely on this chunkserver, so that the next one may be stopped.

After each start, the server must fetch what it lacks from every server that runs. It waits neither
for servers that are down nor for the readiness of others, so a whole cluster can start at once.
"""

import trio

from dfs.base.backoff import backoff
from dfs.chunkserver.catchup import CatchUp
from dfs.chunkserver.index import ChunkIndex
from dfs.chunkserver.peers import ChunkPeers
from dfs.cluster.availability import Availability
from dfs.cluster.map import CHUNK
from dfs.daemon.workers import RUNNING

MIN_PAUSE, MAX_PAUSE = 1.0, 30.0  # seconds between the passes of a server that is not ready


class ChunkReadiness:
    """The readiness of one chunkserver process."""

    def __init__(self, peers: ChunkPeers, index: ChunkIndex, catch_up: CatchUp) -> None:
        self._peers = peers
        self._index = index
        self._catch_up = catch_up
        self._members = set(peers.numbers())  # Later members have nothing from before this start.

    def obstacle(self) -> str:
        """Say why the server is not ready, or return ""."""
        m, catch_up, left = self._peers.map(), self._catch_up, self._unvisited()
        awaited = set(filter(catch_up.completeness.is_up, left))
        if left and not awaited and (catch_up.waiting or not len(self._index)):
            # To a server that is cut off before it is refilled, all others seem to be down.
            reached = frozenset((n, CHUNK) for n in self._peers.addressable() if n not in left)
            awaited = left if Availability(m, reached).unwritable_chunks() else awaited
        if not awaited:
            return ""
        names = ", ".join(map(m.name_of, sorted(awaited)))
        error = catch_up.last_error and f" ({catch_up.last_error})"
        return f"catching up: has yet to fetch what it lacks from {names}{error}"

    async def run(self) -> None:
        """Start catch-up passes early while the server is not ready."""
        attempts = 0
        while self._unvisited():
            if not self.obstacle():
                attempts = 0
            elif self._catch_up.state != RUNNING:
                self._catch_up.wake()
                attempts += 1
            await trio.sleep(backoff(attempts // 4, MIN_PAUSE, MAX_PAUSE))

    def _unvisited(self) -> set[int]:
        return self._members.intersection(self._peers.addressable()) - self._catch_up.visited
