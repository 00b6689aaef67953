"""The server side of an HTTP/1.1 connection, with streamed bodies, keep-alive and timeouts."""

import re
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from email.utils import formatdate
from http import HTTPStatus
from math import inf
from typing import cast

import h11
import trio

from dfs.system.network.tcp_state import peer_state

_Buffer = bytes | bytearray | memoryview

MAX_HEAD = 32 << 10  # bytes of the request line and the headers
HEAD_TIMEOUT = 60.0  # seconds until the next request's headers are complete
STALL_TIMEOUT = 60.0  # seconds without progress in a body
LINGER = 10.0  # seconds for which the rest of a refused request is read and discarded
CHANGE_DEADLINE = 60.0  # seconds after a request's last byte in which its change must begin
HALF_CLOSE_TIME = 5.0  # seconds after that byte in which a client may close only its own direction
_PROBES = b"HTTP/1.1 "  # the beginning of any response; each probe sends one of its bytes
PROBE_VALIDITY = 1.0  # seconds for which an acknowledged probe shows that the client waits
_PROBE_POLL = 0.005  # seconds
_KEPT = 1024  # the length of `first_bytes`
_SLICE = 256 << 10  # bytes for each call to the socket
_WHOLE_URL = re.compile(rb"https?://(?P<host>[^/?]*)/?(?P<rest>.*)", re.IGNORECASE)


class ClientGone(Exception):
    """The client has closed the connection, or has stopped reading from it."""


class BadHttpRequest(Exception):
    """A malformed, oversized or stalled request. The arguments are a status and the reason."""


class HttpConnection:
    """One connection, as the handler of its current request sees it."""

    def __init__(self, stream: trio.abc.Stream, peer: str = "", max_head: int = MAX_HEAD) -> None:
        self._stream = stream
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=max_head)
        self._max_head = max_head
        self._head_only = False
        self._probed_at = -inf  # when a client that has finished sending last took a probe
        self._sent_early = 0  # bytes of the next response
        self.tcp: trio.SocketStream | None = None  # below the stream
        self.peer = peer
        self.first_bytes = b""  # of the connection, even if they are not valid HTTP
        self.scope = trio.CancelScope()  # cancel it to close the connection
        self.keep_alive = True
        self.status = 0  # of the current response; 0 until that has begun
        self.received = self.sent = 0  # bytes of the current bodies

    async def next_request(self) -> h11.Request | None:
        """The next request's head, or None at the end. Raises `BadHttpRequest` or `ClientGone`."""
        if self._http.our_state is self._http.their_state is h11.DONE and self.keep_alive:
            self._http.start_next_cycle()
        elif self._http.our_state is not h11.IDLE:
            return None
        self.status = self.received = self.sent = 0
        self._head_only = False
        self._probed_at = -inf
        event = None
        try:
            with trio.move_on_after(HEAD_TIMEOUT) as waiting:
                event = await self._next_event(self._max_head)
        except h11.RemoteProtocolError as e:
            if e.error_status_hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
                raise self._head_too_large() from e
            reason = f"The request is not valid HTTP: {e!s:.200}"
            raise self._refusal(e.error_status_hint, reason) from e
        # After a stall of this process, the request may have waited for most of that time.
        if waiting.cancel_called or not isinstance(event, h11.Request):
            return None
        self._head_only = event.method == b"HEAD"
        headers = list(event.headers)
        # Each header has 4 more bytes, for ": " and the line break.
        size = len(event.target) + sum(len(name) + len(text) + 4 for name, text in headers)
        if size > self._max_head:
            raise self._head_too_large()  # h11 limits only a head that is still incomplete
        if {b"content-length", b"transfer-encoding"} <= dict(headers).keys():
            self.keep_alive = False  # a proxy may disagree about where the next request begins
        return self._in_origin_form(event)

    def _in_origin_form(self, request: h11.Request) -> h11.Request:
        """Split a whole URL into the target and `Host`, which it overrides (RFC 9112, 3.2.2)."""
        if not (url := _WHOLE_URL.fullmatch(request.target)):
            return request
        if not url["host"] or b"@" in url["host"]:
            raise self._refusal(400, "The URL must have a host, and no user name or password.")
        others = [(name, text) for name, text in request.headers if name != b"host"]
        return h11.Request(
            method=request.method,
            target=b"/" + url["rest"],
            headers=[(b"host", url["host"]), *others],
            http_version=request.http_version,
        )

    async def body(self) -> AsyncGenerator[bytes]:
        """The request's body. A client that expects `100 Continue` gets it on the first read."""
        if self._http.they_are_waiting_for_100_continue:
            proceed = h11.InformationalResponse(status_code=100, reason="Continue", headers=[])
            await self._send(self._http.send(proceed))
        while True:
            try:
                with trio.move_on_after(STALL_TIMEOUT) as waiting:
                    event = await self._next_event(_SLICE)
            except h11.RemoteProtocolError as e:
                reason = f"The body is incomplete: {e!s:.200}"
                raise self._refusal(e.error_status_hint, reason, in_body=True) from e
            if waiting.cancel_called:  # also if data has arrived during a stall of this process
                raise self._refusal(408, f"No data arrived for {STALL_TIMEOUT:g} s.", in_body=True)
            if not isinstance(event, h11.Data):
                return
            self.received += len(event.data)
            yield bytes(event.data)

    def is_waiting(self, deadline: float = CHANGE_DEADLINE) -> bool:
        """Return whether `require_waiting` would succeed at once."""
        if self.tcp is None:
            return True
        peer = peer_state(self.tcp)
        has_taken_probe = trio.current_time() < self._probed_at + PROBE_VALIDITY
        is_there = peer.is_open or (peer.has_finished and has_taken_probe)
        return is_there and peer.silence <= deadline

    async def require_waiting(self, deadline: float = CHANGE_DEADLINE) -> None:
        """Precede a change. Raises `ClientGone`, or the refusal of a request that is too old.

        A client that has given up repeats its request elsewhere and goes on, so the change would
        undo later ones. The deadline is for the departures that a proxy or a partition hides.
        """
        while self.tcp is not None and not self.is_waiting(deadline):
            peer = peer_state(self.tcp)
            if not (peer.is_open or peer.has_finished):
                raise ClientGone("the client has left before its change was made")
            # A proxy passes a client's departure on as a late half-close, and takes any probe.
            is_late = self._probed_at == -inf and peer.silence >= HALF_CLOSE_TIME
            if is_late or peer.silence > deadline or self._sent_early == len(_PROBES):
                waited = f"{min(peer.silence, deadline):.0f} s"
                reason = f"The gateway could not begin the change within {waited}: try again."
                raise self._refusal(408, reason, in_body=True)
            await self._probe(self.tcp)

    async def _probe(self, tcp: trio.SocketStream) -> None:
        """Some clients close their direction after the request. Any other resets the connection."""
        sent = self._sent_early + 1
        with trio.CancelScope(shield=True):  # The response must know whether the byte has left.
            await self._send(_PROBES[:sent])
        self._sent_early = sent
        self._probed_at = -inf
        with trio.move_on_after(HALF_CLOSE_TIME):
            while (peer := peer_state(tcp)).has_finished and peer.unacknowledged:  # noqa: ASYNC110 - no event reports an acknowledgement
                await trio.sleep(_PROBE_POLL)
            if peer.has_finished:
                self._probed_at = trio.current_time()

    async def respond(
        self, status: int, headers: Mapping[str, str], body: bytes | AsyncIterator[_Buffer] = b""
    ) -> None:
        """Send the response. `headers` are Latin-1, and give the length of a streamed body.

        The first block is read before the status is sent, so that its failure can be reported.
        """
        fields = {"Date": formatdate(usegmt=True), "Server": "dfs", **headers}
        first = body if isinstance(body, bytes) else await anext(body, b"")
        if status not in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED):
            fields.setdefault("Content-Length", str(len(first)))
        if not (self._finish_request() and self.keep_alive):
            fields["Connection"] = "close"
        encoded = [(name.encode(), value.encode("latin-1")) for name, value in fields.items()]
        head = h11.Response(status_code=status, reason=HTTPStatus(status).phrase, headers=encoded)
        self.status = status
        await self._send(self._http.send(head) + (b"" if self._head_only else self._frame(first)))
        if not isinstance(body, bytes):
            async for block in body:
                await self._send(self._frame(block))
        if self.keep_alive:  # h11 would demand a body in the response to a malformed HEAD
            self._http.send(h11.EndOfMessage())

    async def linger(self) -> None:
        """Discard unread input. Closing with it would reset the connection and lose the error."""
        if self.status and self._http.their_state in (h11.SEND_BODY, h11.ERROR):
            with trio.move_on_after(LINGER):
                while await self._receive(_SLICE):
                    pass

    def _refusal(self, status: int, reason: str, *, in_body: bool = False) -> Exception:
        """Return the error for a bad request. The S3 gateway overrides this, and uses `in_body`."""
        return BadHttpRequest(status, reason)

    def _head_too_large(self) -> Exception:
        return self._refusal(431, f"The URL and headers exceed {self._max_head} bytes.")

    def _frame(self, block: _Buffer) -> bytes:
        self.sent += len(block)
        return self._http.send(h11.Data(cast("bytes", block)))  # h11 takes any buffer

    def _finish_request(self) -> bool:
        """Skip the part of the body that has arrived, and return whether that was all of it."""
        if self._http.they_are_waiting_for_100_continue:
            return False
        try:
            while self._http.their_state is h11.SEND_BODY:
                if self._http.next_event() is h11.NEED_DATA:
                    return False
        except h11.RemoteProtocolError:
            return False
        return self._http.their_state is h11.DONE

    async def _next_event(self, size: int) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(data := await self._receive(size))
            self.first_bytes += data[: _KEPT - len(self.first_bytes)]
        return event

    async def _receive(self, size: int) -> bytes:
        try:
            return bytes(await self._stream.receive_some(size))
        except trio.BrokenResourceError as e:
            raise ClientGone(str(e.__cause__ or e)) from e

    async def _send(self, data: bytes) -> None:
        view = memoryview(data)[self._sent_early :]
        self._sent_early = 0
        try:
            for start in range(0, len(view), _SLICE):
                with trio.fail_after(STALL_TIMEOUT):
                    await self._stream.send_all(view[start : start + _SLICE])
        except (trio.BrokenResourceError, trio.TooSlowError) as e:
            raise ClientGone(str(e) or "the client does not read the response") from e
