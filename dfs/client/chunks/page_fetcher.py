"""Chooses the lane for a small read, and opens lanes on demand.

A chunk whose place on a local disk is known is read from there. Any other comes from this machine's
chunkserver if that is a replica, or else from the server that the general path would ask first.
Only quick, healthy servers get lanes, because the general path has the rules for all others.

Lanes serve both forms of chunks, and close when their access is revoked. A read takes the general
path if the server lacks the chunk or cannot read it, or if the reply fails verification. A lane
closes if no reply comes in time, the connection breaks, or a record is malformed. Another lane
opens when all lanes to a server are busy. A server refuses one if it runs release 0.6 or earlier,
or already has 128 lanes.

Readers other than a mount, and mounts with a disk cache or pyfuse3, use a lane for one read of up
to 64 KiB at a time. A local reader reads single pages once it has read a chunk twice.
"""

import logging
from collections.abc import Callable, Container
from functools import partial
from math import inf
from typing import NamedTuple

import trio

from dfs.base.clock import Clock
from dfs.base.ids import fragment_id, rows_of, scheme_of
from dfs.chunks.format import BLOCK, MAX_CHUNK
from dfs.client.chunks.page_lanes import (
    MAX_PENDING,
    TIMEOUT,
    DiskLane,
    LaneState,
    LaneUsage,
    NetworkLane,
    OnPages,
    PageLane,
)
from dfs.client.chunks.reader import ChunkReader
from dfs.client.chunks.short_circuit import MAX_LOCATIONS
from dfs.client.scheduler.demand import current_demand
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.client.scheduler.speeds import INITIAL_LATENCY, SLOW
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, LaneOpener, Rpc
from dfs.errors import Busy, DeadlineExceeded, DfsError, UnknownMethod
from dfs.rpc.client import first_error

log = logging.getLogger(__name__)


MAX_LANES = 3  # to one disk, which gets as many parallel reads from the general path
PAUSE = 2.0  # seconds without a new lane to a server after trouble
REFUSED_PAUSE = 60.0  # the same for a server that is too old, or has no free thread
ROUTE_LIFETIME = 2.0  # seconds after which the replicas of a chunk are ranked again
_OPEN = LaneState.OPEN  # An enum member is slow to look up.


class _LaneGroup[LaneT: PageLane]:
    """The lanes to one server, or to its disk."""

    def __init__(self, node: int, make: Callable[[], LaneT]) -> None:
        self.node = node
        self.make: Callable[[], LaneT] = make
        self.lanes: list[LaneT] = []
        self.paused_until = -inf


class _PageRoute(NamedTuple):
    group: _LaneGroup[NetworkLane] | None  # None: the general path
    valid_until: float


class PageFetcher:
    """The short path of a `ChunkClient`. It takes reads while it has a `nursery`."""

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        clock: Clock,
        reader: ChunkReader,
        unsent: Container[bytes],
    ) -> None:
        """`unsent` has the chunks that no server may have yet."""
        self.nursery: trio.Nursery | None = None  # hosts the lanes
        self._rpc = rpc
        self._get_map = get_map
        self._now = clock.monotonic
        self._reader = reader
        self._local = reader.short_circuit
        self._unsent = unsent
        self._scheduler = scheduler_of(rpc, clock)
        self._servers: dict[tuple[int, str], _LaneGroup[NetworkLane]] = {}  # by node and address
        self._disks: dict[int, _LaneGroup[DiskLane]] = {}
        self._routes: dict[bytes, _PageRoute] = {}  # oldest first
        self._task_is_reading = False
        self._network_reads = self._disk_reads = self._failures = 0

    def statistics(self) -> dict[str, int]:
        """Return counters for metrics and tests. They lag by up to a lane's `POLL`."""
        return {
            "lane_reads": self._network_reads,
            "lane_local_reads": self._disk_reads,
            "lane_failures": self._failures,
        }

    def is_local(self, chunk_id: bytes) -> bool:
        """Return whether a chunk's place on a local disk is known."""
        return chunk_id in self._local

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """`fetch` for a task. None asks for the general path.

        Lanes bypass the scheduler, which shares the link among transfers. So only one task reads
        at a time, at most one block, and only if no demand makes it a part of a larger job.
        """
        is_small = 0 < length <= BLOCK and 0 <= offset < MAX_CHUNK
        if not is_small or self.nursery is None or self._task_is_reading or current_demand():
            return None
        result: Buffer | None = None
        done = trio.Event()

        def finish(data: Buffer | None) -> None:
            nonlocal result
            result = data
            self._task_is_reading = False
            done.set()

        if self.fetch(chunk_id, offset, length, finish):
            self._task_is_reading = True
            await done.wait()
        return result

    def fetch(self, chunk_id: bytes, offset: int, length: int, then: OnPages) -> bool:
        """Try to start a read of up to `MAX_RANGE` bytes. After True, `then` is called later."""
        if scheme_of(chunk_id):
            span = rows_of(chunk_id) * BLOCK
            if offset % span + length > span:
                return False
            chunk_id = fragment_id(chunk_id, offset // span)
        location = self._local.healthy_location(chunk_id)
        if location is not None:
            disk = self._disks.get(location.node) or self._add_disk(location.node)
            if (disk_lane := self._choose(disk)) is not None:
                disk_lane.read(location, offset, length, then)
            return disk_lane is not None
        route = self._routes.get(chunk_id)
        if route is None or route.valid_until <= self._now():
            route = self._renew_route(chunk_id)
        if route.group is None or (lane := self._choose(route.group)) is None:
            return False
        lane.read(chunk_id, offset, length, then)
        return True

    # ------------------------------------------------------------------------------------- routes

    def _renew_route(self, chunk_id: bytes) -> _PageRoute:
        if chunk_id in self._unsent:
            return _PageRoute(None, -inf)
        replicas = replicas_of(self._get_map(), chunk_id)
        # A location costs a request, which pays only if the chunk is read again. A chunk's first
        # route therefore expires at once, and its renewal asks for the location.
        valid_until = -inf
        if self._routes.pop(chunk_id, None) is not None:
            valid_until = self._now() + ROUTE_LIFETIME
            self._local.locate_soon(chunk_id, replicas)
        route = _PageRoute(self._server(chunk_id, replicas), valid_until)
        self._set_route(chunk_id, route)
        return route

    def _avoid_lanes(self, chunk_id: bytes) -> None:
        """Send a chunk's next reads along the general path, beginning with the one that failed."""
        self._set_route(chunk_id, _PageRoute(None, self._now() + ROUTE_LIFETIME))

    def _set_route(self, chunk_id: bytes, route: _PageRoute) -> None:
        self._routes[chunk_id] = route
        if len(self._routes) > MAX_LOCATIONS:
            del self._routes[next(iter(self._routes))]

    def _server(self, chunk_id: bytes, replicas: Container[int]) -> _LaneGroup[NetworkLane] | None:
        ranked = [node for node in self._reader.order(chunk_id) if node in replicas]
        candidates = *filter(self._local.is_connected, ranked), *ranked[:1]
        node = next(filter(self._is_quick, candidates), None)
        if node is None:
            return None
        address = self._get_map().address(CHUNK, node)
        return self._servers.get((node, address)) or self._add_server(node, address)

    def _is_quick(self, node: int) -> bool:
        (seconds,) = self._scheduler.speeds.costs([node])
        return seconds <= SLOW and not self._reader.avoids(node)

    # -------------------------------------------------------------------------------------- lanes

    def _add_server(self, node: int, address: str) -> _LaneGroup[NetworkLane] | None:
        if not isinstance(self._rpc, LaneOpener):  # COMPAT(0.6): a program's own `Rpc`
            return None
        report = partial(self._count_network, node)
        make = partial(
            NetworkLane,
            report,
            self._avoid_lanes,
            rpc=self._rpc,
            reader=self._reader,
            node=node,
            address=address,
        )
        group = self._servers[node, address] = _LaneGroup(node, make)
        return group

    def _add_disk(self, node: int) -> _LaneGroup[DiskLane]:
        report = partial(self._count_disk, node)
        make = partial(DiskLane, report, self._avoid_lanes, self._scheduler.disks[node])
        group = self._disks[node] = _LaneGroup(node, make)
        return group

    def _choose[LaneT: PageLane](self, group: _LaneGroup[LaneT]) -> LaneT | None:
        """Return the least busy lane, and open another for later reads if none is free."""
        best = None
        least = MAX_PENDING
        may_grow = len(group.lanes) < MAX_LANES
        for lane in group.lanes:
            if lane.state is not _OPEN:
                may_grow = False
            elif not lane.pending:
                return lane
            elif len(lane.pending) < least:
                best = lane
                least = len(lane.pending)
        if may_grow and self.nursery is not None and self._now() >= group.paused_until:
            group.lanes.append(group.make())
            self.nursery.start_soon(self._run_lane, group, group.lanes[-1])
        return best

    async def _run_lane[LaneT: PageLane](self, group: _LaneGroup[LaneT], lane: LaneT) -> None:
        try:
            await lane.run()
        except* Exception as errors:
            self._note_trouble(group, first_error(errors))
        finally:
            lane.end()
            await lane.wait_closed()
        group.lanes.remove(lane)

    def _note_trouble[LaneT: PageLane](self, group: _LaneGroup[LaneT], error: Exception) -> None:
        if isinstance(error, DfsError | OSError):
            log.debug("a lane to node %d has ended: %s", group.node, error)
        else:
            log.error("a lane to node %d has failed", group.node, exc_info=error)
        is_refused = isinstance(error, UnknownMethod | Busy)
        group.paused_until = self._now() + (REFUSED_PAUSE if is_refused else PAUSE)
        if isinstance(error, DeadlineExceeded):  # The general path then begins with another server.
            self._scheduler.speeds.note_loser(group.node, 0, TIMEOUT)
        self._routes.clear()

    def _count_network(self, node: int, usage: LaneUsage) -> None:
        self._network_reads += usage.reads
        self._failures += usage.failed_reads
        if usage.reads:
            self._reader.count_read(usage.size, usage.reads)
            size = usage.size // usage.reads
            # A still quicker server would keep the unknown ones from ever getting a try.
            seconds = max(INITIAL_LATENCY, usage.seconds / usage.reads)
            self._scheduler.speeds.note(node, size, seconds)
            self._scheduler.down.note_program()

    def _count_disk(self, node: int, usage: LaneUsage) -> None:
        self._disk_reads += usage.reads
        self._failures += usage.failed_reads
        if usage.reads:
            self._local.count_reads(node, usage.size, usage.reads)
            self._local.note_speed(node, usage.size // usage.reads, usage.seconds / usage.reads)
