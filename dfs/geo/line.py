"""Bulk requests to another cluster, over a line of unknown bandwidth.

Within a cluster, a late reply means a slow server, so readers ask a second one. Between clusters it
usually means a full line, on which a second request only doubles the traffic. Requests are
therefore small, and only as many are in flight as the line delivers in about a second. Each reply
is then a sign of progress, and a server is given up only when that progress stops.

A request asks for 128 KiB to 1 MiB. It times out only after `STALL_TIMEOUT` without a reply from
its server or to any earlier request. That server is then skipped until it answers again. The time
in which a crowded line delivers parts of replies does not count.
"""

import contextlib
from collections.abc import Callable, Iterator
from math import inf
from typing import NamedTuple

import trio

from dfs.client.connect import Cluster
from dfs.cluster.map import ROLES
from dfs.env import Buffer, Priority
from dfs.errors import DfsError, Unreachable
from dfs.rpc import calls
from dfs.rpc.client import was_interrupted
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.rpc.peers import peers_of
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method, by_name

MIN_REQUEST, MAX_REQUEST = 128 << 10, 1 << 20  # bytes that one request asks for
MAX_IN_FLIGHT = 32 << 20  # bytes
QUEUE_DELAY = 0.75  # seconds that a reply may wait behind others before the window shrinks
STALL_TIMEOUT = 15.0  # seconds without progress after which a server counts as silent
# seconds; only a backstop, because `STALL_TIMEOUT` ends a request much earlier
RPC_TIMEOUT = 3600.0


class LineWindow:
    """Limits the bytes in flight from one cluster, for all volumes together.

    As in LEDBAT (RFC 6817), the window follows the queueing delay. The queue thus stays short for
    new connections, status requests and other users of the line.
    """

    def __init__(self) -> None:
        self.size = MIN_REQUEST
        # A transfer holds `turn` while it sends its requests, so that an interruption leaves few
        # chunks incomplete. `entrance` keeps new transfers from queueing before the begun ones.
        self.turn = trio.Lock()
        self.entrance = trio.Lock()
        self._in_flight = 0
        self._fastest = inf
        self._freed = trio.lowlevel.ParkingLot()

    @property
    def request_size(self) -> int:
        """How many bytes the next request should ask for."""
        return min(max(self.size // 8, MIN_REQUEST), MAX_REQUEST)

    async def acquire(self, size: int) -> None:
        """Wait until the window is open, and take `size` bytes of it."""
        while self._in_flight >= self.size:
            await self._freed.park()
        self._in_flight += size

    def release(self, size: int) -> None:
        """Return what `acquire` took."""
        self._in_flight -= size
        self._freed.unpark_all()

    def measured(self, size: int, seconds: float) -> None:
        """Adapt to a reply of `size` bytes, before its request is released."""
        self._fastest = min(self._fastest, seconds)
        if seconds > self._fastest + QUEUE_DELAY:
            self.size = max(self.size - size, MIN_REQUEST)
        elif 2 * self._in_flight >= self.size:  # An unused window says nothing about the line.
            self.size = min(self.size + size, MAX_IN_FLIGHT)


class LineRequest[RequestT: WireTuple, ReplyT: WireTuple](NamedTuple):
    """The arguments of a request, the expected bytes of its reply, and the reply's consumer."""

    args: RequestT
    size: int
    take: Callable[[ReplyT, Buffer], None]


class PeerLine:
    """Sends requests to the servers of `peer`. `count` gets the data bytes of every reply."""

    def __init__(self, peer: Cluster, window: LineWindow, count: Callable[[int], None]) -> None:
        self.peer = peer
        self.window = window
        self._count = count
        self._running: dict[trio.CancelScope, str] = {}  # the address of each request, oldest first
        self._servers = peers_of(peer.rpc, peer.clock)

    async def transfer[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        address: str,
        method: Method[RequestT, ReplyT],
        requests: Iterator[LineRequest[RequestT, ReplyT]],
        *,
        begun: bool = False,
    ) -> None:
        """Send requests to one server as the window allows, and raise the first `DfsError`.

        `begun` says that they continue an earlier transfer, and so go before new ones.
        """
        if isinstance(method, str):  # COMPAT(0.5)
            method = by_name(method)
        window = self.window
        errors: list[DfsError] = []

        async def call(request: LineRequest[RequestT, ReplyT]) -> None:
            try:
                request.take(*await self._call(address, method, request.args))
            except DfsError as e:
                errors.append(e)
            finally:
                window.release(request.size)

        entrance = contextlib.nullcontext() if begun else window.entrance
        async with trio.open_nursery() as nursery, entrance, window.turn:
            for request in requests:
                await window.acquire(request.size)
                if errors:
                    window.release(request.size)
                    break
                nursery.start_soon(call, request)
        if errors:
            raise errors[0]

    async def _call[RequestT: WireTuple, ReplyT: WireTuple](
        self, address: str, method: Method[RequestT, ReplyT], args: RequestT
    ) -> tuple[ReplyT, Buffer]:
        role, node = self._server_at(address)
        outage = self._servers.by_role[role][node].outage
        if not outage:
            sent = trio.current_time()
            epoch = self.peer.get_map().epoch
            with slow_requests_of(self.peer.rpc).move_on_after(STALL_TIMEOUT) as scope:
                self._running[scope] = address
                try:
                    result, data = await calls.call(
                        self.peer.rpc,
                        address,
                        method,
                        args,
                        timeout=RPC_TIMEOUT,
                        priority=Priority.BACKGROUND,
                        epoch=epoch,
                    )
                    self._note_progress(scope)
                except Unreachable as e:
                    if not was_interrupted(e):  # Each attempt to connect could take seconds.
                        self._servers.failed(role, node, outage=str(e))
                    raise
                finally:
                    del self._running[scope]
            if not scope.cancelled_caught:
                self.window.measured(len(data), trio.current_time() - sent)
                self._count(len(data))
                self._servers.answered(role, node)
                return result, data
            outage = f"{address} has sent no reply for {STALL_TIMEOUT:g} s"
            self._servers.failed(role, node, outage)
            self.window.size = MIN_REQUEST
        self._servers.recheck(
            self.peer.rpc, role, node, address, timeout=STALL_TIMEOUT, priority=Priority.BACKGROUND
        )
        raise Unreachable(outage)

    def _note_progress(self, answered: trio.CancelScope) -> None:
        """Give more time to the requests that may have been waiting behind this reply."""
        deadline = trio.current_time() + STALL_TIMEOUT
        is_later = False
        for scope, address in self._running.items():
            is_later |= scope is answered
            if is_later or address == self._running[answered]:
                scope.deadline = deadline

    def _server_at(self, address: str) -> tuple[str, int]:
        for node in self.peer.get_map().nodes:
            for role in ROLES:
                if node.address(role) == address:
                    return role, node.number
        raise Unreachable(f"the map of the other cluster has no server at {address}")
