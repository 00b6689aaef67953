"""The production implementation of `dfs.env.Endpoint`, over TCP and Unix sockets."""

from collections.abc import Callable, Mapping
from random import Random
from typing import TYPE_CHECKING, Any, TypedDict

import trio
from trio.lowlevel import current_task, wait_task_rescheduled

from dfs.auth.credentials import Credential, PeerIdentity, RevocationCheck, never_revoked
from dfs.auth.local_trust import LocalTrust
from dfs.base.clock import Clock
from dfs.base.histogram import LatencyHistogram
from dfs.cluster.address import is_local
from dfs.env import Buffer, Buffers, Handler, LaneReceiver, Priority, Transfer
from dfs.errors import ConfigError, LocalProtocolError, Unreachable
from dfs.rpc.breaker import BreakerStatistics
from dfs.rpc.budget import RequestBudget
from dfs.rpc.client import LinkStatistics, OnReply, PendingRequest
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.rpc.grant_cache import GrantCache
from dfs.rpc.message_batch import MessageBatch
from dfs.rpc.pool import LinkPool, make_tls_threads
from dfs.rpc.server import RpcServer
from dfs.rpc.timers import Timers
from dfs.rpc.transport import listening
from dfs.version import VERSION
from dfs.wire.connection import Connection, ConnectionRole, encode_value
from dfs.wire.frame import gather
from dfs.wire.message_format import WireTuple
from dfs.wire.methods.node_rpc import ClientRelease, ClientTotals

if TYPE_CHECKING:
    from dfs.auth.audit import AuditLog

SERVER_LIMIT = 256 << 20  # bytes of large requests in memory, all connections together
_CAST_TIMEOUT = 5.0  # seconds a cast may wait for a connection before it is dropped


def _no_epoch() -> int:
    return 0


class EndpointStatistics(TypedDict):
    """The counters of an endpoint, and the state of its links."""

    calls: int
    connects: int
    failures: int
    late: int
    accepted: int
    closed: int
    requests: int
    refused: int
    server_bytes: int
    timers: int
    methods: dict[str, tuple[float, ...]]  # see `RpcServer`
    latencies: dict[str, LatencyHistogram]
    breakers: dict[str, BreakerStatistics]
    links: list[LinkStatistics]


class RpcEndpoint:
    """An RPC client and server. Start `run` before use.

    - `epoch` returns the map epoch for requests whose caller gives none.
    - `secret` must match at both ends. A server with no secret and no credential listens only on
      local addresses, unless it is `insecure`.
    - `trust` lists the local users that may be at the other end.
    - `credential` authenticates this process to other machines, and `welcome` checks the
      certificates of clients and servers for revocation.
    - `users` supplies the grants of users, and `audit` records their requests.
    - `redirects` maps addresses to those at which their daemons really listen, and may change.
    """

    def __init__(
        self,
        *,
        cluster_id: bytes,
        name: str,
        clock: Clock,
        random: Random,
        epoch: Callable[[], int] = _no_epoch,
        secret: bytes = b"",
        insecure: bool = False,
        trust: LocalTrust | None = None,
        credential: Credential | None = None,
        welcome: RevocationCheck = never_revoked,
        users: GrantCache | None = None,
        audit: "AuditLog | None" = None,
        redirects: Mapping[str, str] | None = None,
    ) -> None:
        self.cluster_id = cluster_id
        self.name = name
        self._clock = clock
        self._random = random
        self._epoch = epoch
        self._secret = secret
        self._insecure = insecure
        self.trust = LocalTrust.of_environment() if trust is None else trust
        self.credential = Credential.of_environment() if credential is None else credential
        self._welcome = welcome
        self.users = users
        self._audit = audit
        self._redirects = redirects
        self._servers: list[RpcServer] = []
        self._added_handlers: dict[str, Handler] = {}
        self._timers = Timers()
        self._batch = MessageBatch()
        self._budget = RequestBudget(SERVER_LIMIT)
        self._pool: LinkPool | None = None
        self._closed = False
        self._methods: dict[str, list[float]] = {}  # see `RpcServer`
        self._counts = dict.fromkeys(
            ("calls", "connects", "failures", "late", "accepted", "closed", "requests", "refused"),
            0,
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Own the connections until cancelled; what waits then fails with `Unreachable`."""
        if self._pool is not None or self._closed:
            raise LocalProtocolError("an RpcEndpoint runs once")
        try:
            async with trio.open_nursery() as nursery:
                self._pool = LinkPool(
                    greet=lambda: self._connection(ConnectionRole.CLIENT),
                    timers=self._timers,
                    nursery=nursery,
                    random=self._random,
                    counts=self._counts,
                    slow=slow_requests_of(self),
                    trust=self.trust,
                    credential=self.credential,
                    welcome=self._welcome,
                    redirects=self._redirects,
                )
                task_status.started()
                try:
                    await self._timers.run()
                finally:
                    # At once: the nursery takes no new links from here on, and nothing would end
                    # what is submitted now.
                    self._closed = True
        finally:
            self._closed = True  # also when the run was cancelled before it began
            if self._pool is not None:
                self._pool.close()

    def _connection(self, role: ConnectionRole) -> Connection:
        return Connection(role, self.cluster_id, self.name, self._secret, VERSION)

    def statistics(self) -> EndpointStatistics:
        """Counters and the state of every link, for status pages."""
        return {
            "calls": self._counts["calls"],
            "connects": self._counts["connects"],
            "failures": self._counts["failures"],
            "late": self._counts["late"],
            "accepted": self._counts["accepted"],
            "closed": self._counts["closed"],
            "requests": self._counts["requests"],
            "refused": self._counts["refused"],
            "server_bytes": self._budget.used,
            "timers": len(self._timers),
            "methods": {m: tuple(counts) for m, counts in self._methods.items()},
            "latencies": {m: h for server in self._servers for m, h in server.latencies.items()},
            "breakers": self._pool.breakers() if self._pool else {},
            "links": self._pool.statistics() if self._pool else [],
        }

    # ----------------------------------------------------------------------------------- calling

    def _submit(
        self,
        to: str,
        method: str,
        args: WireTuple,
        data: Buffers,
        timeout: float,
        priority: int,
        epoch: int,
        task: trio.lowlevel.Task | None,
        on_reply: OnReply | None,
    ) -> PendingRequest:
        pool = self._pool
        if pool is None or self._closed:
            if self._closed:
                raise Unreachable(f"{method} to {to}: this node is shutting down")
            raise LocalProtocolError("start RpcEndpoint.run before making requests")
        meta = encode_value((method, args))
        size = 0
        if data:
            data, size = gather(data)
        # Casts with long arguments, such as journal entries, stay in order with the short ones.
        is_cast = task is None and on_reply is None
        link = pool.link(to, priority, size if is_cast else size + len(meta))
        if priority < 0:
            priority = Priority.NORMAL
        epoch = epoch or self._epoch()
        pending = PendingRequest(
            method, meta, data, size, timeout, priority, epoch, task, on_reply, link
        )
        self._counts["calls"] += 1
        link.submit(pending)
        return pending

    async def call(
        self,
        to: str,
        method: str,
        args: WireTuple = (),
        data: Buffers = b"",
        *,
        timeout: float,
        priority: int = Priority.NORMAL,
        epoch: int = 0,
    ) -> tuple[Any, Buffer]:
        """See `dfs.env.Rpc.call`; `data` must not change until the call is over."""
        pending = self._submit(
            to, method, args, data, timeout, priority, epoch, current_task(), None
        )
        answer: tuple[object, Buffer] = await wait_task_rescheduled(pending.abandon)
        return answer

    def request(
        self,
        to: str,
        method: str,
        args: WireTuple = (),
        data: Buffers = b"",
        *,
        timeout: float,
        on_reply: OnReply,
        priority: int = Priority.NORMAL,
        epoch: int = 0,
    ) -> Transfer | None:
        """See `dfs.env.Rpc.request`; `data` must not change until `on_reply` was called."""
        try:
            return self._submit(to, method, args, data, timeout, priority, epoch, None, on_reply)
        except Unreachable as e:
            trio.lowlevel.current_trio_token().run_sync_soon(on_reply, e)
            return None

    def cast(
        self,
        to: str,
        method: str,
        args: WireTuple = (),
        data: Buffers = b"",
        *,
        priority: int = Priority.HIGH,
        epoch: int = 0,
    ) -> None:
        """See `dfs.env.Rpc.cast`; raises only for values that have no encoding."""
        if not self._closed:
            self._submit(to, method, args, data, _CAST_TIMEOUT, priority, epoch, None, None)

    async def run_lane(self, to: str, method: str, receiver: LaneReceiver) -> None:
        """See `dfs.env.LaneOpener.run_lane`."""
        if self._pool is None or self._closed:
            raise Unreachable(f"{method} to {to}: this endpoint is not running")
        await self._pool.run_lane(to, method, receiver)

    def later(self, fn: Callable[[], None]) -> bool:
        """See `dfs.env.Rpc.later`; requests and casts count, answers do not."""
        return self._batch.later(fn)

    # ----------------------------------------------------------------------------------- serving

    def add_handler(self, method: str, handler: Handler) -> None:
        """Add a method about the whole process to the handlers of later calls of `serve`."""
        self._added_handlers[method] = handler

    async def serve(
        self, address: str, handlers: dict[str, Handler], *, started: Callable[[str], None]
    ) -> None:
        """See `dfs.env.Endpoint.serve`."""
        with listening(address) as (listener, actual):
            guarded = self._secret or self.credential is not None
            if not (guarded or self._insecure or is_local(actual)):
                raise ConfigError(
                    f"refusing to listen at {actual} without a credential: any client on that"
                    " network could read and delete data; provide a credential, or listen at"
                    " 127.0.0.1"
                )
            handlers.update(self._added_handlers)  # no copy: the caller may change them later
            server = RpcServer(
                handlers,
                greet=lambda: self._connection(ConnectionRole.SERVER),
                budget=self._budget,
                clock=self._clock,
                counts=self._counts,
                methods=self._methods,
                turn=self._batch,
                trust=self.trust,
                credential=self.credential,
                welcome=self._welcome,
                users=self.users,
                audit=self._audit,
                threads=make_tls_threads(),
            )
            self._servers.append(server)
            started(actual)
            try:
                await server.run(listener)
            finally:
                self._servers.remove(server)
                server.threads.close()

    def connected(self) -> set[str]:
        """The users that are connected, as NAME/ID."""
        return set().union(*(server.connected() for server in self._servers))

    def clients(self) -> tuple[ClientTotals, ...]:
        """The traffic of each client, as `node.clients` returns it."""
        return tuple(row for server in self._servers for row in server.traffic.rows())

    def count_sent(self, peer: str, size: int) -> None:
        """Count bytes that the client `RequestContext.peer` has obtained without a request."""
        for server in self._servers:
            server.traffic.count_sent(peer, size)

    def count_latency(self, method: str, seconds: float) -> None:
        """Add to the histogram of a timed method whose handler was called without a request."""
        for server in self._servers:
            if (latency := server.latencies.get(method)) is not None:
                latency.observe(seconds)

    def has_mounts_of(self, machine: str) -> bool:
        """Whether a mount process of this machine is connected."""
        return any(server.traffic.has_mounts_of(machine) for server in self._servers)

    def client_releases(self) -> tuple[ClientRelease, ...]:
        """The connected peers, with their releases."""
        return tuple(row for server in self._servers for row in server.traffic.releases())

    def plain(self) -> set[str]:
        """The remote peers that are connected without a credential."""
        return {str(session) for server in self._servers for session in server.plain}

    def outdated(self, new: PeerIdentity) -> set[str]:
        """Name the clients with a valid credential that `new` replaces."""
        return {str(session) for server in self._servers for session in server.outdated(new)}

    def disconnect_outdated(self, new: PeerIdentity) -> set[str]:
        """Disconnect the clients with a valid credential that `new` replaces, and name them."""
        return {name for server in self._servers for name in server.disconnect_outdated(new)}

    def recall_undelivered(self) -> None:
        """Keep the kernel from delivering cancelled requests; see `Link.recall_undelivered`."""
        if self._pool is not None:
            self._pool.recall_undelivered()

    def review(self) -> None:
        """Check the certificates of all connected clients and servers against `welcome` again."""
        if self._pool is not None:
            self._pool.review()
        for server in self._servers:
            server.review()
