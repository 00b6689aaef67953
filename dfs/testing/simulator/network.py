"""An in-process network with faults, determined by one `Random`.

`SimNetwork` creates `SimEndpoint`s, which implement `dfs.env.Endpoint`.  Messages pass through
`dfs.base.codec`, so only wire types work.  A test may change these settings at any time:

    delay = (low, high)   uniform latency in seconds; messages between two endpoints stay in order
    reorder               probability that a message is overtaken (up to 10 x high later)
    drop                  probability that a request, reply or cast is silently lost
    duplicate             probability that a message arrives twice, so that a handler runs twice
    garble                probability that a bit flips in the records of a lane
    reset                 probability that a call to a crashed peer fails at once (`Unreachable`)
                          rather than at its deadline
    block, partition      one-way partitions by endpoint name, which also drop messages in flight
    processors            endpoint name -> the `Processor` that each of its messages occupies
    add_link              a cable of limited rate, which a message crosses before all of the above
    drop_connections      a firewall forgets the connections over such cables

Closing an endpoint simulates a crash: its messages are lost and its handlers are cancelled.  A new
endpoint with the same name simulates a restart.  A message to an address without a listener fails
with `Unreachable`.
"""

import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from random import Random
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import trio
from outcome import Error, Value

from dfs.base.clock import Clock
from dfs.base.codec import pack, unpack
from dfs.base.hashing import crc32
from dfs.env import (
    Buffer,
    Buffers,
    Deferred,
    Handler,
    LaneReceiver,
    Priority,
    Reply,
    RequestContext,
    Transfer,
    TransferProgress,
)
from dfs.errors import (
    ConfigError,
    DeadlineExceeded,
    DfsError,
    Forbidden,
    LocalProtocolError,
    UnknownMethod,
    Unreachable,
    from_wire,
    to_wire,
)
from dfs.rpc.client import CONNECT_TIMEOUT, INTERRUPTED
from dfs.rpc.flow.progress import CANCEL_GRACE, CHECK_INTERVAL, CallProgress, first_check
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.rpc.flow.traffic_class import DATA_CLASSES, TrafficClass, classify
from dfs.rpc.timers import Timer, Timers
from dfs.testing.simulator import lanes
from dfs.testing.simulator.links import OVERHEAD, LinkTraffic, SimConnection, SimFrame, SimLink
from dfs.version import VERSION
from dfs.wire.catalogue import CHECKS

if TYPE_CHECKING:
    from dfs.auth.grants import Grants

log = logging.getLogger(__name__)
OnReply = Callable[[tuple[Any, Buffer] | DfsError], None]
DROP_DETECTION = 3.5  # seconds that a real endpoint needs to replace dropped connections


def _joined(data: Buffers) -> bytes:
    return bytes(data) if isinstance(data, Buffer) else b"".join(data)


def _encode(value: Any) -> bytes:
    try:
        return pack(value)
    except (TypeError, ValueError, OverflowError) as e:
        raise LocalProtocolError(f"value cannot be sent: {e}") from e


class Processor:
    """CPU time that endpoints share: their messages queue, and each takes `cost` seconds."""

    def __init__(self, cost: float) -> None:
        self.cost = cost
        self._busy_until = float("-inf")

    def take(self) -> float:
        """Queue a message that arrives now; returns the time at which it is handled."""
        self._busy_until = max(self._busy_until, trio.current_time()) + self.cost
        return self._busy_until


class SimNetwork:
    """The network; use it as `async with SimNetwork(random, clock) as network:` or start `run`."""

    def __init__(
        self,
        random: Random,
        clock: Clock,
        *,
        delay: tuple[float, float] = (0.0002, 0.001),
        drop: float = 0.0,
        duplicate: float = 0.0,
        reorder: float = 0.0,
        reset: float = 0.5,
        strict: bool = True,
    ) -> None:
        """With `strict`, an exception other than `DfsError` ends the test, not only the call."""
        self.random = random
        self.clock = clock
        self.delay = delay
        self.drop = drop
        self.duplicate = duplicate
        self.reorder = reorder
        self.garble = 0.0
        self.reset = reset
        self.strict = strict
        self.fingerprint = 0  # of everything delivered so far: equal for equal seeds
        self.counts = {"sent": 0, "delivered": 0, "dropped": 0, "duplicated": 0, "refused": 0}
        self.timers = Timers()
        self.traffic = LinkTraffic(self.timers)
        self.processors: dict[str, Processor] = {}
        self._blocked: set[tuple[str, str]] = set()
        self._endpoints: dict[str, SimEndpoint] = {}
        self._listeners: dict[str, SimEndpoint] = {}
        self._owners: dict[str, str] = {}  # address -> name of its last server
        self._last: dict[tuple[str, str], float] = {}  # arrival of the newest ordered message
        self._ports = 0
        self._manager: Any = None
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await self.timers.run()

    async def __aenter__(self) -> Self:
        self._manager = trio.open_nursery()
        self._nursery = await self._manager.__aenter__()
        self._nursery.start_soon(self.timers.run)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        """Stop; messages still in flight are lost."""
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()
        result: bool | None = await self._manager.__aexit__(kind, error, trace)
        return result

    def endpoint(self, name: str, *, clock: Clock | None = None) -> SimEndpoint:
        """Create the endpoint `name`; an existing one of that name is closed, as in a restart."""
        if name in self._endpoints:
            self._endpoints[name].close()
        self._endpoints[name] = made = SimEndpoint(self, name, clock or self.clock)
        return made

    def add_link(self, rate: float, names: Iterable[str]) -> SimLink:
        """Put endpoints, which need not exist yet, behind one cable of `rate` bytes per second."""
        link = SimLink(self.traffic, rate, names)
        self.traffic.links.append(link)
        return link

    # ---------------------------------------------------------------------------------- faults

    def drop_connections(self, name: str) -> None:
        """Silently drop the connections from and to an endpoint that cross a link."""
        for endpoint in self._endpoints.values():
            for connection in endpoint._connections.values():
                connection.dropped |= name in connection.ends
            for pending in endpoint._pending.values():
                endpoint._watch(pending.connection)
        self.traffic.apply_cuts()

    def block(self, source: str, target: str) -> None:
        """Swallow everything from `source` to `target`; the other direction still works."""
        self._blocked.add((source, target))
        self.traffic.apply_cuts()

    def unblock(self, source: str, target: str) -> None:
        self._blocked.discard((source, target))

    def partition(self, groups: Sequence[Iterable[str]]) -> None:
        """Cut both directions between all groups; endpoints in no group are unaffected."""
        sets = [list(g) for g in groups]
        for i, group in enumerate(sets):
            for other in sets[:i] + sets[i + 1 :]:
                self._blocked.update((a, b) for a in group for b in other)
        self.traffic.apply_cuts()

    def isolate(self, name: str) -> None:
        """Cut one endpoint off from all that exist, both ways."""
        self.partition([[name], [n for n in self._endpoints if n != name]])

    def heal(self) -> None:
        """Remove every block and partition; probabilities stay as they are."""
        self._blocked.clear()

    def blocked(self, source: str, target: str) -> bool:
        return (source, target) in self._blocked

    def statistics(self) -> dict[str, int]:
        return dict(self.counts)

    # --------------------------------------------------------------------------------- delivery

    def _travel(self) -> float:
        return self.random.uniform(*self.delay)

    def _post(
        self, source: SimEndpoint, target: SimEndpoint, label: str, fn: Any, *args: Any
    ) -> None:
        """Send one message: `fn(*args)` runs at the target zero, one or two times."""
        counts = self.counts
        random = self.random
        counts["sent"] += 1
        copies = 1
        if source is not target:
            if self.blocked(source.name, target.name) or random.random() < self.drop:
                counts["dropped"] += 1
                return
            if random.random() < self.duplicate:
                counts["duplicated"] += 1
                copies = 2
        pair = (source.name, target.name)
        for _ in range(copies):
            when = trio.current_time() + self._travel()
            if random.random() < self.reorder:
                when += random.uniform(0, 10 * self.delay[1])
            else:
                self._last[pair] = when = max(when, self._last.get(pair, 0.0))
            arrive = self._queue if target.name in self.processors else self._arrive
            self.timers.at(when, arrive, source, target, label, fn, args)

    def _queue(self, source: SimEndpoint, target: SimEndpoint, *message: Any) -> None:
        when = self.processors[target.name].take()
        self.timers.at(when, self._arrive, source, target, *message)

    def _arrive(
        self,
        source: SimEndpoint,
        target: SimEndpoint,
        label: str,
        fn: Callable[..., None],
        args: tuple[Any, ...],
    ) -> None:
        if source.closed or target.closed or self.blocked(source.name, target.name):
            self.counts["dropped"] += 1
            return
        self.counts["delivered"] += 1
        trace = f"{trio.current_time():.9f} {source.name} {target.name} {label}"
        self.fingerprint = crc32(trace.encode(), self.fingerprint)
        fn(*args)

    def _forget(self, gone: SimEndpoint) -> None:
        """Unregister a crashed endpoint, and let some of its callers notice."""
        self.traffic.apply_cuts()
        for address in [a for a, e in self._listeners.items() if e is gone]:
            del self._listeners[address]
        for other in self._endpoints.values():
            if other is not gone:
                other._peer_gone(gone)


def _unknown(context: RequestContext, args: tuple[Any, ...], data: memoryview) -> Reply:
    raise UnknownMethod("the server knows no such method; is it of another version?")


def _on_wire(priority: int) -> int:
    return Priority.NORMAL if priority < 0 else priority


class _Pending:
    """A request that waits for its reply; implements `dfs.env.Transfer`."""

    connection: SimConnection | None = None  # These three are only set across a link.
    request: SimFrame | None = None
    reply: SimFrame | None = None

    def __init__(
        self,
        source: SimEndpoint,
        stream: int,
        address: str,
        method: str,
        size: int,
        priority: int,
        on_reply: OnReply,
    ) -> None:
        self.stream = stream
        self.address = address
        self.method = method
        self.size = size
        self.priority = priority
        self.target = source.network._listeners.get(address)
        self.on_reply = on_reply
        self.timer: Timer = []
        self.asked_at = trio.current_time()
        self._source = source
        self.motion: CallProgress | None = None

    def moved_at(self) -> float:
        if self.connection is None or self.request is None:
            return self.asked_at
        self.connection.sample()
        self.motion = self.motion or CallProgress(self.asked_at, self.priority)
        sending = self.request in self.connection.requests.frames
        if sending or self.request.moved == self.size:  # Otherwise a fault has lost it.
            receiving = self.reply in self.connection.replies.frames[:1]
            self.motion.update(self.connection.progress, sending=sending, receiving=receiving)
        return self.motion.moved_at

    def progress(self) -> TransferProgress:
        silence = trio.current_time() - self.moved_at()
        if self.request is not None:
            received = self.reply.moved if self.reply else 0
            return TransferProgress(int(self.request.moved), int(received), silence)
        source = self._source
        is_cut = self.target is None or source.network.blocked(source.name, self.target.name)
        return TransferProgress(0 if is_cut else self.size, 0, silence)

    def extend(self, seconds: float) -> None:
        self.motion = self.motion or CallProgress(self.asked_at, self.priority)
        self.motion.extend(trio.current_time() + seconds)

    def cancel(self) -> None:
        source = self._source
        connection = self.connection
        if source._take(self.stream) and connection and connection.traffic_class == "bulk":
            when = trio.current_time() + CANCEL_GRACE
            source.network.timers.at(when, source._reset_if_unwanted, connection)

    def withdraw(self) -> None:
        """Remove what has not begun to cross a link."""
        if self.connection is not None:
            self.connection.requests.withdraw(self.request)
            if self.connection.traffic_class in DATA_CLASSES:
                self.connection.replies.withdraw(self.reply)
            self.request = self.reply = None


class SimEndpoint:
    """One node's end of a `SimNetwork`; implements `dfs.env.Endpoint`."""

    turns = False  # whether `later` defers its callback
    has_remote_peers = True  # see `configuration.py`

    def __init__(self, network: SimNetwork, name: str, clock: Clock) -> None:
        self.network = network
        self.name = name
        self.clock = clock
        self.closed = False
        self.grants: Grants | None = None  # set if the endpoint stands for a user
        self.release = VERSION  # the one that it stands for
        self._pending: dict[int, _Pending] = {}
        self._connections: dict[tuple[str, SimEndpoint, TrafficClass], SimConnection] = {}
        self._unanswered: dict[int, _Pending] = {}  # delivered over a link, even if given up
        self._suspects_drop = False
        self._serial = 0
        self._services: dict[str, tuple[dict[str, Handler], trio.Nursery]] = {}
        self._lanes: dict[str, lanes.SimLaneThreads] = {}  # by address
        slow_requests_of(self).are_possible = self.has_remote_peers

    def close(self) -> None:
        """Crash: lose the messages in flight, cancel the handlers and fail the pending calls."""
        if self.closed:
            return
        self.closed = True
        for _, nursery in self._services.values():
            nursery.cancel_scope.cancel()
        self._services.clear()
        for stream in list(self._pending):
            self.network.timers.soon(self._fail, stream, Unreachable(f"{self.name} is closed"))
        self.network._forget(self)

    # ------------------------------------------------------------------------------------ client

    async def call(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...] = (),
        data: Buffers = b"",
        *,
        timeout: float,
        priority: int = Priority.NORMAL,
        epoch: int = 0,
    ) -> tuple[Any, Buffer]:
        task = trio.lowlevel.current_task()

        def wake(answer: tuple[Any, Buffer] | DfsError) -> None:
            failed = isinstance(answer, DfsError)
            trio.lowlevel.reschedule(task, Error(answer) if failed else Value(answer))  # type: ignore[arg-type]  # narrowed by `failed`

        stream = self._send(to, method, args, data, timeout, wake, priority, epoch)

        def abort(_: object) -> trio.lowlevel.Abort:
            self._take(stream)
            return trio.lowlevel.Abort.SUCCEEDED

        answer: tuple[Any, Buffer] = await trio.lowlevel.wait_task_rescheduled(abort)
        return answer

    def request(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...] = (),
        data: Buffers = b"",
        *,
        timeout: float,
        on_reply: OnReply,
        priority: int = Priority.NORMAL,
        epoch: int = 0,
    ) -> Transfer | None:
        stream = self._send(to, method, args, data, timeout, on_reply, priority, epoch)
        return self._pending.get(stream)

    def cast(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...] = (),
        data: Buffers = b"",
        *,
        priority: int = Priority.HIGH,
        epoch: int = 0,
    ) -> None:
        meta = _encode((method, args))
        raw = _joined(data)
        target = self.network._listeners.get(to)
        if target is None or self.closed:
            return

        def post() -> None:
            deadline = trio.current_time() + 60.0
            self.network._post(
                self, target, method, target._serve_one,
                self, 0, to, meta, raw, deadline, _on_wire(priority), epoch,
            )  # fmt: skip

        traffic = self.network.traffic
        if traffic.links and (connection := self._connect(to, target, priority, len(raw))):
            frame = SimFrame(OVERHEAD + len(meta) + len(raw), _on_wire(priority), post)
            traffic.send(connection.requests, frame)
        else:
            post()

    async def run_lane(self, to: str, method: str, receiver: LaneReceiver) -> None:
        stream = self._serial + 1  # that of the next call
        await self.call(to, method, timeout=CONNECT_TIMEOUT)
        network = self.network
        await lanes.carry(
            self, to, stream, receiver, random=network.random, garble=lambda: network.garble
        )

    def later(self, fn: Callable[[], None]) -> bool:
        """Defer `fn` to the next step if `turns` is set; messages arrive one by one here."""
        if self.turns:
            trio.lowlevel.current_trio_token().run_sync_soon(fn)
        return self.turns

    def _send(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...],
        data: Buffers,
        timeout: float,
        on_reply: OnReply,
        priority: int,
        epoch: int,
    ) -> int:
        meta = _encode((method, args))
        raw = _joined(data)
        network = self.network
        self._serial = stream = self._serial + 1
        size = len(meta) + len(raw)
        pending = _Pending(self, stream, to, method, OVERHEAD + size, _on_wire(priority), on_reply)
        self._pending[stream] = pending
        target = pending.target
        if network.traffic.links and target is not None:
            pending.connection = self._connect(to, target, priority, size)
        when = pending.asked_at + timeout
        if pending.connection is not None:
            when = pending.asked_at + min(timeout, first_check(pending.connection.traffic_class))
        pending.timer = network.timers.at(when, self._check, pending, timeout)

        def post(target: SimEndpoint) -> None:
            sent_at = pending.asked_at
            if pending.connection is not None:
                sent_at = trio.current_time()
                self._unanswered[stream] = pending
            network._post(
                self, target, method, target._serve_one,
                self, stream, to, meta, raw, sent_at + timeout, pending.priority, epoch,
            )  # fmt: skip

        if self.closed:
            network.timers.soon(self._fail, stream, Unreachable(f"{self.name} is closed"))
        elif target is not None and pending.connection is not None:
            pending.request = SimFrame(pending.size, pending.priority, partial(post, target))
            network.traffic.send(pending.connection.requests, pending.request)
        elif target is not None:
            post(target)
        elif not network.blocked(self.name, network._owners.get(to, "")):
            network.counts["refused"] += 1
            error = Unreachable(f"{method} to {to}: connection refused; is the node running?")
            network.timers.at(trio.current_time() + network._travel(), self._fail, stream, error)
        return stream

    def _take(self, stream: int) -> _Pending | None:
        pending = self._pending.pop(stream, None)
        if pending is not None:
            self.network.timers.cancel(pending.timer)
            pending.withdraw()
        return pending

    def _fail(self, stream: int, error: DfsError) -> None:
        pending = self._take(stream)
        if pending is not None:
            pending.on_reply(error)

    def _peer_gone(self, gone: SimEndpoint) -> None:
        network = self.network
        for stream, pending in list(self._pending.items()):
            if pending.target is gone and network.random.random() < network.reset:
                error = Unreachable(
                    f"{pending.method} to {pending.address}: the connection broke; outcome unknown"
                )
                when = trio.current_time() + network._travel()
                network.timers.at(when, self._fail, stream, error)

    def _answered(self, stream: int, ok: bool, meta: bytes, data: bytes) -> None:
        pending = self._take(stream)
        if pending is not None:  # else it is late, or the second copy
            if pending.connection is not None:
                newest = pending.connection.progress.newest_answered
                newest[pending.priority] = max(newest[pending.priority], pending.asked_at)
            value = unpack(meta)
            pending.on_reply((value, memoryview(data)) if ok else from_wire(*value))

    # ------------------------------------------------------------------------------------- links

    def _connect(
        self, address: str, target: SimEndpoint, priority: int, size: int
    ) -> SimConnection | None:
        """The connection for a message, or None if it crosses no link."""
        network = self.network
        traffic = network.traffic
        path = traffic.path(self.name, target.name)
        if not path:
            return None

        def is_cut() -> bool:
            ends = self.name, target.name
            is_blocked = network.blocked(*ends) or network.blocked(*reversed(ends))
            return is_blocked or self.closed or target.closed

        traffic_class = classify(priority, size)
        connection = self._connections.get((address, target, traffic_class))
        if connection is None:
            slow_requests_of(self).are_possible = True
            connection = SimConnection(traffic, traffic_class, self.name, target.name, is_cut)
            self._connections[address, target, traffic_class] = connection
        elif connection.requests.path != path:
            connection.requests.path = path
            connection.replies.path = traffic.path(target.name, self.name)
        self._watch(connection)
        return connection

    def _check(self, pending: _Pending, timeout: float) -> None:
        """Fail a request if it has been silent for too long, or else look again."""
        now = trio.current_time()
        deadline = pending.moved_at() + timeout
        if pending.motion is not None:
            deadline = max(deadline, pending.motion.extended_to)
        if deadline <= now:
            text = f"{pending.method} to {pending.address}: no answer within {timeout:g} s"
            self._fail(pending.stream, DeadlineExceeded(text))
        else:
            if pending.motion is not None and pending.motion.take_news():
                self.network.timers.soon(slow_requests_of(self).report, pending.method)
            again = min(deadline, now + CHECK_INTERVAL)
            pending.timer = self.network.timers.at(again, self._check, pending, timeout)

    def _reset_if_unwanted(self, connection: SimConnection) -> None:
        is_wanted = any(pending.connection is connection for pending in self._pending.values())
        if not (is_wanted or connection.dropped):
            connection.reset()

    def _watch(self, connection: SimConnection | None) -> None:
        if connection is not None and connection.dropped and not self._suspects_drop:
            self._suspects_drop = True
            self.network.timers.at(trio.current_time() + DROP_DETECTION, self._replace_dropped)

    def _replace_dropped(self) -> None:
        self._suspects_drop = False
        dropped = [connection for connection in self._connections.values() if connection.dropped]
        for connection in dropped:
            connection.reset()
        for stream, pending in list(self._pending.items()):
            if pending.connection in dropped:
                text = f"{pending.method} to {pending.address}: the connection was dropped"
                self._fail(stream, Unreachable(text, INTERRUPTED))

    # ------------------------------------------------------------------------------------ server

    async def serve(
        self, address: str, handlers: dict[str, Handler], *, started: Callable[[str], None]
    ) -> None:
        """Serve until cancelled; port 0 selects a free port."""
        network = self.network
        if address.endswith(":0"):
            network._ports += 1
            address = f"{address[:-1]}{40000 + network._ports}"
        if address in network._listeners:
            raise ConfigError(f"address {address} is in use; choose another port")
        async with trio.open_nursery() as nursery:
            try:
                if not self.closed:
                    self._services[address] = (handlers, nursery)
                    self._lanes[address] = lanes.SimLaneThreads()
                    network._listeners[address] = self
                    network._owners[address] = self.name
                    started(address)
                await trio.Event().wait()
            finally:  # before the nursery closes, since a request may arrive in any step
                if network._listeners.get(address) is self:
                    del network._listeners[address]
                self._services.pop(address, None)
        await trio.Event().wait()  # crashed: wait until the node's owner cancels it

    def _serve_one(
        self,
        source: SimEndpoint,
        stream: int,
        address: str,
        meta: bytes,
        data: bytes,
        deadline: float,
        priority: int,
        epoch: int,
    ) -> None:
        service = self._services.get(address)
        left = deadline - trio.current_time()
        if service is None or left <= 0:
            return
        handlers, nursery = service
        method, args = unpack(meta)
        handler = handlers.get(method)
        grants = source.grants
        if method == lanes.RECORDS:  # Access was checked when the lane was opened.
            handler = self._lanes[address].handle
            grants = None
        context = RequestContext(
            source.name, epoch, self.clock.monotonic() + left, priority, grants
        )
        context.release = source.release
        try:
            if method in CHECKS:
                CHECKS[method](args)
            if grants is not None and (why := grants.refuses(method, args)):
                raise Forbidden(f"{method} is not for {source.name}: {why}")  # noqa: TRY301 - as others
            made = (handler or _unknown)(context, args, memoryview(data))
        except Exception as e:
            self._refuse(source, stream, method, e)
            return
        if context.lane is not None:
            self._lanes[address].add(source.name, stream, context.lane)
        if isinstance(made, Deferred):
            made.bind(lambda answer: self._made(source, stream, method, answer))
        elif inspect.isawaitable(made):
            nursery.start_soon(self._finish, source, stream, method, made)
        else:
            self._reply(source, stream, method, made)

    def _made(
        self, source: SimEndpoint, stream: int, method: str, answer: Reply | Exception
    ) -> None:
        if isinstance(answer, Exception):
            self._refuse(source, stream, method, answer)
        else:
            self._reply(source, stream, method, answer)

    async def _finish(
        self, source: SimEndpoint, stream: int, method: str, made: Awaitable[Reply]
    ) -> None:
        try:
            reply = await made
        except Exception as e:
            self._refuse(source, stream, method, e)
        else:
            self._reply(source, stream, method, reply)

    def _refuse(self, source: SimEndpoint, stream: int, method: str, error: Exception) -> None:
        if not isinstance(error, DfsError):
            if self.network.strict:
                raise error
            log.error("%s: %s failed", self.name, method, exc_info=error)
        if stream:
            meta = _encode(to_wire(error))
            self._post_reply(source, stream, method, False, meta, b"")

    def _reply(self, source: SimEndpoint, stream: int, method: str, reply: Reply) -> None:
        if stream:
            result, data = reply
            self._post_reply(source, stream, method, True, _encode(result), _joined(data))

    def _post_reply(
        self, source: SimEndpoint, stream: int, method: str, ok: bool, meta: bytes, data: bytes
    ) -> None:
        if self.closed:
            return
        label = f"{method}{'=' if ok else '!'}"
        network = self.network
        post = partial(network._post, self, source, label, source._answered, stream, ok, meta, data)
        pending = source._unanswered.pop(stream, None)
        if pending is None or pending.connection is None:
            post()
        elif stream in source._pending or pending.connection.traffic_class not in DATA_CLASSES:
            pending.reply = SimFrame(OVERHEAD + len(meta) + len(data), pending.priority, post)
            network.traffic.send(pending.connection.replies, pending.reply)
