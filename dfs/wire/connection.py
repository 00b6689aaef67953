"""One connection as a sans-IO state machine, which turns bytes into events and messages into bytes.

The client sends HELLO. The server replies with HELLO, or with a GOODBYE that explains a wrong
cluster, version or secret. If the server's owner has set `refusal`, the GOODBYE carries only that
error. The client then sends REQUEST and CAST frames. The server answers each request with REPLY or
ERROR, in any order, under the request's stream number. A CAST of the method `CANCEL`, whose
argument is such a number, allows the server to omit that answer. Releases up to 0.5 ignore it.

The meta of HELLO is `(protocol version, cluster id, name, secret, release)`, and may be extended by
appending. Releases up to 0.2 omit the last field. The secret is sent in plain text, so it does not
protect against an eavesdropper.

A violation by the peer raises `RemoteProtocolError`, and one by this side `LocalProtocolError`.
After either error, the owner closes the socket.
"""

from enum import Enum
from hmac import compare_digest
from typing import Any, NamedTuple

from dfs.base.codec import pack, unpack
from dfs.errors import (
    DfsError,
    LocalProtocolError,
    RemoteProtocolError,
    WrongCluster,
    WrongVersion,
    from_wire,
    to_wire,
)
from dfs.wire import frame
from dfs.wire.frame import CAST, ERROR, GOODBYE, HELLO, KIND_NAMES, REPLY, REQUEST, Buffers
from dfs.wire.outgoing import FrameOwner, SendQueue

PROTOCOL = 1
RECONNECT = "reconnect"  # a detail of the error in a GOODBYE: even an idle client must return
CANCEL = "rpc.cancel"
_CALLS = (REQUEST, CAST)
_GREETING_LIMIT = 64 << 10  # the largest frame before the handshake

# (kind, stream, priority, epoch, deadline in ms, value, data)
#   REQUEST, CAST: value = (method, args), or None if its data was discarded
#   REPLY: value = result; ERROR: value = the `DfsError`; HELLO: value = the peer's `Greeting`
Event = tuple[int, int, int, int, int, Any, memoryview]


class ConnectionRole(Enum):
    """The side of the connection that this process is on."""

    CLIENT = "client"
    SERVER = "server"


class ConnectionState(Enum):
    """The stage of a connection's life cycle."""

    GREETING = "greeting"  # the peer's HELLO has not come
    OPEN = "open"
    CLOSED = "closed"


# All transitions: kinds that may arrive or leave in a state, and the state they lead to.
_RECEIVE: dict[tuple[ConnectionRole, ConnectionState], dict[int, ConnectionState]] = {
    (ConnectionRole.CLIENT, ConnectionState.GREETING): {
        HELLO: ConnectionState.OPEN,
        GOODBYE: ConnectionState.CLOSED,
    },
    (ConnectionRole.CLIENT, ConnectionState.OPEN): {
        REPLY: ConnectionState.OPEN,
        ERROR: ConnectionState.OPEN,
        GOODBYE: ConnectionState.CLOSED,
    },
    (ConnectionRole.CLIENT, ConnectionState.CLOSED): {},
    (ConnectionRole.SERVER, ConnectionState.GREETING): {
        HELLO: ConnectionState.OPEN,
        GOODBYE: ConnectionState.CLOSED,
    },
    (ConnectionRole.SERVER, ConnectionState.OPEN): {
        REQUEST: ConnectionState.OPEN,
        CAST: ConnectionState.OPEN,
        GOODBYE: ConnectionState.CLOSED,
    },
    (ConnectionRole.SERVER, ConnectionState.CLOSED): {},
}
_SEND: dict[tuple[ConnectionRole, ConnectionState], frozenset[int]] = {
    (ConnectionRole.CLIENT, ConnectionState.OPEN): frozenset({REQUEST, CAST}),
    (ConnectionRole.SERVER, ConnectionState.OPEN): frozenset({REPLY, ERROR}),
}


class Greeting(NamedTuple):
    """The content of a HELLO frame."""

    protocol: int
    cluster_id: bytes
    name: str
    secret: bytes = b""
    release: str = ""  # such as "0.3.0"; only for monitoring


class Connection:
    """The protocol state of one side of a connection."""

    __slots__ = (
        "_expected",
        "_me",
        "_sendable",
        "decoder",
        "peer",
        "queue",
        "refusal",
        "role",
        "state",
    )

    def __init__(
        self,
        role: ConnectionRole,
        cluster_id: bytes,
        name: str,
        secret: bytes = b"",
        release: str = "",
    ) -> None:
        """Start greeting; a client's HELLO is queued at once."""
        self.role = role
        self.peer: Greeting | None = None
        self.refusal: DfsError | None = None  # if set, the reply to the peer's HELLO
        self.queue = SendQueue()
        self.decoder = frame.FrameDecoder(max_meta=_GREETING_LIMIT, max_data=0, single=True)
        self._me = Greeting(
            PROTOCOL, cluster_id=cluster_id, name=name, secret=secret, release=release
        )
        self._enter(ConnectionState.GREETING)
        if role is ConnectionRole.CLIENT:
            self._greet()

    def _enter(self, state: ConnectionState) -> None:
        self.state = state
        self._expected = _RECEIVE[self.role, state]
        self._sendable = _SEND.get((self.role, state), frozenset())

    def _greet(self) -> None:
        fields = tuple(self._me) if self._me.release else self._me[:4]
        self.queue.put(0, frame.encode(HELLO, 0, pack(fields)), (), 0)

    # ----------------------------------------------------------------------------------- sending

    def send(
        self,
        kind: int,
        stream: int,
        meta: bytes,
        data: Buffers = b"",
        *,
        priority: int = 0,
        epoch: int = 0,
        deadline: int = 0,
        owner: FrameOwner | None = None,
    ) -> None:
        """Queue a frame with encoded `meta`; raises `LocalProtocolError` and queues nothing."""
        parts, length = frame.gather(data)
        head = self.head(kind, stream, meta, length, priority, epoch, deadline)
        self.queue.put(priority, head, parts, length, owner)

    def head(
        self,
        kind: int,
        stream: int,
        meta: bytes,
        size: int,
        priority: int,
        epoch: int,
        deadline: int,
    ) -> bytes:
        """Encode a frame without its `size` bytes of data, for the caller to send next."""
        if kind not in self._sendable:
            raise LocalProtocolError(
                f"a {self.role.value} may not send {KIND_NAMES[kind]} while {self.state.value}"
            )
        return frame.encode(kind, stream, meta, size, priority, epoch, deadline)

    def release(self) -> None:
        """Free all buffers, sent or not, of a closed connection.

        A traceback's reference cycle could otherwise keep them until the next, rare, collection.
        """
        self.decoder.release()
        self.queue.clear()

    def end_frames(self) -> None:
        """Close without a GOODBYE, because the socket carries another protocol from now on."""
        self._enter(ConnectionState.CLOSED)
        self.release()

    def goodbye(self, reason: DfsError) -> None:
        """Queue the reason why we end this connection; nothing may be sent after it."""
        if self.state is not ConnectionState.CLOSED:
            self.queue.put(0, frame.encode(GOODBYE, 0, pack(to_wire(reason))), (), 0)
            self._enter(ConnectionState.CLOSED)

    # --------------------------------------------------------------------------------- receiving

    @property
    def waiting(self) -> int:
        """Bytes that `next_buffer()` will allocate for a large frame; 0 = none."""
        return self.decoder.waiting

    @property
    def idle(self) -> bool:
        """Whether no large frame is under way, and no error waits to be raised."""
        return self.decoder.idle

    @property
    def waiting_deadline(self) -> int:
        """Deadline, in ms, of the large frame that is waiting; 0 = none."""
        return self.decoder.head[5]

    def discard(self) -> None:
        """Do not keep the waiting large frame; its event then has the value None."""
        self.decoder.discard()

    def next_buffer(self) -> memoryview:
        """Where to receive next."""
        try:
            return self.decoder.next_buffer()
        except DfsError as e:
            self._refuse(e)
            raise

    def received(self, n: int) -> list[Event]:
        """`n` bytes are in `next_buffer()`: the events they complete.

        Raises `RemoteProtocolError`, `WrongVersion`, `WrongCluster`, or what the peer's GOODBYE
        says; a server has queued the GOODBYE that tells the client then.  Events before the bad
        frame are returned first, the error by the next call.
        """
        events: list[Event] = []
        try:
            frames = self.decoder.received(n)
            for kind, stream, priority, epoch, deadline, meta, data in frames:
                if kind not in self._expected:
                    raise self._unexpected(kind)
                value = None if meta is None else unpack(meta)
                if kind == REPLY or meta is None:
                    pass
                elif kind in _CALLS:
                    if not (
                        type(value) is tuple
                        and len(value) == 2
                        and type(value[0]) is str
                        and type(value[1]) is tuple
                    ):
                        raise RemoteProtocolError("a request's meta is not (method, arguments)")
                else:
                    value = self._interpret(kind, value)
                events.append((kind, stream, priority, epoch, deadline, value, data))
                if kind == HELLO:  # It came alone, because the frames after it have other limits.
                    frames += self.decoder.received(0)
        except DfsError as e:
            self._refuse(e)
            if not events:
                raise
            self.decoder.fail(e)
        return events

    def eof(self) -> None:
        """The peer sent its last byte; raises `RemoteProtocolError` when that is inside a frame."""
        self.decoder.eof()

    def _refuse(self, error: DfsError) -> None:
        if self.role is ConnectionRole.SERVER:
            self.goodbye(error)
        else:
            self._enter(ConnectionState.CLOSED)

    def _unexpected(self, kind: int) -> RemoteProtocolError:
        return RemoteProtocolError(
            f"{KIND_NAMES[kind]} from the peer of a {self.role.value} while {self.state.value}"
        )

    def _interpret(self, kind: int, value: object) -> Greeting | DfsError:
        """Return the event's value for ERROR or HELLO, and raise the reason of a GOODBYE."""
        if kind == ERROR:
            return _error(value)
        after = self._expected[kind]
        if kind == GOODBYE:
            self._enter(after)
            raise _error(value)
        greeting = self._accept_hello(value)
        self._enter(after)
        return greeting

    def _accept_hello(self, value: Any) -> Greeting:
        if not (
            isinstance(value, tuple)
            and len(value) >= 4
            and isinstance(value[0], int)
            and isinstance(value[1], bytes)
            and isinstance(value[2], str)
            and isinstance(value[3], bytes)
        ):
            raise RemoteProtocolError("HELLO does not say (protocol, cluster id, name, secret)")
        if self.refusal is not None:
            raise self.refusal
        has_release = len(value) > 4 and isinstance(value[4], str)  # The field is optional.
        known_fields = 5 if has_release else 4
        peer = Greeting(*value[:known_fields])
        me = self._me
        if peer.protocol != PROTOCOL:
            raise WrongVersion(
                f"{peer.name!r} speaks protocol {peer.protocol}, {me.name!r} speaks {PROTOCOL}; "
                "run the same release of dfs on both sides"
            )
        if peer.cluster_id != me.cluster_id:
            client, server = (peer, me) if self.role is ConnectionRole.SERVER else (me, peer)
            # COMPAT(0.2): its clients parse "belongs to cluster ID, 'NAME' to ID".
            raise WrongCluster(
                f"{peer.name!r} belongs to cluster {peer.cluster_id.hex() or '(none)'}, "
                f"{me.name!r} to {me.cluster_id.hex() or '(none)'}; check the addresses in the "
                "cluster file",
                client.cluster_id,
                server.cluster_id,
            )
        if not compare_digest(peer.secret, me.secret):
            raise WrongCluster(
                f"{peer.name!r} and {me.name!r} do not have the same cluster secret; copy it from "
                "a working node's cluster file"
            )
        self.peer = peer
        if self.role is ConnectionRole.SERVER:
            self._greet()
        self.decoder.limit(frame.MAX_META, frame.MAX_DATA)
        return peer


def _error(value: Any) -> DfsError:
    if not (
        isinstance(value, tuple)
        and len(value) == 3
        and type(value[0]) is int
        and isinstance(value[1], str)
        and isinstance(value[2], tuple)
    ):
        raise RemoteProtocolError("an error's meta is not (code, message, details)")
    try:
        return from_wire(*value)
    except (TypeError, ValueError) as e:
        raise RemoteProtocolError(f"an error's details are malformed: {e}") from e


def encode_value(value: object) -> bytes:
    """Meta of a frame; raises `LocalProtocolError` for a value that has no encoding."""
    try:
        return pack(value)
    except (TypeError, ValueError, OverflowError) as e:
        raise LocalProtocolError(f"value cannot be sent: {e}") from e
