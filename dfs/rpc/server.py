"""The server side of RPC: accepts connections, authorizes their requests and runs the handlers.

A plain handler runs inline, and all replies to one batch of requests are sent with one system call.
A coroutine handler runs in a task of the server, so it finishes even if the caller disconnects. An
error on one connection is logged and closes only that connection.

The constants below bound the memory that a peer can use. A large request that finds no memory
within `ADMIT_WAIT` is discarded and refused with `Busy`. The server stops reading from a peer that
does not read its replies, and disconnects a peer that stalls for `STALL_TIMEOUT`.

The caller's identity decides which methods it may send (`dfs.wire.method`). The kernel
identifies a local caller, and a certificate identifies a remote one. A server without a credential
does not authenticate remote callers.

A handler can also return a `Deferred`, which a callback completes later. The *greeting* is the
exchange of HELLO frames that opens a connection. A *stream* is the number that matches a reply to
its request. A *charge* is the memory that a large request has reserved until its handler ends.
"""

import errno
import logging
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING

import trio

from dfs.auth.credentials import (
    FILE,
    NODE,
    OPERATOR,
    OPERATORS,
    USER,
    Credential,
    PeerIdentity,
    RevocationCheck,
)
from dfs.auth.grants import FOR_OPERATORS
from dfs.auth.local_trust import LocalTrust, find_user, is_loopback
from dfs.base.clock import Clock
from dfs.base.histogram import LatencyHistogram
from dfs.env import Deferred, Handler, LaneResponder, Reply, RequestContext
from dfs.errors import (
    SENDER_REMOVED,
    Busy,
    DeadlineExceeded,
    DfsError,
    Forbidden,
    LocalProtocolError,
    UnknownMethod,
    Unreachable,
    to_wire,
)
from dfs.rpc.budget import ConnectionShare, RequestBudget
from dfs.rpc.bulk_tls import BulkTlsChannel
from dfs.rpc.client import MAX_UNBATCHED, first_error
from dfs.rpc.flow.tcp_state import unread_bytes
from dfs.rpc.grant_cache import GrantCache
from dfs.rpc.handler_tasks import HandlerTasks
from dfs.rpc.lanes.server import LaneThreads
from dfs.rpc.message_batch import MessageBatch
from dfs.rpc.tls import HANDSHAKE
from dfs.rpc.traffic import ClientTraffic, TrafficTable
from dfs.rpc.transport import Channel, accept, explain, peek
from dfs.system.scheduling.threads import ThreadPool
from dfs.wire.arguments import CallerRole
from dfs.wire.connection import CANCEL, RECONNECT, Connection, ConnectionState, Event, encode_value
from dfs.wire.frame import ERROR, REPLY, REQUEST
from dfs.wire.message_format import WireTuple

if TYPE_CHECKING:
    from dfs.auth.audit import AuditLog, AuditOutcome
    from dfs.auth.grants import Grants

log = logging.getLogger(__name__)

CONNECTION_LIMIT = 64 << 20  # bytes of large requests of one connection
ADMIT_WAIT = 2.0  # seconds a large request waits for room
HANDSHAKE_TIMEOUT = 10.0
GREETING_LIMIT = 1024  # connections before their greeting; a new one evicts the oldest
STALL_TIMEOUT = 60.0  # seconds without progress while a peer holds memory
REPLY_LIMIT = 64 << 20  # bytes of answers queued before no more requests are read
_HOW_TO_GET_CREDENTIAL = (
    f": use a user's cluster file (`dfs user add` writes one), copy {FILE} from the directory of"
    " the cluster file on a machine where it works, or join as a node with an invitation (`dfs"
    " cluster invite`)"
)
MAX_RELEASE = 32  # characters of a peer's release that are kept
TASK_LIMIT = 4096  # coroutine handlers running for one connection
MAX_UNWANTED = 256  # cancelled requests that a connection remembers
_ENDED = (errno.ECONNRESET, errno.EPIPE)


class RpcServer:
    """Serves a set of handlers on one listening socket."""

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        *,
        greet: Callable[[], Connection],
        budget: RequestBudget,
        clock: Clock,
        counts: dict[str, int],
        methods: dict[str, list[float]],
        turn: MessageBatch,
        trust: LocalTrust,
        credential: Credential | None,
        welcome: RevocationCheck,
        users: GrantCache | None,
        audit: "AuditLog | None" = None,
        threads: ThreadPool | None = None,
    ) -> None:
        """`greet` creates the server side of a new connection; see also `RpcEndpoint`.

        Without `users`, all users are refused. `methods` collects statistics: method -> [requests,
        requests served by a task, their seconds]. `threads` encrypt and decrypt large frames.
        """
        # Clients import this module too, and need not load the declarations of all methods.
        from dfs.wire import catalogue

        self.checks = catalogue.CHECKS
        self.senders = catalogue.SENDERS
        # The first field of their requests is the volume.
        self.volume_methods = {
            name for name in self.senders if name.startswith(("vol.", "intent."))
        }
        self.handlers = handlers
        self.greet = greet
        self.budget = budget
        self.clock = clock
        self.counts = counts
        self.methods = methods
        self.latencies = {
            name: LatencyHistogram()
            for name, method in catalogue.DECLARATIONS.items()
            if method.timed and name in handlers
        }
        self.turn = turn  # runs callbacks after each batch of requests
        self.trust = trust
        self.credential = credential
        self.welcome = welcome  # returns why a certificate is revoked, or ""
        self.users = users
        self.audit = audit
        self.threads = threads or ThreadPool(0, name="tls")
        self.traffic = TrafficTable()
        self.lanes = LaneThreads()
        self._certified: dict[_ServerConnection, PeerIdentity] = {}
        self.plain: set[_ServerConnection] = (
            set()
        )  # without TLS from other machines, while that is still allowed
        self._greeting: dict[object, trio.CancelScope] = {}  # oldest first

    @contextmanager
    def greeting(self) -> Iterator[None]:
        """Limit a connection's handshake; raises `trio.TooSlowError` on timeout or eviction."""
        if len(self._greeting) >= GREETING_LIMIT:
            self._greeting.pop(next(iter(self._greeting))).cancel()
        me = object()
        try:
            with trio.fail_after(HANDSHAKE_TIMEOUT) as scope:
                self._greeting[me] = scope
                yield
        finally:
            self._greeting.pop(me, None)

    @contextmanager
    def serving(self, session: _ServerConnection, peer: PeerIdentity) -> Iterator[None]:
        """Register a connection with a certificate for the duration of a block."""
        self._certified[session] = peer
        try:
            yield
        finally:
            del self._certified[session]

    def connected(self) -> set[str]:
        """The users that are connected, as NAME/ID."""
        return {peer.name for peer in self._certified.values() if peer.kind == USER}

    def outdated(self, new: PeerIdentity) -> list[_ServerConnection]:
        """The connections with a valid credential that `new` replaces."""
        return [
            session
            for session, peer in self._certified.items()
            if peer.is_replaced_by(new) and not session.is_revoked
        ]

    def disconnect_outdated(self, new: PeerIdentity) -> set[str]:
        """Disconnect the clients with a valid credential that `new` replaces, and name them."""
        sessions = self.outdated(new)
        for session in sessions:
            session.request_reconnect()
        return {*map(str, sessions)}

    def review(self) -> None:
        """Authorize all connected peers again, after a change of the map or of grants."""
        for session, peer in list(self._certified.items()):
            session.authorize(peer)
            if peer.kind == OPERATOR:
                session.close_if_revoked()

    async def run(self, listener: socket.socket) -> None:
        """Accept and serve until cancelled."""
        async with trio.open_nursery() as nursery:
            workers = HandlerTasks(nursery)
            while True:
                try:
                    sock, source = await accept(listener)
                except OSError as e:
                    if e.errno not in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                        raise
                    log.error("cannot accept a connection: %s", explain(e))  # noqa: TRY400 - no traceback: the system lacks something
                    await trio.sleep(0.2)
                    continue
                nursery.start_soon(_ServerConnection(self, workers, sock, source).run)


class _ServerConnection:
    """One accepted connection."""

    __slots__ = (
        "_audited",
        "_channel", "_charge", "_closed", "_drained", "_grants", "_identity", "_is_node",
        "_lane", "_peer", "_permitted", "_release", "_revoked", "_senders", "_server", "_share",
        "_tasks", "_traffic", "_unwanted", "_workers",
    )  # fmt: skip

    def __init__(
        self, server: RpcServer, workers: HandlerTasks, sock: socket.socket, source: str
    ) -> None:
        self._server = server
        self._workers = workers
        self._peer = source
        self._channel = Channel(sock, server.greet(), self._progress, STALL_TIMEOUT)
        self._senders = CallerRole.ANYBODY  # the roles in which the peer may send
        self._permitted: set[str] = set()  # the methods that these roles have allowed so far
        self._grants: Grants | None = None  # further restricts a user
        self._identity = ""  # the authenticated identity, if any
        self._release = ""  # from the greeting
        self._is_node = False  # whether the peer has the certificate of a node
        self._revoked = ""  # why the peer's access was revoked
        self._share = ConnectionShare(CONNECTION_LIMIT)
        self._charge = 0  # bytes taken from the budget for the frame that is being received
        self._tasks = 0  # unfinished coroutine handlers and `Deferred` replies
        self._traffic = ClientTraffic()  # replaced once the peer has given its name
        self._unwanted: dict[int, None] = {}  # cancelled streams, oldest first
        self._audited: dict[int, AuditOutcome] = {}  # of unanswered changes, by stream
        self._closed = False  # No further frame may be sent.
        self._lane: LaneResponder | None = None  # takes over after the current batch of requests
        self._drained: trio.Event | None = None  # what the reader awaits above `REPLY_LIMIT`

    def __str__(self) -> str:
        return self._peer

    async def run(self) -> None:
        """Serve the connection until it ends; raises nothing of its own."""
        server = self._server
        server.counts["accepted"] += 1
        try:
            with ExitStack() as stack:
                with server.greeting():
                    certified = await self._identify()
                    if certified is not None:
                        stack.enter_context(server.serving(self, certified))
                    channel = self._channel
                    events: list[Event] = []
                    while channel.connection.state is ConnectionState.GREETING:
                        events = await channel.receive()
                peer = channel.connection.peer
                name = peer.name if peer else "?"
                self._release = peer.release[:MAX_RELEASE] if peer else ""
                counting = server.traffic.connected(name, self._peer, self._release)
                self._traffic = stack.enter_context(counting)
                self._peer = f"{name}@{self._peer}"
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(channel.send_loop)
                    lane = await self._serve_requests(events[1:])  # what came right behind HELLO
                    nursery.cancel_scope.cancel()
                self._closed = True
                await server.lanes.serve(channel, lane, self._counter_for(lane.stands_for))
        except* EOFError:
            log.debug("%s closed its connection", self._peer)
        except* trio.TooSlowError:
            log.warning("closed the connection of %s: no handshake was received", self._peer)
        except* OSError as group:
            error = first_error(group)
            # Clients close with a reset (`transport.connect`), so a reset is normal.
            level = logging.DEBUG if error.errno in _ENDED else logging.INFO
            log.log(level, "lost the connection of %s: %s", self._peer, explain(error))
        except* DfsError as group:
            log.warning("closed the connection of %s: %s", self._peer, first_error(group))
        except* Exception as group:
            log.exception("closed the connection of %s", self._peer, exc_info=group)
        finally:
            self._closed = True
            server.plain.discard(self)
            server.counts["closed"] += 1
            self._uncharge(self._charge)
            self._channel.flush()  # the GOODBYE, if there is one
            self._channel.close()

    async def _identify(self) -> PeerIdentity | None:
        """Authenticate the peer, and return its identity if it uses TLS.

        A peer that is not admitted gets `connection.refusal` in reply to its greeting.
        """
        server = self._server
        sock = self._channel.sock
        connection = self._channel.connection
        credential = server.credential
        if credential is not None and await peek(sock) == HANDSHAKE:
            channel = BulkTlsChannel(
                sock,
                connection,
                credential.server,
                self._progress,
                STALL_TIMEOUT,
                threads=server.threads,
                server=True,
            )
            self._channel = channel
            await channel.handshake()
            peer = PeerIdentity.of(channel.tls.getpeercert())
            self._identity = str(peer)
            if peer.kind == USER and server.users is not None:
                try:
                    await server.users.find(peer.name.rpartition("/")[0])
                except Unreachable as e:
                    connection.refusal = e
                    return None
            self.authorize(peer)
            return peer
        if server.audit is not None:
            self._identity = _local_identity(sock)
        if untrusted := await server.trust.find_untrusted(sock):
            connection.refusal = _refusal(untrusted)
        elif credential is not None and credential.lenient and not is_loopback(sock):
            server.plain.add(self)
        elif credential is not None and not is_loopback(sock):
            connection.refusal = Forbidden(
                f"connections from other machines need a credential{_HOW_TO_GET_CREDENTIAL}"
            )
        return None

    def _roles_permit(self, method: str) -> bool:
        """Check a method against the peer's roles; flags are slow, so a success is remembered."""
        if (
            self._senders is not CallerRole.ANYBODY
            and not self._server.senders[method] & self._senders
        ):
            return False
        self._permitted.add(method)
        return True

    def _permit(self, grants: "Grants", method: str, args: WireTuple) -> None:
        if why := grants.refuses(method, args):
            raise self._forbidden(method, why)

    def _forbidden(self, method: str, why: str = "") -> Forbidden:
        log.warning("refused %s to %s", method, self._peer)
        if (audit := self._server.audit) is not None:
            audit.refused(self._identity, self._peer, method)
        if self._revoked and self._is_node:
            return Forbidden(self._revoked, SENDER_REMOVED)
        if self._revoked:
            return Forbidden(self._revoked)
        if CallerRole.STRANGER in self._senders:
            return Forbidden(
                f"connections from other machines need a credential{_HOW_TO_GET_CREDENTIAL}"
            )
        if self._grants is not None:
            user = self._identity.rpartition("/")[0]  # omit the credential ID
            return Forbidden(f"{method} is not permitted for {user}: {why or FOR_OPERATORS}")
        return Forbidden(
            f"{method} is not permitted for {self._peer}: {why or 'it requires other permissions'}"
        )

    def authorize(self, peer: PeerIdentity) -> None:
        """Set the peer's permissions from its certificate; a revoked peer keeps almost none."""
        users = self._server.users
        senders = peer.senders
        self._is_node = peer.kind == NODE
        self._revoked = self._server.welcome(peer)
        self._grants = None
        if peer.kind == USER:
            try:
                if users is None:
                    raise Forbidden("this server does not support users")  # noqa: TRY301 - as another would
                grants = users.granted(peer.name)
                self._grants = None if grants.admin else grants
                senders = OPERATORS if grants.admin else senders
            except Forbidden as e:
                self._revoked = str(e)
        self._senders = CallerRole.FORMER if self._revoked else senders
        self._permitted.clear()
        if self._lane is not None and not self._roles_permit(self._lane.stands_for):
            self._channel.abort()

    @property
    def is_revoked(self) -> bool:
        """Whether the peer has lost its access."""
        return bool(self._revoked)

    def close_if_revoked(self) -> None:
        """Disconnect a revoked peer, so that it can reconnect with a new credential."""
        if self._revoked:
            self._channel.abort()

    def request_reconnect(self) -> None:
        """End the connection. The client returns with the credential that its file has now."""
        self._closed = True
        reason = Unreachable("a daemon has asked this client for its newest credential", RECONNECT)
        self._channel.connection.goodbye(reason)
        self._channel.flush()
        self._channel.abort()

    def _counter_for(self, method: str) -> Callable[[int, float], None]:
        """Return the function with which a lane's thread counts a reply like that of a method."""
        counts = self._server.counts
        served = self._server.methods.setdefault(method, [0, 0, 0.0])
        latency = self._server.latencies.get(method, LatencyHistogram())
        traffic = self._traffic

        def count(size: int, seconds: float) -> None:
            counts["requests"] += 1
            served[0] += 1
            traffic.requests += 1
            traffic.sent += size
            latency.observe(seconds)

        return count

    async def _serve_requests(self, events: list[Event]) -> LaneResponder:
        """Serve frames. This returns only if the connection becomes a lane."""
        channel = self._channel
        connection = channel.connection
        self._handle(events)
        channel.flush()
        while self._lane is None:
            if connection.waiting:  # A large request has begun, and needs this many bytes.
                await self._admit(connection)
            while connection.queue.size > REPLY_LIMIT:
                self._drained = trio.Event()
                await self._drained.wait()
            if self._charge:
                self._handle_batch(await self._receive_more())
            elif channel.trickles:
                await channel.deliver(self._handle_batch)
            else:
                self._handle_batch(await channel.receive())
        return self._lane

    def _handle_batch(self, events: list[Event]) -> bool:
        """Handle a batch of messages; return whether the next one may follow at once."""
        channel = self._channel
        turn = self._server.turn
        queue = channel.connection.queue
        if events:
            turn.begin()
            try:
                self._handle(events)
                if queue.size:
                    channel.flush()
            finally:
                turn.end()
        return queue.size <= REPLY_LIMIT and self._lane is None

    async def _receive_more(self) -> list[Event]:
        """Receive more of a large request. The kernel collects a large piece before it tells."""
        channel = self._channel
        unread = 0
        while True:
            with trio.move_on_after(STALL_TIMEOUT):
                return await channel.receive()
            before, unread = unread, unread_bytes(channel.sock)
            if unread == before:
                raise DeadlineExceeded(
                    f"a request of {self._charge} bytes made no progress for {STALL_TIMEOUT:g} s"
                )

    def _progress(self) -> None:
        drained = self._drained
        if drained is not None and self._channel.connection.queue.size <= REPLY_LIMIT // 2:
            self._drained = None
            drained.set()

    async def _admit(self, connection: Connection) -> None:
        """Reserve memory for a large request, or discard the request."""
        budget = self._server.budget
        size = connection.waiting
        if not budget.acquire_nowait(self._share, size):
            timeout = ADMIT_WAIT
            if connection.waiting_deadline:
                timeout = min(timeout, connection.waiting_deadline / 1000)
            with trio.move_on_after(timeout) as scope:
                await budget.acquire(self._share, size)
            if scope.cancelled_caught:
                connection.discard()
                return
        self._charge = size

    def _uncharge(self, charge: int) -> None:
        if charge:
            self._server.budget.release(self._share, charge)

    # --------------------------------------------------------------------------------- requests

    def _handle(self, events: list[Event]) -> None:
        server = self._server
        handlers = server.handlers
        counts = server.counts
        methods = server.methods
        audit = server.audit
        now = server.clock.monotonic()
        traffic = self._traffic
        charge, self._charge = self._charge, 0  # a large frame is the only one in its batch
        for kind, stream, priority, epoch, milliseconds, value, data in events:
            counts["requests"] += 1
            wants_reply = kind == REQUEST
            if value is None:  # `_admit` has discarded the request.
                counts["refused"] += 1
                busy = Busy("the server has no memory for more large requests now; try again")
                self._refuse(wants_reply, stream, priority, "a large request", busy)
                continue
            method, args = value
            handler = handlers.get(method)
            if handler is None:
                if method == CANCEL and not wants_reply:
                    self._cancel(args)
                    continue
                error: DfsError = UnknownMethod(
                    f"the server does not know the method {method!r}; it may have another version"
                    " or role"
                )
                self._refuse(wants_reply, stream, priority, method, error)
                continue
            served = methods.get(method)
            if served is None:  # handlers may be added while serving
                served = methods[method] = [0, 0, 0.0]
            served[0] += 1
            grants = self._grants  # The previous handler may have changed roles and grants.
            deadline = now + milliseconds / 1000 if milliseconds else float("inf")
            context = RequestContext(
                self._peer, epoch, deadline, priority, grants, self._identity, self._release
            )
            if method not in self._permitted and not self._roles_permit(method):
                self._refuse(wants_reply, stream, priority, method, self._forbidden(method))
                continue
            check = server.checks.get(method)
            try:
                if check is not None:
                    check(args)
                if grants is not None:
                    self._permit(grants, method, args)
                if audit is not None and method in audit.methods:
                    noted = audit.note(self._identity, self._peer, method, args)
                    if noted is not None and wants_reply:
                        self._audited[stream] = noted
                traffic.requests += 1
                traffic.received += len(data)
                if method in server.volume_methods and args:
                    traffic.note_volume(args[0])
                outcome = handler(context, args, data)
                if context.lane is not None:
                    server.lanes.require_room()
                    self._lane = context.lane
            except Exception as e:  # `_refuse` logs an unexpected error
                self._refuse(wants_reply, stream, priority, method, e)
                continue
            if isinstance(outcome, tuple):
                if wants_reply:
                    self._reply(stream, priority, method, outcome, len(events) == 1)
            elif self._tasks >= TASK_LIMIT:
                if not isinstance(outcome, Deferred):
                    outcome.close()  # type: ignore[attr-defined]  # what is neither is a coroutine
                busy = Busy(f"{self._tasks} requests of this connection are in flight; try again")
                self._refuse(wants_reply, stream, priority, method, busy)
            else:
                self._tasks += 1
                taken = charge  # `_answered` or `_finish` releases it.
                charge = 0
                request = wants_reply, stream, priority, method, taken, now
                if isinstance(outcome, Deferred):
                    outcome.bind(partial(self._answered, *request))
                else:
                    self._workers.start_soon(partial(self._finish, outcome, *request))
        if charge:
            self._uncharge(charge)

    def _cancel(self, args: WireTuple) -> None:
        """Drop a reply that has not begun. Its handler runs on, as after a disconnection."""
        stream = args[0] if args else None
        if type(stream) is not int or self._closed:
            return
        if self._channel.connection.queue.withdraw(stream):
            return
        # The handler still runs, or the reply has left. A client never reuses the number.
        self._unwanted[stream] = None
        if len(self._unwanted) > MAX_UNWANTED:
            del self._unwanted[next(iter(self._unwanted))]

    def _answered(
        self,
        wants_reply: bool,
        stream: int,
        priority: int,
        method: str,
        charge: int,
        received: float,
        answer: Reply | Exception,
    ) -> None:
        """Send the answer of a `Deferred`; under load, answers are batched by the sender task."""
        if isinstance(answer, Exception):
            self._refuse(wants_reply, stream, priority, method, answer)
        elif wants_reply:
            self._reply(stream, priority, method, answer, self._tasks == 1)
        self._tasks -= 1
        self._uncharge(charge)
        if (latency := self._server.latencies.get(method)) is not None:
            latency.observe(self._server.clock.monotonic() - received)
        if self._tasks < MAX_UNBATCHED:
            self._channel.flush()
        else:
            self._channel.wake()

    async def _finish(
        self,
        outcome: Awaitable[Reply],
        wants_reply: bool,
        stream: int,
        priority: int,
        method: str,
        charge: int,
        received: float,
    ) -> None:
        """Run a coroutine handler to its end, and send its reply or error."""
        now = self._server.clock.monotonic
        began = now()
        try:
            reply = await outcome
        except Exception as e:  # `_refuse` logs an unexpected error
            self._refuse(wants_reply, stream, priority, method, e)
        else:
            if wants_reply:
                self._reply(stream, priority, method, reply, self._tasks <= MAX_UNBATCHED + 1)
        finally:
            self._tasks -= 1
            self._uncharge(charge)
            counts = self._server.methods[method]
            counts[1] += 1
            ended = now()
            counts[2] += ended - began
            if (latency := self._server.latencies.get(method)) is not None:
                latency.observe(ended - received)
        if self._tasks <= MAX_UNBATCHED:
            self._channel.flush()
        else:
            self._channel.wake()

    def _reply(self, stream: int, priority: int, method: str, reply: Reply, at_once: bool) -> None:
        """Queue a reply, or with `at_once` send it without waiting for others."""
        if self._audited and stream in self._audited:
            self._audited.pop(stream)(reply[0])
        if self._closed or stream in self._unwanted:
            return
        try:
            result, data = reply
            channel = self._channel
            meta = encode_value(result)
            if at_once and not data:
                frame = channel.connection.head(REPLY, stream, meta, 0, priority, 0, 0)
                channel.send_now(priority, frame)
            else:
                queued = channel.connection.queue.size
                channel.connection.send(REPLY, stream, meta, data, priority=priority)
                if data:
                    self._traffic.sent += channel.connection.queue.size - queued
        except (TypeError, ValueError, LocalProtocolError) as e:
            self._refuse(True, stream, priority, method, e)

    def _refuse(
        self, wants_reply: bool, stream: int, priority: int, method: str, error: Exception
    ) -> None:
        """Reply with an error, and log an unexpected one with its traceback."""
        if not isinstance(error, DfsError) or isinstance(error, LocalProtocolError):
            log.error("%s of %s failed", method, self._peer, exc_info=error)
        if wants_reply and stream in self._audited:
            self._audited.pop(stream)(error)
        if not wants_reply or self._closed:
            return
        try:
            meta = encode_value(to_wire(error))
        except LocalProtocolError:
            meta = encode_value(
                (type(error).code if isinstance(error, DfsError) else 1, str(error), ())
            )
        connection = self._channel.connection
        if connection.state is ConnectionState.OPEN:
            connection.send(ERROR, stream, meta, priority=priority)


def _local_identity(sock: socket.socket) -> str:
    uid = find_user(sock) if is_loopback(sock) else None
    return "" if uid is None else f"uid {uid}"


def _refusal(untrusted: str) -> Forbidden:
    return Forbidden(
        f"this daemon accepts only root and its own user, not {untrusted}: use a mount, or start"
        " the daemon with --local-users USER"
    )
