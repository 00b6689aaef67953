"""Notices when programs use a chunkserver, so that its background work can yield to them."""

from collections.abc import Awaitable
from math import inf

from dfs.base.clock import Clock
from dfs.env import Answer, Deferred, Handler, Priority, Reply, RequestContext, Rpc
from dfs.rpc import calls
from dfs.rpc.endpoint import RpcEndpoint
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import chunk_rpc, node_rpc

LINGER = 5.0  # seconds after a request for which programs count as active
_DATA_METHODS = (chunk_rpc.PUT.name, chunk_rpc.PULL.name, chunk_rpc.GET.name, chunk_rpc.GATHER.name)
_BACKGROUND = int(Priority.BACKGROUND)


class ForegroundLoad:
    """The reads and writes of programs, including the reads that bypass the server."""

    def __init__(self, clock: Clock, rpc: Rpc) -> None:
        self._clock = clock
        self._rpc = rpc
        self._last_request = -inf
        self.local_bytes = 0  # of short-circuit reads

    def is_active(self) -> bool:
        """Whether a program has recently read or written a chunk."""
        return self._clock.monotonic() - self._last_request < LINGER

    def note_request(self, now: float) -> None:
        """Note a read that has passed no handler. Any thread may call this."""
        self._last_request = now

    def watch(self, handlers: dict[str, Handler]) -> dict[str, Handler]:
        """Return handlers that also note the requests of programs, and serve `node.read`."""
        watched = {
            name: self._watched(name, handlers[name]) for name in handlers if name in _DATA_METHODS
        }
        return handlers | watched | dict([calls.serve(node_rpc.READ, self._count_local_reads)])

    def _watched(self, name: str, handler: Handler) -> Handler:
        is_pull = name == chunk_rpc.PULL.name  # Its own priority is not that of its bytes.

        def handle(
            ctx: RequestContext, request: WireTuple, data: memoryview
        ) -> Reply | Deferred[WireTuple] | Awaitable[Reply]:
            priority = chunk_rpc.PULL.request.decode(request).priority if is_pull else ctx.priority
            if priority != _BACKGROUND:
                self._last_request = self._clock.monotonic()
            return handler(ctx, request, data)

        return handle

    def _count_local_reads(
        self, ctx: RequestContext, request: node_rpc.NodeReadRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        self.note_request(self._clock.monotonic())
        self.local_bytes += request.size
        if isinstance(self._rpc, RpcEndpoint):
            self._rpc.count_sent(ctx.peer, request.size)
        return (), b""
