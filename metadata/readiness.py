"""Decides whether the cluster can rely on this metadata node, so that the next may be stopped.

Writes and transitions need only a quorum, so both can finish without this node. Losing a peer would
then leave a single copy. After each start, the node therefore fetches what its running peers have.
It waits neither for peers that are down nor for their readiness, so a cluster can start at once.
"""

import trio

from dfs.base.backoff import backoff
from dfs.cluster.changes.newcomers import joining_obstacle
from dfs.cluster.map import METADATA
from dfs.env import Rpc
from dfs.errors import Busy, DfsError
from dfs.metadata.digests import TABLES
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.sync.synchronise import Synchroniser
from dfs.metadata.sync.workers import AntiEntropyWorker
from dfs.rpc import calls
from dfs.wire.methods import node_rpc

MIN_PAUSE, MAX_PAUSE = 0.5, 10.0  # seconds between attempts
TIMEOUT = 10.0  # seconds for a peer's status, and for its journal entries in one attempt
JOURNALS = 256  # requested at once


class MetadataReadiness:
    """The readiness of one metadata process."""

    def __init__(
        self, rpc: Rpc, sync: Synchroniser, journals: JournalHost, worker: AntiEntropyWorker
    ) -> None:
        self._worker = worker  # shows the fetched rows to the operator
        self._rpc = rpc
        self._sync = sync
        self._journals = journals
        self._unvisited: dict[int, str] = {}  # peer -> the last error

    def obstacle(self) -> str:
        """Say why the node is not ready, or return ""."""
        sync = self._sync
        m = self._sync.get_map()
        if sync.pull_first.partitions():
            return "catching up: has yet to compare some partitions with their other replicas"
        peers = ", ".join(m.name_of(peer) + self._unvisited[peer] for peer in self._awaited())
        lacking = peers and f"catching up: has yet to fetch what it lacks from {peers}"
        return joining_obstacle(m, METADATA, sync.me) or lacking

    def start(self, nursery: trio.Nursery) -> None:
        """Begin to fetch. Without this call, the background workers catch up at their own pace."""
        sync = self._sync
        others = (n.number for n in sync.get_map().nodes if n.metadata_addr and n.number != sync.me)
        self._unvisited = dict.fromkeys(others, "")
        nursery.start_soon(self._run)

    def _awaited(self) -> list[int]:
        if not self._unvisited:
            return []
        sync = self._sync
        m = self._sync.get_map()
        peers = (peer for peer in sync.antientropy.peers(m) if peer not in m.leaving)
        return [peer for peer in peers if peer in self._unvisited and sync.alive(peer)]

    async def _run(self) -> None:
        sync = self._sync
        failures = 0
        while self._unvisited:
            if not joining_obstacle(sync.get_map(), METADATA, sync.me):
                for peer in self._awaited():
                    try:
                        await self._fetch_journals(peer)
                        await self._fetch_rows(peer)
                        del self._unvisited[peer]
                    except DfsError as e:
                        self._unvisited[peer] = f" ({e})"
                        failures += 1
            await trio.sleep(backoff(failures // 4, MIN_PAUSE, MAX_PAUSE))

    async def _fetch_journals(self, peer: int) -> None:
        address = self._sync.get_map().address(METADATA, peer)
        reply, _ = await calls.call(self._rpc, address, node_rpc.STATUS, (), timeout=TIMEOUT)
        status = reply.status
        if "needs_nodes" in status:
            raise Busy("it is starting")
        # A journal with only its first entry may be left from a failed creation.
        wanted = {volume: seq for volume, seq, _ in status["volumes"] if seq > 1}
        journals = self._journals
        end = trio.current_time() + TIMEOUT
        while behind := [volume for volume, seq in wanted.items() if journals.lacks(volume, seq)]:
            if trio.current_time() > end:
                raise Busy(f"the journal of volume {behind[0].hex()} is behind")
            for volume in behind[:JOURNALS]:
                journals.catch_up(volume, peer)
            await trio.sleep(MIN_PAUSE)
        await journals.sync()

    async def _fetch_rows(self, peer: int) -> None:
        sync = self._sync
        if not all(map(sync.digests.built, TABLES)):
            raise Busy("the digests of this node are not complete yet")
        steps = sync.antientropy.exchange(peer, sync.now(), forced=True, push=False)
        outcome = await sync.run(steps)
        self._worker.record(outcome)
        if outcome.errors:
            raise Busy(outcome.errors[0])
