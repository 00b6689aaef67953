"""Decides whether the cluster can rely on this chunkserver, so that the next one may be stopped.

After each start, the server must fetch what it lacks from every server that runs. It waits neither
for servers that are down nor for the readiness of others, so a whole cluster can start at once.

A server that started empty waits for all others, because any of them may have the last copy of a
chunk from its lost disk. Kubernetes would evict such a server as soon as the others are ready.
"""

import logging

import trio

from dfs.base.backoff import backoff
from dfs.chunkserver.replication.catchup import CatchUp
from dfs.chunkserver.replication.peers import ChunkPeers
from dfs.chunkserver.store.index import ChunkIndex
from dfs.cluster.availability import Availability
from dfs.cluster.changes.newcomers import joining_obstacle
from dfs.cluster.map import CHUNK
from dfs.daemon.workers import RUNNING
from dfs.env import Disk
from dfs.errors import DfsError

log = logging.getLogger(__name__)

REFILLING = "refilling"  # an empty file that exists from an empty start until the refill has ended
MIN_PAUSE, MAX_PAUSE = 1.0, 30.0  # seconds between the passes of a server that is not ready


class ChunkReadiness:
    """The readiness of one chunkserver process."""

    def __init__(self, peers: ChunkPeers, index: ChunkIndex, catch_up: CatchUp, disk: Disk) -> None:
        self._peers = peers
        self._disk = disk
        self._refilling = not len(index) or disk.exists(REFILLING)
        self._catch_up = catch_up
        self._members = set(peers.numbers())  # Later members have nothing from before this start.

    def obstacle(self) -> str:
        """Say why the server is not ready, or return ""."""
        m = self._peers.map()
        catch_up = self._catch_up
        left = self._unvisited()
        awaited = left if self._refilling else set(filter(catch_up.completeness.is_up, left))
        if left and not awaited and catch_up.waiting:
            # To a server that is cut off before it has caught up, all others seem to be down.
            reached = frozenset((n, CHUNK) for n in self._peers.addressable() if n not in left)
            awaited = left if Availability(m, reached).unwritable_chunks() else awaited
        if not awaited:
            return joining_obstacle(m, CHUNK, self._peers.number)
        names = ", ".join(map(m.name_of, sorted(awaited)))
        error = catch_up.last_error and f" ({catch_up.last_error})"
        return f"catching up: has yet to fetch what it lacks from {names}{error}"

    async def run(self) -> None:
        """Start catch-up passes early while the server is not ready."""
        if self._refilling:
            self._record(refilling=True)
        attempts = 0
        while self._unvisited():
            if not self.obstacle():
                attempts = 0
            elif self._catch_up.state != RUNNING:
                self._catch_up.wake()
                attempts += 1
            await trio.sleep(backoff(attempts // 4, MIN_PAUSE, MAX_PAUSE))
        self._members.clear()  # Later passes may take a visit back.
        if self._refilling:
            self._record(refilling=False)

    def _record(self, *, refilling: bool) -> None:
        try:
            if refilling:
                self._disk.write_atomic(REFILLING, b"")
            else:
                self._disk.unlink(REFILLING)
        except DfsError as e:  # A full or failed disk has its own health check.
            log.warning("cannot update %s: %s", self._disk.path(REFILLING), e)

    def _unvisited(self) -> set[int]:
        return self._members.intersection(self._peers.addressable()) - self._catch_up.visited
