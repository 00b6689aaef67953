"""Ending the writes that wait for a quorum of chunkservers which is not there.

The timeouts of a transfer do not limit the wait of a program. On a slow link, bytes keep moving to
a minority of the servers, and a call can queue behind several attempts that fail in turns. While no
write succeeds, the client therefore probes the servers with `chunk.sync`, which needs their disks.
A probe that advances in the queue of a disk counts as answered.

A write fails here only if an outage has lasted for `LIMIT`, and its call has waited that long too.
A call that begins after an outage thus never gets the error of that outage. In an outage, either no
quorum answers the probes, or servers answer but take no data, which only a failed transfer proves.
`LIMIT` then counts from the time at which the bytes of that transfer stopped moving.
"""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import NamedTuple

import trio

from dfs.client.scheduler.demand import call_began
from dfs.client.scheduler.lane import Lane
from dfs.client.scheduler.transfer import REQUEST_TIMEOUT
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Rpc
from dfs.errors import DeadlineExceeded, DfsError, NoQuorum, Unreachable
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc

# In seconds:
FIRST_PROBE = 4  # until the replicas are probed; later probes also go to all stand-ins
PROBE_INTERVAL = 2
LIMIT = 26
PROMISED = 30  # by when a call has its error, unless it retries on purpose
RETRY_GAP = 4.0  # after a failed write, in which the probes go on for its next attempt


class _WatchedWrite(NamedTuple):
    chunk_id: bytes
    call_began: float
    began: float


@dataclass(slots=True)
class _QuorumSearch:
    """What is known since a quorum last answered."""

    chunk_id: bytes  # whose servers are probed
    seconds: int = 0  # They are counted, so that a pause of this process blames no server.
    probed_at: dict[int, float] = field(default_factory=dict)  # the first time, by node
    answered: set[int] = field(default_factory=set)
    errors: dict[int, DfsError] = field(default_factory=dict)  # of the other nodes

    def note(self, node: int, answer: object) -> None:
        if not isinstance(answer, DeadlineExceeded | Unreachable):
            self.answered.add(node)
            self.errors.pop(node, None)
        elif node not in self.answered:
            self.errors[node] = answer


class QuorumWatch:
    """Limits the writes of one chunk client. It does nothing without `run`."""

    def __init__(self, rpc: Rpc, get_map: Callable[[], ClusterMap], lane: Lane) -> None:
        self._lane = lane
        self._rpc = rpc
        self._get_map = get_map
        self._writes: dict[trio.CancelScope, _WatchedWrite] = {}  # oldest first
        self._search: _QuorumSearch | None = None
        self._failed_at = -inf
        self._causes = ""  # of the latest outage
        self._last_failure = "the writes of another volume have timed out"
        self._has_work: trio.Event | None = None

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Watch the writes until cancelled."""
        task_status.started()
        while True:
            self._has_work = trio.Event()
            await self._has_work.wait()
            await trio.sleep(1)
            while self._writes or trio.current_time() < self._failed_at + RETRY_GAP:
                self._advance_search()
                for scope, write in self._writes.items():
                    if self._is_hopeless(write):
                        scope.cancel()
                await trio.sleep(1)
            self._search = None

    async def limit[T](self, chunk_id: bytes, write: Callable[[], Awaitable[T]]) -> T:
        """Run a write that needs a replicated chunk's quorum, or cancel it and raise `NoQuorum`."""
        if self._has_work is None:
            return await write()
        self._has_work.set()
        scope = trio.CancelScope()
        watched = self._writes[scope] = _WatchedWrite(chunk_id, call_began(), trio.current_time())
        try:
            if not self._is_hopeless(watched):
                with scope:
                    result = await write()
                    self._search = None
                    return result
        except NoQuorum as e:
            self._last_failure = str(e)
            self._failed_at = trio.current_time()
            raise
        finally:
            del self._writes[scope]
        self._failed_at = trio.current_time()
        raise NoQuorum(f"a chunk was not written: too few chunkservers answer; {self._causes}")

    def note_progress(self, node: int) -> None:
        """Count a server that reports progress, because a probe may wait behind a disk's queue."""
        if self._search is not None and self._search.seconds >= FIRST_PROBE:
            self._search.note(node, None)

    def _advance_search(self) -> None:
        search = self._search
        if search is not None:
            self._note_queued_probes(search)
        if search is None or self._is_quorum(search.chunk_id, search.answered):
            oldest = next(iter(self._writes.values()), None)
            search = self._search = None if oldest is None else _QuorumSearch(oldest.chunk_id)
        if search is not None:
            search.seconds += 1
            if search.seconds >= FIRST_PROBE and not search.seconds % PROBE_INTERVAL:
                self._probe(search)

    def _note_queued_probes(self, search: _QuorumSearch) -> None:
        for node in sorted(search.probed_at.keys() - search.answered):
            address = self._get_map().address(CHUNK, node)
            if address and self._lane.server_queues.poll(address, search.probed_at[node]) > -inf:
                search.note(node, None)

    def _probe(self, search: _QuorumSearch) -> None:
        cluster = self._get_map()
        replicas, others = chunk_replicas.preference(cluster, search.chunk_id)
        for node in replicas if search.seconds == FIRST_PROBE else (*replicas, *others):
            if node in search.answered:
                continue
            search.probed_at.setdefault(node, trio.current_time())
            try:
                calls.call_with_callback(
                    self._rpc,
                    cluster.address(CHUNK, node),
                    chunk_rpc.SYNC,
                    (),
                    timeout=REQUEST_TIMEOUT,
                    on_reply=partial(search.note, node),
                )
            except Unreachable as e:  # our own endpoint is closing
                search.note(node, e)

    def _is_hopeless(self, write: _WatchedWrite) -> bool:
        return self._probes_fail(write) or self._transfers_fail(write)

    def _transfers_fail(self, write: _WatchedWrite) -> bool:
        """Whether a transfer has failed in silence during the call, and the silence goes on.

        Only a transfer can show the end of such an outage. The later attempts of a call that never
        gives up, as on a hard mount, therefore get their full time.
        """
        lane = self._lane
        if lane.failed_at <= write.call_began:
            return False
        now = trio.current_time()
        since = max(lane.failing_since, write.call_began)
        is_due = now >= since + LIMIT and write.began < since + PROMISED
        if not is_due or now > lane.stalled_at + PROBE_INTERVAL:
            return False
        self._causes = self._last_failure
        return True

    def _probes_fail(self, write: _WatchedWrite) -> bool:
        """Only failed probes count, because their timeout allows for a congested link."""
        search = self._search
        if search is None or min(search.seconds, trio.current_time() - write.call_began) < LIMIT:
            return False
        cluster = self._get_map()
        replicas, others = chunk_replicas.preference(cluster, write.chunk_id)
        if self._is_quorum(write.chunk_id, {*replicas, *others} - search.errors.keys()):
            return False
        self._causes = "; ".join(f"{cluster.name_of(n)}: {e}" for n, e in search.errors.items())
        return True

    def _is_quorum(self, chunk_id: bytes, nodes: Collection[int]) -> bool:
        cluster = self._get_map()
        servers = chunk_replicas.quorum(cluster, chunk_id)
        replicas = chunk_replicas.replicas_of(cluster, chunk_id)
        hosts = chunk_replicas.host_quorum(cluster, replicas, servers)
        return len(nodes) >= servers and len({*map(cluster.host_of, nodes)} - {None}) >= hosts
