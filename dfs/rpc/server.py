"""The serving side: accepts connections and answers their requests.

A handler that is a plain function is answered inline, and all answers to one batch of requests
leave in one system call; so do those of `Deferred`s that are answered in one turn; a coroutine runs
in a task of the server, not of the connection, so that work once begun ends even if the caller goes
away.  Whatever is wrong with one connection closes that connection, with a logged reason, and
touches no other.

Limits: connections that have not greeted (the oldest makes room for the next), bytes of large
requests in memory (`budget`), tasks per connection, bytes of answers that the peer does not fetch
(its next requests then stay in its own kernel).  A large request without room for it within two
seconds is read without being kept and refused with `Busy`.  Memory is held for nobody who stands
still: a peer that sends nothing of a large request it began, or takes nothing of its answers, is
cut off after a minute, when its callers have long been told of a failure.

Who is at the other end decides what he may send (`dfs.wire.catalogue`): on this machine the kernel
knows him, else his certificate says so.  A server without a credential takes everybody for what he
says he is.

The module is longer than most because limits, rights and answers meet in each connection.
"""

import errno
import logging
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from dfs.auth.audit import AuditLog
from dfs.auth.credentials import (
    FILE,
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
from dfs.env import Deferred, Handler, Reply, RequestContext
from dfs.errors import (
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
from dfs.rpc.client import FEW, first_error
from dfs.rpc.grant_cache import GrantCache
from dfs.rpc.message_batch import MessageBatch
from dfs.rpc.tls import HANDSHAKE, TlsChannel
from dfs.rpc.transport import Channel, accept, explain, peek
from dfs.wire.arguments import CallerRole
from dfs.wire.catalogue import CHECKS, SENDERS
from dfs.wire.connection import Connection, ConnectionState, Event, encode_value
from dfs.wire.frame import ERROR, REPLY, REQUEST

if TYPE_CHECKING:
    from dfs.auth.grants import Grants

log = logging.getLogger(__name__)

CONNECTION_LIMIT = 64 << 20  # bytes of large requests of one connection
ADMIT_WAIT = 2.0  # seconds a large request waits for room
HANDSHAKE_TIMEOUT = 10.0
GREETING_LIMIT = 1024  # connections that have not greeted
STALL_TIMEOUT = 60.0  # seconds without a byte that we have memory for
REPLY_LIMIT = 64 << 20  # bytes of answers queued before no more requests are read
_WHERE = (
    f": use a user's cluster file (`dfs user add` writes one), copy {FILE} from the directory of"
    " the cluster file on a machine where it works, or join as a node with an invitation (`dfs"
    " cluster invite`)"
)
TASK_LIMIT = 4096  # coroutine handlers running for one connection
_ENDED = (errno.ECONNRESET, errno.EPIPE)


class RpcServer:
    """Handlers behind one listening socket."""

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
        audit: AuditLog | None = None,
    ) -> None:
        """`greet` makes the server side of a new connection; `trust` says who of here may come in.

        With a `credential` other machines need one, too, and must be `welcome`.  `users` knows what
        those of the cluster may do; without it none is let in.

        `methods` counts: method -> [requests, those served by a task, their seconds].
        """
        self.handlers = handlers
        self.greet = greet
        self.budget = budget
        self.clock = clock
        self.counts = counts
        self.methods = methods
        self.turn = turn
        self.trust = trust
        self.credential = credential
        self.welcome = welcome
        self.users = users
        self.audit = audit
        self._certified: dict[_Session, PeerIdentity] = {}
        self.plain: set[_Session] = set()  # from other machines, while that is still allowed
        self._greeting: dict[object, trio.CancelScope] = {}  # oldest first

    @contextmanager
    def greeting(self) -> Iterator[None]:
        """While a connection has not greeted; raises `trio.TooSlowError` when it has to go."""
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
    def serving(self, session: "_Session", peer: PeerIdentity) -> Iterator[None]:
        """While somebody with a certificate is connected."""
        self._certified[session] = peer
        try:
            yield
        finally:
            del self._certified[session]

    def connected(self) -> set[str]:
        """Users who are."""
        return {peer.name for peer in self._certified.values() if peer.kind == USER}

    def review(self) -> None:
        """Judge anew who is welcome of those that are connected."""
        for session, peer in list(self._certified.items()):
            session.judge(peer)
            if peer.kind == OPERATOR:
                session.end_if_unwelcome()

    async def run(self, listener: socket.socket) -> None:
        """Accept and serve until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    sock, source = await accept(listener)
                except OSError as e:
                    if e.errno not in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                        raise
                    log.error("cannot accept a connection: %s", explain(e))  # noqa: TRY400 - no traceback: the system lacks something
                    await trio.sleep(0.2)
                    continue
                nursery.start_soon(_Session(self, nursery, sock, source).run)


class _Session:
    """One connection of a server."""

    __slots__ = (
        "_channel", "_charge", "_closed", "_drained", "_grants", "_nursery", "_peer", "_senders",
        "_server", "_share", "_tasks", "_unwelcome", "_who",
    )  # fmt: skip

    def __init__(
        self, server: RpcServer, nursery: trio.Nursery, sock: socket.socket, source: str
    ) -> None:
        self._server = server
        self._nursery = nursery
        self._peer = source
        self._channel = Channel(sock, server.greet())
        self._senders = CallerRole.ANYBODY  # as whom the peer may ask
        self._grants: Grants | None = None  # what of that a user may
        self._who = ""  # who is at the other end, as far as that is proven
        self._unwelcome = ""  # why he may not any more
        self._share = ConnectionShare(CONNECTION_LIMIT)
        self._charge = 0  # bytes taken from the budget for the frame that is being received
        self._tasks = 0
        self._closed = False
        self._drained: trio.Event | None = None

    def __str__(self) -> str:
        """Who is at the other end, for people."""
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
                    channel.on_progress = self._progress
                    channel.send_timeout = STALL_TIMEOUT
                    events: list[Event] = []
                    while channel.connection.state is ConnectionState.GREETING:
                        events = await channel.receive()
                peer = channel.connection.peer
                self._peer = f"{peer.name if peer else '?'}@{self._peer}"
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(channel.send_loop)
                    await self._converse(events[1:])  # what came right behind HELLO
        except* EOFError:
            log.debug("%s closed its connection", self._peer)
        except* trio.TooSlowError:
            log.warning("closed the connection of %s: no handshake was received", self._peer)
        except* OSError as group:
            error = first_error(group)
            # Clients end by a reset (`transport.connect`), so that is no news.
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
        """Find out who is at the other end, and have him refused if he may not come in.

        Returns who has a certificate.
        """
        server, sock, connection = self._server, self._channel.sock, self._channel.connection
        credential = server.credential
        if credential is not None and await peek(sock) == HANDSHAKE:
            channel = TlsChannel(sock, connection, credential.server, server=True)
            self._channel = channel
            await channel.handshake()
            peer = PeerIdentity.of(channel.tls.getpeercert())
            self._who = str(peer)
            if peer.kind == USER and server.users is not None:
                try:
                    await server.users.find(peer.name.rpartition("/")[0])
                except Unreachable as e:
                    connection.refusal = e
                    return None
            self.judge(peer)
            return peer
        if server.audit is not None:
            self._who = _of_this_machine(sock)
        if stranger := await server.trust.find_untrusted(sock):
            connection.refusal = _refusal(stranger)
        elif credential is not None and credential.lenient and not is_loopback(sock):
            server.plain.add(self)
        elif credential is not None and not is_loopback(sock):
            connection.refusal = Forbidden(
                f"connections from other machines need a credential{_WHERE}"
            )
        return None

    def _permit(self, grants: "Grants", method: str, args: tuple[Any, ...]) -> None:
        if why := grants.refuses(method, args):
            raise self._forbidden(method, why)

    def _forbidden(self, method: str, why: str = "") -> Forbidden:
        log.warning("refused %s to %s", method, self._peer)
        if (audit := self._server.audit) is not None:
            audit.refused(self._who, self._peer, method)
        if self._unwelcome:
            return Forbidden(self._unwelcome)
        if CallerRole.STRANGER in self._senders:
            return Forbidden(f"connections from other machines need a credential{_WHERE}")
        if self._grants is not None:
            user = self._who.rpartition("/")[0]  # which of his credentials that is helps nobody
            return Forbidden(f"{method} is not permitted for {user}: {why or FOR_OPERATORS}")
        return Forbidden(
            f"{method} is not permitted for {self._peer}: {why or 'it requires other permissions'}"
        )

    def judge(self, peer: PeerIdentity) -> None:
        """Have somebody ask what his certificate allows, or next to nothing if he is unwelcome."""
        users, senders = self._server.users, peer.senders
        self._unwelcome, self._grants = self._server.welcome(peer), None
        if peer.kind == USER:
            try:
                if users is None:
                    raise Forbidden("this server does not support users")  # noqa: TRY301 - as another would
                grants = users.granted(peer.name)
                self._grants = None if grants.admin else grants
                senders = OPERATORS if grants.admin else senders
            except Forbidden as e:
                self._unwelcome = str(e)
        self._senders = CallerRole.FORMER if self._unwelcome else senders

    def end_if_unwelcome(self) -> None:
        """Whoever has another credential by now comes again with it."""
        if self._unwelcome:
            self._channel.abort()

    async def _converse(self, events: list[Event]) -> None:
        channel = self._channel
        connection = channel.connection
        self._handle(events)
        channel.flush()
        while True:
            if connection.waiting:
                await self._admit(connection)
            while connection.queue.size > REPLY_LIMIT:
                self._drained = trio.Event()
                await self._drained.wait()
            if self._charge:
                self._take_turn(await self._receive_more())
            elif channel.trickles:
                await channel.deliver(self._take_turn)
            else:
                self._take_turn(await channel.receive())

    def _take_turn(self, events: list[Event]) -> bool:
        """Handle what came together; whether there is room for the answers to more."""
        channel, turn = self._channel, self._server.turn
        if events:
            turn.begin()
            try:
                self._handle(events)
                channel.flush()
            finally:
                turn.end()
        return channel.connection.queue.size <= REPLY_LIMIT

    async def _receive_more(self) -> list[Event]:
        """Of a large request."""
        with trio.move_on_after(STALL_TIMEOUT):
            return await self._channel.receive()
        raise DeadlineExceeded(
            f"a request of {self._charge} bytes made no progress for {STALL_TIMEOUT:g} s"
        )

    def _progress(self) -> None:
        drained = self._drained
        if drained is not None and self._channel.connection.queue.size <= REPLY_LIMIT // 2:
            self._drained = None
            drained.set()

    async def _admit(self, connection: Connection) -> None:
        """Take room for a large request, or have it discarded."""
        budget, size = self._server.budget, connection.waiting
        if not budget.acquire_nowait(self._share, size):
            patience = ADMIT_WAIT
            if connection.waiting_deadline:
                patience = min(patience, connection.waiting_deadline / 1000)
            with trio.move_on_after(patience) as scope:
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
        handlers, counts, methods = server.handlers, server.counts, server.methods
        senders, grants, audit = self._senders, self._grants, server.audit
        now = server.clock.monotonic()
        charge, self._charge = self._charge, 0  # a large frame is the only one in its batch
        for kind, stream, priority, epoch, milliseconds, value, data in events:
            counts["requests"] += 1
            wanted = kind == REQUEST
            if value is None:
                counts["refused"] += 1
                busy = Busy("the server has no memory for more large requests now; try again")
                self._refuse(wanted, stream, priority, "a large request", busy)
                continue
            method, args = value
            handler = handlers.get(method)
            if handler is None:
                error: DfsError = UnknownMethod(
                    f"the server does not know the method {method!r}; it may have another version"
                    " or role"
                )
                self._refuse(wanted, stream, priority, method, error)
                continue
            served = methods.get(method)
            if served is None:  # handlers may be added while serving
                served = methods[method] = [0, 0, 0.0]
            served[0] += 1
            deadline = now + milliseconds / 1000 if milliseconds else float("inf")
            context = RequestContext(self._peer, epoch, deadline, priority, grants)
            if senders is not CallerRole.ANYBODY and not SENDERS[method] & senders:
                self._refuse(wanted, stream, priority, method, self._forbidden(method))
                continue
            check = CHECKS.get(method)
            try:
                if check is not None:
                    check(args)
                if grants is not None:
                    self._permit(grants, method, args)
                if audit is not None and method in audit.methods:
                    audit.note(self._who, self._peer, method, args)
                made = handler(context, args, data)
            except Exception as e:  # judged there
                self._refuse(wanted, stream, priority, method, e)
                continue
            if isinstance(made, tuple):
                if wanted:
                    self._reply(stream, priority, method, made, at_once=len(events) == 1)
            elif self._tasks >= TASK_LIMIT:
                if not isinstance(made, Deferred):
                    made.close()  # type: ignore[attr-defined]  # what is neither is a coroutine
                busy = Busy(f"{self._tasks} requests of this connection are in flight; try again")
                self._refuse(wanted, stream, priority, method, busy)
            else:
                self._tasks += 1
                taken, charge = charge, 0
                if isinstance(made, Deferred):
                    made.bind(partial(self._answered, wanted, stream, priority, method, taken))
                    continue
                self._nursery.start_soon(
                    self._finish, made, wanted, stream, priority, method, taken
                )
        if charge:
            self._uncharge(charge)

    def _answered(
        self,
        wanted: bool,
        stream: int,
        priority: int,
        method: str,
        charge: int,
        answer: Reply | Exception,
    ) -> None:
        """Somebody answered a `Deferred`; where many are, they leave together in the next turn."""
        if isinstance(answer, Exception):
            self._refuse(wanted, stream, priority, method, answer)
        elif wanted:
            self._reply(stream, priority, method, answer)
        self._tasks -= 1
        self._uncharge(charge)
        if self._tasks < FEW:
            self._channel.flush()
        else:
            self._channel.wake()

    async def _finish(
        self,
        made: Awaitable[Reply],
        wanted: bool,
        stream: int,
        priority: int,
        method: str,
        charge: int,
    ) -> None:
        now = self._server.clock.monotonic
        began = now()
        try:
            reply = await made
        except Exception as e:  # judged there
            self._refuse(wanted, stream, priority, method, e)
        else:
            if wanted:
                self._reply(stream, priority, method, reply)
        finally:
            self._tasks -= 1
            self._uncharge(charge)
            counts = self._server.methods[method]
            counts[1] += 1
            counts[2] += now() - began
        if self._tasks <= FEW:
            self._channel.flush()
        else:
            self._channel.wake()

    def _reply(
        self, stream: int, priority: int, method: str, reply: Reply, *, at_once: bool = False
    ) -> None:
        """Queue an answer; `at_once`: there is no other to wait for."""
        if self._closed:
            return
        try:
            result, data = reply
            channel, meta = self._channel, encode_value(result)
            if at_once and not data:
                frame = channel.connection.head(REPLY, stream, meta, 0, priority, 0, 0)
                channel.send_now(priority, frame)
            else:
                channel.connection.send(REPLY, stream, meta, data, priority=priority)
        except (TypeError, ValueError, LocalProtocolError) as e:
            self._refuse(True, stream, priority, method, e)

    def _refuse(
        self, wanted: bool, stream: int, priority: int, method: str, error: Exception
    ) -> None:
        """Answer with an error; one that nobody foresaw is logged with its traceback."""
        if not isinstance(error, DfsError) or isinstance(error, LocalProtocolError):
            log.error("%s of %s failed", method, self._peer, exc_info=error)
        if not wanted or self._closed:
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


def _of_this_machine(sock: socket.socket) -> str:
    uid = find_user(sock) if is_loopback(sock) else None
    return "" if uid is None else f"uid {uid}"


def _refusal(stranger: str) -> Forbidden:
    """What somebody of this machine is told who may not come in."""
    return Forbidden(
        f"this daemon accepts only root and its own user, not {stranger}: use a mount, or start"
        " the daemon with --local-users USER"
    )
