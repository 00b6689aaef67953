"""The client side of RPC: one `Link` per peer and traffic class, and its pending requests.

A link connects on first use and stays connected. Requests wait in a backlog until the connection is
open and the send queue has space. They are dropped at their deadline, so a peer that stops reading
does not use up memory. If connecting fails or the connection breaks, all pending requests fail with
`Unreachable`. During the back-off, new requests fail with the same reason.

A request's deadline moves while its bytes do (`dfs.rpc.flow.progress`). Its timer finds that out
from time to time, so a request that is answered quickly costs no measurement.

A *stream* is the number that matches a reply to its request. A request's `meta` is its encoded
method and arguments, and `data` is its payload. The circuit breaker (`dfs.rpc.breaker`) is `CLOSED`
while the peer is healthy. Otherwise it can fail requests without sending them.

A cancellation never interrupts a handler. Its effect depends on the state of the request:

- A request that has not begun to leave is never sent.
- If its reply has not begun to leave, the server drops a reply of the classes `large`, `bulk` and
  `background`. Releases up to 0.5 send it.
- A request or reply that is under way is finished, unless its `bulk` connection carries nothing
  else. The client then resets the connection after 0.25 s.
"""

import logging
import socket
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import TypedDict

import trio
from outcome import Error, Value
from trio.lowlevel import Abort, Task, reschedule

from dfs.auth.credentials import Credential, PeerIdentity, RevocationCheck, never_revoked
from dfs.auth.local_trust import VARIABLE, LocalTrust
from dfs.base.backoff import backoff
from dfs.base.clock import current_clock
from dfs.cluster.address import is_local
from dfs.env import Buffer, Buffers, Priority, TransferProgress
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    Forbidden,
    InvalidArgument,
    LocalProtocolError,
    ProtocolError,
    RemoteProtocolError,
    Unreachable,
    WrongCluster,
    WrongVersion,
)
from dfs.rpc.breaker import CLOSED, MIN_COUNTED_TIMEOUT, CircuitBreaker
from dfs.rpc.bulk_tls import BulkTlsChannel
from dfs.rpc.flow.drops import DropDetector, DropWatch
from dfs.rpc.flow.meter import ConnectionMeter
from dfs.rpc.flow.progress import CANCEL_GRACE, CHECK_INTERVAL, CallProgress, first_check
from dfs.rpc.flow.round_trips import NOTICEABLE, LongRoundTrips
from dfs.rpc.flow.slow_requests import SlowRequests
from dfs.rpc.flow.tcp_state import read_tcp_state, unacknowledged_bytes
from dfs.rpc.flow.traffic_class import BULK_SIZE, DATA_CLASSES, TrafficClass
from dfs.rpc.timers import Timer, Timers
from dfs.rpc.tls import DoesNotEncrypt, TlsChannel
from dfs.rpc.transport import Channel, connect, explain, unacknowledged
from dfs.system.scheduling.threads import ThreadPool
from dfs.wire.connection import CANCEL, RECONNECT, Connection, ConnectionState, Event, encode_value
from dfs.wire.frame import CAST, ERROR, HEADER_SIZE, REPLY, REQUEST

log = logging.getLogger(__name__)

CONNECT_TIMEOUT = 3.0  # seconds for connecting and greeting
QUEUE_LIMIT = 64 << 20  # bytes in the send queue before requests are held back
BACKLOG_LIMIT = 256 << 20  # bytes held back before requests are refused with `Busy`
ACK_TIMEOUT = 1.0  # seconds without a TCP acknowledgement before a connection may be aborted
_GREETING_ROUND_TRIPS = 2  # for TLS and for HELLO
_OPEN = ConnectionState.OPEN  # An enum member is slow to look up.
_MAX_DEADLINE = 0xFFFFFFFF  # milliseconds that fit into a frame
_DELAYED_ACK = 0.1  # seconds; Linux usually delays an acknowledgement by at most 0.04
_JIFFIES = 0.01  # seconds; the resolution of the kernel's figure
_BACKOFF = (0.05, 1.0)  # seconds: first and longest pause after a failed connect

OnReply = Callable[[tuple[object, Buffer] | DfsError], None]


class PendingRequest:
    """A request that waits for its reply, or a one-way message (cast) that waits to be sent.

    A request has exactly one of `task` and `on_reply`. A cast has neither.
    """

    __slots__ = (
        "asked_at",
        "cast",
        "data",
        "deadline",
        "end",
        "epoch",
        "link",
        "meta",
        "method",
        "motion",
        "on_reply",
        "priority",
        "queued_bytes",
        "size",
        "stream",
        "task",
        "timeout",
        "timer",
    )  # fmt: skip

    def __init__(
        self, method: str, meta: bytes, data: Buffers, size: int, timeout: float, priority: int,
        epoch: int, task: Task | None, on_reply: OnReply | None, link: Link,
    ) -> None:  # fmt: skip
        self.cast = task is None and on_reply is None
        self.method = method
        self.meta = meta
        self.data = data
        self.size = size
        self.queued_bytes = 0  # `size` while it counts toward `BACKLOG_LIMIT`
        self.timeout = timeout
        self.priority = priority
        self.epoch = epoch
        self.asked_at = 0.0
        self.deadline = 0.0
        self.motion: CallProgress | None = None  # once it has been measured
        self.end = 0  # see `FrameOwner`
        self.stream = 0  # 0 = not sent
        self.timer: Timer | None = None  # None = answered or abandoned, or a cast
        self.task = task
        self.on_reply = on_reply
        self.link = link

    def abandon(self, _raise_cancel: object) -> Abort:
        """Give the request up, because its waiting task was cancelled."""
        self.task = None
        self.link.forget(self)
        return Abort.SUCCEEDED

    def progress(self) -> TransferProgress:
        """See `dfs.env.Transfer.progress`."""
        return self.link.measure(self)

    def extend(self, seconds: float) -> None:
        """See `dfs.env.Transfer.extend`."""
        self.motion = self.motion or CallProgress(self.asked_at, self.priority)
        self.motion.extend(trio.current_time() + seconds)

    def cancel(self) -> None:
        """See `dfs.env.Transfer.cancel`."""
        if self.timer is not None:
            self.on_reply = None
            self.link.cancel(self)

    def finish(self, answer: tuple[object, Buffer] | DfsError) -> None:
        """Deliver the reply or error to the waiting task or the callback."""
        self.timer = None
        self.data = self.meta = b""
        task = self.task
        if task is not None:
            self.task = None
            reschedule(task, Error(answer) if isinstance(answer, DfsError) else Value(answer))
        elif self.on_reply is not None:
            on_reply = self.on_reply
            self.on_reply = None
            try:
                on_reply(answer)
            except Exception:  # one bad callback must not break the connection of the others
                log.exception("the callback of %s failed", self.method)


INTERRUPTED = "interrupted"  # a detail of `Unreachable`; see `was_interrupted`
_REPLACED = "replaced"  # a detail of `Unreachable`: this side has given the connection up
# with at most this many requests in flight, each is sent at once instead of batched
MAX_UNBATCHED = 3


class LinkStatistics(TypedDict):
    """The state and counters of a link."""

    address: str
    traffic_class: TrafficClass
    bulk: bool
    connected: bool
    in_flight: int
    held: int
    queued_bytes: int
    failures: int
    breaker: str
    answers: int
    seconds: float


class Link:
    """An on-demand connection to one peer for one traffic class."""

    def __init__(
        self,
        address: str,
        *,
        traffic_class: TrafficClass,
        greet: Callable[[], Connection],
        timers: Timers,
        nursery: trio.Nursery,
        random: Random,
        counts: dict[str, int],
        breaker: CircuitBreaker,
        drops: DropDetector,
        round_trips: LongRoundTrips,
        slow: SlowRequests,
        on_forbidden: Callable[[str], None],
        trust: LocalTrust,
        credential: Credential | None,
        welcome: RevocationCheck = never_revoked,
        send_threads: Callable[[], ThreadPool] | None = None,
    ) -> None:
        """Start unconnected; `greet` creates the client side of a new connection.

        A local server must run as a user in `trust`. With a `credential`, a remote server needs a
        certificate from the same cluster that passes the revocation check `welcome`. A bulk link
        with TLS moves large frames on the pool that `send_threads` returns.
        """
        self.address = address
        self.traffic_class = traffic_class
        self.bulk = traffic_class in DATA_CLASSES
        self._first_check = first_check(traffic_class)
        self._slow = slow
        self._on_forbidden = on_forbidden
        self._drops = drops
        self._round_trips = round_trips
        self._host = address.rpartition(":")[0]
        self._greet = greet
        self._timers = timers
        self._nursery = nursery
        self._random = random
        self._counts = counts
        self._breaker = breaker
        self._trust = trust
        self._credential = credential
        self._welcome = welcome
        self._send_threads = send_threads
        self._server: PeerIdentity | None = None  # the server of the last TLS connection
        self._now = current_clock()
        self._credential_stamp: object = None  # the credential version that this connection used
        self._answers = 0
        self._seconds = 0.0  # from request to answer, summed up
        self._channel: Channel | None = None  # open and greeted
        self._meter = ConnectionMeter()  # These three belong to the channel.
        self._watch: DropWatch | None = None
        self._scope = trio.CancelScope()
        self._check_casts_at = 0.0
        self._running = False
        self._streams: dict[int, PendingRequest] = {}  # sent and not yet answered, by stream
        self._backlog: deque[PendingRequest] = deque()
        self._backlog_bytes = 0
        self._stream = 0  # the last stream number that was used
        self._failures = 0
        self._retry_at = 0.0  # when the back-off after a failed connect ends
        self._last_error: DfsError = Unreachable(f"{address} was not tried")

    def statistics(self) -> LinkStatistics:
        """State of the link, for status pages."""
        channel = self._channel
        return {
            "address": self.address,
            "traffic_class": self.traffic_class,
            "bulk": self.bulk,
            "connected": channel is not None,
            "in_flight": len(self._streams),
            "held": len(self._backlog),
            "queued_bytes": channel.connection.queue.size if channel else 0,
            "failures": self._failures,
            "breaker": self._breaker.state,
            "answers": self._answers,
            "seconds": self._seconds,
        }

    # -------------------------------------------------------------------------------- requests

    def submit(self, pending: PendingRequest) -> None:
        """Send or queue a request, or fail it from the timer task; raises `LocalProtocolError`."""
        pending.asked_at = now = self._now()
        pending.deadline = now + pending.timeout
        check_at = now + min(pending.timeout, self._first_check)
        channel = self._channel
        wants_reply = not pending.cast
        breaker = self._breaker
        if (
            breaker.state is not CLOSED
            and pending.priority != Priority.HIGH
            and (why := breaker.refuse(now))
        ):
            if wants_reply:
                refused = Unreachable(f"{self.address} was not contacted: {why}")
                pending.timer = self._timers.at(now, self._fail, pending, refused)
            return
        # A GOODBYE closes the connection some scheduler passes before the link's task has ended.
        if (
            channel is not None
            and channel.connection.state is _OPEN
            and not self._backlog
            and channel.connection.queue.size < QUEUE_LIMIT
        ):
            self._send(channel, pending, now, len(self._streams) + wants_reply <= MAX_UNBATCHED)
            if wants_reply:
                pending.timer = self._timers.at(check_at, self._check, pending)
            elif self._watch is not None and now > self._check_casts_at:
                self._check_casts_at = now + CHECK_INTERVAL
                if read_tcp_state(channel.sock).retransmissions:
                    self._watch.check()
            return
        if not self._running and now < self._retry_at:
            if wants_reply:
                pending.timer = self._timers.at(now, self._fail, pending, self._reason())
            return
        if self._backlog_bytes + pending.size > BACKLOG_LIMIT:
            if wants_reply:
                busy = Busy(
                    f"{self.address} is slow: {self._backlog_bytes} bytes are already queued for it"
                )
                pending.timer = self._timers.at(now, self._fail, pending, busy)
            return
        if wants_reply:
            pending.timer = self._timers.at(check_at, self._check, pending)
        self._backlog.append(pending)
        self._backlog_bytes += pending.size
        pending.queued_bytes = pending.size
        if not self._running:
            self._running = True
            self._nursery.start_soon(self._run)

    def _send(self, channel: Channel, pending: PendingRequest, now: float, at_once: bool) -> None:
        """With `at_once`, write to the socket now instead of leaving that to the sender task."""
        connection = channel.connection
        priority = pending.priority
        milliseconds = int((pending.deadline - now) * 1000)
        # In a frame, 0 means no deadline, so the smallest value is 1.
        if not 0 < milliseconds < _MAX_DEADLINE:
            milliseconds = _MAX_DEADLINE if milliseconds > 0 else 1
        kind, stream = (CAST, 0) if pending.cast else (REQUEST, self._stream + 1)
        if at_once and not pending.data and not connection.queue.size:
            frame = connection.head(
                kind, stream, pending.meta, 0, priority, pending.epoch, milliseconds
            )
            channel.send_now(priority, frame)
            pending.end = connection.queue.total
        else:
            connection.send(
                kind, stream, pending.meta, pending.data,
                priority=priority, epoch=pending.epoch, deadline=milliseconds, owner=pending,
            )  # fmt: skip
            if at_once:
                channel.flush()
            else:
                channel.wake()
        if stream:
            self._stream = pending.stream = stream
            self._streams[stream] = pending

    def _drain_backlog(self) -> None:
        channel = self._channel
        if channel is None or channel.connection.state is not _OPEN:
            return
        backlog = self._backlog
        queue = channel.connection.queue
        now = self._now()
        while backlog and queue.size < QUEUE_LIMIT:
            pending = backlog.popleft()
            self._backlog_bytes -= pending.queued_bytes
            pending.queued_bytes = 0
            if pending.timer is not None and pending.deadline <= now:
                self._timers.cancel(pending.timer)
                self._check(pending)
            if pending.deadline > now and (pending.cast or pending.timer is not None):
                try:
                    self._send(channel, pending, now, at_once=False)
                except LocalProtocolError as e:
                    self._fail(pending, e)
        channel.wake()

    def measure(self, pending: PendingRequest) -> TransferProgress:
        """Find out how far a request has come, and move its deadline accordingly."""
        now = self._now()
        motion = pending.motion or CallProgress(pending.asked_at, pending.priority)
        pending.motion = motion
        sent = received = 0
        timeout = pending.timeout
        if self._channel is not None and pending.timer is not None:
            meter = self._meter
            meter.sample(self._channel, now)
            size = HEADER_SIZE + len(pending.meta) + pending.size
            if pending.end:
                sent = max(0, size - max(0, pending.end - meter.acknowledged))
                received = meter.reply_bytes if meter.reply_stream == pending.stream else 0
            motion.update(meter, sending=sent < size, receiving=received > 0)
            self._note_round_trip(meter.round_trip, meter.acknowledged_at)
            if 0 < sent < size or received:  # Starting again would only add to an overload.
                timeout = self._drops.stretch(timeout)
        timeout += self._round_trips.allowance(self._host, now)
        pending.deadline = max(motion.moved_at + timeout, motion.extended_to)
        return TransferProgress(sent, received, silence=now - motion.moved_at)

    def _note_round_trip(self, seconds: float, at: float) -> None:
        if seconds >= NOTICEABLE and not is_local(self.address):
            self._round_trips.note(self._host, seconds, at)

    def _check(self, pending: PendingRequest) -> None:
        """Fail a request that has been silent for too long, or else look again later."""
        now = self._now()
        silent_since = now - self.measure(pending).silence
        if pending.deadline <= now:
            self._expire(pending, silent_since)
            return
        if self._watch is not None:
            self._watch.check()
        if pending.motion is not None and pending.motion.take_news():
            self._timers.soon(self._slow.report, pending.method)
        again = min(pending.deadline, now + CHECK_INTERVAL)
        pending.timer = self._timers.at(again, self._check, pending)

    def _expire(self, pending: PendingRequest, silent_since: float) -> None:
        state = (
            ""
            if pending.stream
            else (
                "; the request was not sent, because the connection is not established yet or its"
                " queue is full"
            )
        )
        self.forget(pending)
        if pending.timeout >= MIN_COUNTED_TIMEOUT:
            self._breaker.failed(self._now())
        has_arrived = 0 < pending.end <= self._meter.acknowledged
        if pending.stream and not has_arrived and self._channel is not None:
            self._abort_if_stuck(silent_since, self._channel)
        pending.finish(
            DeadlineExceeded(
                f"{pending.method} to {self.address}: no answer within {pending.timeout:g} s{state}"
            )
        )

    def _abort_if_stuck(self, since: float, channel: Channel) -> None:
        """Abort the connection if the peer's host has acknowledged nothing after the time `since`.

        Otherwise the kernel would deliver the request when the network heals, long after it was
        reported as failed. A late put without a context would then overwrite newer values.
        """
        if channel is not self._channel:
            return
        now = self._now()
        silent_seconds = unacknowledged(channel.sock)
        if silent_seconds + _JIFFIES < now - since:
            return
        if silent_seconds < ACK_TIMEOUT:
            again = now + ACK_TIMEOUT - silent_seconds + _JIFFIES
            self._timers.at(again, self._abort_if_stuck, since, channel)
            return
        log.info("%s acknowledged nothing for %.1f s", self.address, silent_seconds)
        channel.abort()

    def recall_undelivered(self) -> None:
        """Discard the bytes that wait in the kernel now, if the peer stops acknowledging them.

        The other requests of the connection then fail as interrupted.
        """
        channel = self._channel
        if channel is None:
            return
        end = read_tcp_state(channel.sock).bytes_acknowledged + unacknowledged_bytes(channel.sock)
        self._reset_if_stalled(channel, end, -1)

    def _reset_if_stalled(self, channel: Channel, end: int, acknowledged_before: int) -> None:
        if channel is not self._channel:
            return
        state = read_tcp_state(channel.sock)
        if state.bytes_acknowledged == acknowledged_before:
            self._replace()
        elif state.bytes_acknowledged < end:
            due = self._now() + _DELAYED_ACK + 3 * state.round_trip_us / 1e6
            self._timers.at(due, self._reset_if_stalled, channel, end, state.bytes_acknowledged)

    def _fail(self, pending: PendingRequest, error: DfsError) -> None:
        if pending.timer is not None:
            self.forget(pending)
            pending.finish(error)

    def forget(self, pending: PendingRequest) -> None:
        """Abandon a request; a late reply is dropped."""
        if pending.timer is not None:
            self._timers.cancel(pending.timer)
            pending.timer = None
        if pending.stream:
            if self._streams.pop(pending.stream, None) and self._channel is not None:
                self._withdraw(self._channel, pending)
            return
        backlog = self._backlog
        self._backlog_bytes -= pending.queued_bytes
        pending.queued_bytes = 0
        pending.data = b""
        # Abandoned requests are removed only at the front. `_drain_backlog` skips the others.
        while backlog and backlog[0].timer is None and not backlog[0].cast:
            backlog.popleft()

    def _withdraw(self, channel: Channel, pending: PendingRequest) -> None:
        """Save the bytes of an abandoned request, or else those of its reply."""
        connection = channel.connection
        pending.data = b""
        if self._watch is not None:  # A caller that hedges may never wait for a check.
            self._watch.check()
        if not pending.end and connection.queue.withdraw(pending.stream):
            self._timers.soon(self._progress)
        elif self.bulk and connection.state is _OPEN:
            connection.send(CAST, 0, encode_value((CANCEL, (pending.stream,))))
            channel.wake()

    def cancel(self, pending: PendingRequest) -> None:
        """Abandon a request, and stop even a frame that has begun if no other request suffers."""
        self.forget(pending)
        if self.traffic_class == "bulk" and pending.end and self._channel is not None:
            self._timers.at(self._now() + CANCEL_GRACE, self._reset_if_unwanted, self._channel)

    def _reset_if_unwanted(self, channel: Channel) -> None:
        if channel is not self._channel or self._streams:
            return
        self._meter.sample(channel, self._now())
        unsent = channel.connection.queue.total - self._meter.acknowledged
        if unsent > BULK_SIZE or channel.is_inside_frame:
            self._replace()

    def _replace(self) -> None:
        """End the connection. The backlog and new requests wait for the next one."""
        self._channel = None
        self._scope.cancel()

    async def _replace_when_dropped(self, watch: DropWatch) -> None:
        await watch.wait_until_dropped()
        log.info("the network has dropped a connection to %s without notice", self.address)
        self._replace()

    def _reason(self) -> DfsError:
        """A fresh copy of the last failure: an exception is raised in one place only."""
        return type(self._last_error)(str(self._last_error), *self._last_error.details)

    # ------------------------------------------------------------------------------ connection

    @asynccontextmanager
    async def lend_channel(self) -> AsyncIterator[Channel]:
        """Connect for a caller that moves the bytes itself, and submits no request.

        Raises `DfsError`, `OSError`, `EOFError` or `trio.TooSlowError`.
        """
        try:
            with trio.fail_after(CONNECT_TIMEOUT):
                sock = await connect(self.address, bulk=self.bulk)
                self._channel = await self._open_channel(sock)
                await self._handshake(self._channel)
            yield self._channel
        finally:
            if self._channel is not None:
                self._channel.close()
                self._channel = None

    async def _run(self) -> None:
        """Connect, move bytes until the connection ends, then fail what still waits."""
        why: DfsError = Unreachable(f"{self.address}: this node is shutting down")
        try:
            why = await self._connect_and_read()
        finally:
            self._running = False
            self._channel = None
            self._last_error = why
            self._fail_all(keep_backlog=_REPLACED in why.details or RECONNECT in why.details)
        if (RECONNECT in why.details or self._backlog) and not self._running:
            self._running = True
            self._nursery.start_soon(self._run)

    async def _connect_and_read(self) -> DfsError:
        channel: Channel | None = None
        opened = timed_out = False
        why: DfsError = Unreachable(f"the connection to {self.address} ended")
        try:
            queueing = self._round_trips.largest_allowance(self._now())
            with trio.fail_after(CONNECT_TIMEOUT + queueing) as limit:
                sock = await connect(self.address, bulk=self.bulk)
                self._note_round_trip(read_tcp_state(sock).round_trip_us / 1e6, self._now())
                queueing = self._round_trips.allowance(self._host, self._now())
                # The host is there, so the greeting may take as long as the link needs.
                limit.deadline += self._drops.stretch(_GREETING_ROUND_TRIPS * queueing)
                channel = await self._open_channel(sock)
                await self._handshake(channel)
            opened = True
            self._failures = 0
            self._counts["connects"] += 1
            self._channel = channel
            self._meter = ConnectionMeter()
            async with trio.open_nursery() as nursery:
                self._scope = nursery.cancel_scope
                if not is_local(self.address):
                    self._slow.are_possible = True
                    self._watch = DropWatch(self._drops, channel.sock, self.address)
                    nursery.start_soon(self._replace_when_dropped, self._watch)
                nursery.start_soon(channel.send_loop)
                self._drain_backlog()
                while self._channel is channel:  # until `_replace`
                    if channel.trickles:
                        await channel.deliver(self._handle)
                    else:
                        self._handle(await channel.receive())
            return Unreachable(
                f"the network has dropped the connection to {self.address}; check its firewalls",
                _REPLACED,
            )
        except* trio.TooSlowError:
            timed_out = True
            why = Unreachable(
                f"cannot reach {self.address}: no answer within {CONNECT_TIMEOUT:g} s; check the "
                "host, the network and its firewalls, and whether the node hangs"
            )
        except* EOFError:
            why = Unreachable(f"{self.address} closed the connection; did the node stop?")
        except* OSError as group:
            why = Unreachable(
                f"the connection to {self.address} broke: {explain(first_error(group))}"
            )
        except* DfsError as group:
            why = self._connection_error(first_error(group))
        finally:
            self._channel = self._watch = None
            if channel is not None:
                channel.close()
        if not opened:
            pause = backoff(self._failures, *_BACKOFF) * self._random.uniform(0.5, 1.0)
            self._failures += 1
            self._retry_at = self._now() + pause
            self._counts["failures"] += 1
        if opened or timed_out:  # a refused connection costs no time; the back-off is enough
            self._breaker.failed(self._now())
        log.debug("%s: %s", self.address, why)
        return why

    def _connection_error(self, error: DfsError) -> DfsError:
        if isinstance(error, WrongCluster | WrongVersion | Unreachable | InvalidArgument):
            return error
        if isinstance(error, Forbidden):
            return Forbidden(f"{self.address}: {error}", *error.details)
        if isinstance(error, ProtocolError):
            log.warning("closed the connection to %s: %s", self.address, error)
            return Unreachable(f"closed the connection to {self.address}: {error}")
        return Unreachable(f"{self.address} ended the connection: {error}")

    async def _open_channel(self, sock: socket.socket) -> Channel:
        """Wrap a new socket in a channel, with TLS if the peer is remote."""
        credential = self._credential
        if credential is None or (is_local(self.address) and not credential.everywhere):
            return Channel(sock, self._greet(), self._progress)
        credential.refresh()
        self._credential_stamp = credential.stamp
        common = sock, self._greet(), credential.client, self._progress
        if self.bulk and self._send_threads is not None:
            channel: TlsChannel = BulkTlsChannel(*common, threads=self._send_threads())
        else:
            channel = TlsChannel(*common, server=False)
        try:
            await channel.handshake()
            self._server = credential.check_server(channel.tls)
        except BaseException as e:
            channel.close()
            # A lenient credential also permits connections without TLS.
            if credential.lenient and isinstance(e, DoesNotEncrypt | EOFError | OSError):
                sock = await connect(self.address, bulk=self.bulk)
                return Channel(sock, self._greet(), self._progress)
            raise
        return channel

    async def _handshake(self, channel: Channel) -> None:
        channel.flush()  # HELLO always fits into an empty socket buffer
        while channel.connection.state is ConnectionState.GREETING:
            await channel.receive()
        # The user is checked only after the greeting, because an unaccepted socket appears to
        # belong to root. Host names are not checked, because the network defines them, as in
        # containers.
        if isinstance(channel, TlsChannel):
            if why := self._revoked():  # `Unreachable`, so that callers go to other replicas
                raise Unreachable(f"the certificate of {self.address} is revoked: {why}")
            return
        if is_local(self.address) and (untrusted := await self._trust.find_untrusted(channel.sock)):
            raise Forbidden(
                f"the port is served by {untrusted}, which is neither root nor your user, so no"
                " request was sent; another program may have taken the port. If the daemon is"
                f" meant to run as that user, add the user to {VARIABLE}"
            )

    def _revoked(self) -> str:
        return "" if self._server is None else self._welcome(self._server)

    def review(self) -> None:
        """End the connection if the server's certificate has been revoked since it was made."""
        if isinstance(self._channel, TlsChannel) and self._revoked():
            self._channel.abort()

    def _progress(self) -> None:
        if self._backlog:
            self._drain_backlog()

    def _handle(self, events: list[Event]) -> bool:
        """Deliver replies; always returns True, because a client can accept any number."""
        streams = self._streams
        newest_answered = self._meter.newest_answered
        breaker = self._breaker
        now = self._now()
        for kind, stream, _, _, _, value, data in events:
            pending = streams.pop(stream, None)
            if pending is None or pending.timer is None:
                self._counts["late"] += 1
                continue
            self._timers.cancel(pending.timer, now)
            breaker.answers += 1
            self._answers += 1
            self._seconds += now - pending.asked_at
            newest_answered[pending.priority] = max(
                newest_answered[pending.priority], pending.asked_at
            )
            if breaker.state is not CLOSED:
                breaker.answered(now, urgent=pending.priority == Priority.HIGH)
            if kind == REPLY:
                pending.finish((value, data))
            elif kind == ERROR:
                if isinstance(value, Forbidden):
                    self._on_forbidden(self.address)
                pending.finish(value)
            else:
                raise RemoteProtocolError(f"unexpected frame of kind {kind}")
        return True

    def reconnect_if_renewed(self) -> None:
        """End the connection if the credential has changed, so that the next one presents it."""
        credential = self._credential
        channel = self._channel
        if credential is not None and isinstance(channel, TlsChannel):
            credential.refresh()
            if credential.stamp != self._credential_stamp:
                channel.abort()

    def _fail_all(self, *, keep_backlog: bool) -> None:
        streams = self._streams
        self._streams = {}
        backlog: deque[PendingRequest] = deque()
        if not keep_backlog:
            backlog, self._backlog = self._backlog, backlog
            self._backlog_bytes = 0
        for pending in backlog:  # first, because a callback may cancel another request
            pending.queued_bytes = 0
        for pending in streams.values():
            text = f"{pending.method}: {self._last_error} (the outcome of the request is unknown)"
            self._fail(pending, Unreachable(text, INTERRUPTED))
        for pending in backlog:
            self._fail(pending, self._reason())


def was_interrupted(error: DfsError) -> bool:
    """Whether a request's connection ended under it, so that a new connection may succeed."""
    return isinstance(error, Unreachable) and INTERRUPTED in error.details


def first_error[ErrorT: BaseException](group: BaseExceptionGroup[ErrorT]) -> ErrorT:
    """A leaf of an exception group."""
    error = group.exceptions[0]
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
