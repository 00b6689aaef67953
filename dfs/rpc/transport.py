"""Sockets: addresses, connecting, listening, and the `Channel` that moves a connection's bytes.

Plain non-blocking sockets are twice as fast as trio's streams for small messages, and let bulk data
be received directly into its final buffer.
"""

import errno
import os
import socket
import stat
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from typing import Any

import trio
from trio.lowlevel import Abort, Task, current_task, reschedule, wait_task_rescheduled

from dfs.base.sizes import is_number
from dfs.cluster.address import ANY_HOST
from dfs.errors import ConfigError, DeadlineExceeded, InvalidArgument, Unreachable
from dfs.rpc.flow.tcp_state import read_tcp_state, set_keepalive, unacknowledged_bytes
from dfs.rpc.lanes.streams import ByteStream
from dfs.rpc.resolver import resolve_host
from dfs.system import linux
from dfs.system.scheduling.poller import current_poller
from dfs.wire.connection import Connection, Event

_BACKLOG = 1024
# The limits of unsent bytes in the kernel (TCP_NOTSENT_LOWAT). An urgent frame can overtake only
# what is still in our own queue, so control connections keep little in the kernel.
_CONTROL_LOWAT = 128 << 10
_BULK_LOWAT = 4 << 20
_USER_TIMEOUT = 20_000  # ms without an acknowledged byte after which the kernel gives up
_ABORT = struct.pack("ii", 1, 0)  # linger: on, 0 s
REFUSED = "refused"  # a detail of `Unreachable`: connecting failed, instead of timing out
SMALL_RECEIVE = 64 << 10  # bytes; after a shorter receive, the socket is probably empty
# If more than `_LARGE` bytes of a frame are still to come, the kernel wakes the receiver only when
# it has all of them, or `_GATHER` bytes.
_LARGE = 64 << 10
_GATHER = 512 << 10
SENDS = 8  # sends in a row before other tasks get a turn


# -------------------------------------------------------------------------------------- addresses


def parse_address(address: str) -> tuple[str, int] | str:
    """`(host, port)` of `tcp://host:port`, path of `unix:///path`; else `InvalidArgument`."""
    scheme, _, rest = address.partition("://")
    if scheme == "unix" and rest.startswith("/"):
        return rest
    host, _, port = rest.rpartition(":")
    if scheme == "tcp" and host and is_number(port) and int(port) < 1 << 16:
        return host.strip("[]"), int(port)
    raise InvalidArgument(
        f"{address!r} is not a valid address; write tcp://HOST:PORT or unix:///PATH"
    )


def _tune(sock: socket.socket, *, bulk: bool) -> None:
    if sock.family == socket.AF_UNIX:
        return
    tcp = socket.IPPROTO_TCP
    sock.setsockopt(tcp, socket.TCP_NODELAY, 1)
    lowat = _BULK_LOWAT if bulk else _CONTROL_LOWAT
    sock.setsockopt(tcp, linux.TCP_NOTSENT_LOWAT, lowat)
    sock.setsockopt(tcp, socket.TCP_USER_TIMEOUT, _USER_TIMEOUT)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    set_keepalive(sock, quick=False)
    sock.setsockopt(tcp, socket.TCP_KEEPCNT, 3)


# ------------------------------------------------------------------------------------- connecting


async def connect(address: str, *, bulk: bool) -> socket.socket:
    """A connected non-blocking socket; raises `Unreachable` that says what to do."""
    where = parse_address(address)
    try:
        if isinstance(where, str):
            return await _connect_one(socket.AF_UNIX, where, bulk=bulk)
        found = await resolve_host(*where)
        failure: OSError | None = None
        for family, _, _, _, target in found:
            try:
                return await _connect_one(family, target, bulk=bulk)
            except OSError as e:
                failure = e
        raise failure or OSError(errno.EADDRNOTAVAIL, "the name has no address")
    except OSError as e:
        raise Unreachable(f"cannot reach {address}: {explain(e)}", REFUSED) from e


async def _connect_one(family: int, target: Any, *, bulk: bool) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        _tune(sock, bulk=bulk)
        if family != socket.AF_UNIX:
            # Discard unsent data when the caller closes or dies. Its requests were reported as
            # failed, so they must not be delivered when a network partition heals.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _ABORT)
        code = sock.connect_ex(target)
        if code == errno.EINPROGRESS:
            await trio.lowlevel.wait_writable(sock)
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    except BaseException:
        sock.close()
        raise
    if code:
        sock.close()
        raise OSError(code, os.strerror(code))
    return sock


def unacknowledged(sock: socket.socket) -> float:
    """Seconds since the peer's host last acknowledged data; 0 if no data is outstanding."""
    state = read_tcp_state(sock)
    return state.ms_since_acknowledgement / 1000 if state.unacknowledged_segments else 0.0


def explain(error: OSError) -> str:
    """Describe the cause of a socket error and the next step."""
    if isinstance(error, socket.gaierror):
        return f"the host name is unknown ({error.strerror}); check the address and DNS"
    hint = {
        errno.ECONNREFUSED: "nothing is listening at that address; is the node running?",
        errno.ENOENT: "the socket does not exist; is the node running?",
        errno.ETIMEDOUT: "the host does not answer; check the host, the network and its firewalls",
        errno.EHOSTUNREACH: "no route to the host; check the network",
        errno.ENETUNREACH: "no route to the network; check the network",
        errno.ECONNRESET: "the peer closed the connection; did the node stop?",
        errno.EPIPE: "the peer closed the connection; did the node stop?",
        errno.EMFILE: "this process has too many open files; raise the limit (ulimit -n)",
    }.get(error.errno or 0, "see the operating system's message")
    return f"{error.strerror or error} ({hint})"


# -------------------------------------------------------------------------------------- listening


@contextmanager
def listening(address: str) -> Iterator[tuple[socket.socket, str]]:
    """Yield a listening socket and its actual address; raises `ConfigError` if binding fails.

    A stale Unix socket is replaced, but one that another process serves is not.
    """
    try:
        where = parse_address(address)
    except InvalidArgument as e:
        raise ConfigError(str(e)) from e
    path = where if isinstance(where, str) else ""
    try:
        if path:
            _remove_stale(Path(path))
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            target: Any = path
        else:
            host, port = parse_address(address)  # type: ignore[str-unpack]  # no path, so a pair
            dual_stack = host == ANY_HOST and socket.has_dualstack_ipv6()
            if host == ANY_HOST:
                host = "::" if dual_stack else "0.0.0.0"  # noqa: S104 - as requested
            family, _, _, _, target = socket.getaddrinfo(
                host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )[0]
            sock = socket.socket(family, socket.SOCK_STREAM)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if dual_stack:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    except OSError as e:
        raise ConfigError(f"cannot listen at {address}: {e.strerror or e}") from e
    try:
        try:
            sock.setblocking(False)
            sock.bind(target)
            sock.listen(_BACKLOG)
        except (OSError, OverflowError) as e:
            raise ConfigError(
                f"cannot listen at {address}: {getattr(e, 'strerror', None) or e}; "
                "is another process using it?"
            ) from e
        if not path:
            host, port = sock.getsockname()[:2]
            address = f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"
        try:
            yield sock, address
        finally:
            if path:
                Path(path).unlink(missing_ok=True)
    finally:
        sock.close()


def _remove_stale(path: Path) -> None:
    try:
        if not stat.S_ISSOCK(path.stat().st_mode):
            raise ConfigError(f"{path} exists and is not a socket; choose another path")
    except FileNotFoundError:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink(missing_ok=True)
        else:
            raise ConfigError(f"another process serves {path}; stop it or choose another path")


async def accept(listener: socket.socket) -> tuple[socket.socket, str]:
    """The next connection and its peer's address."""
    while True:
        await trio.lowlevel.wait_readable(listener)
        try:
            sock, source = listener.accept()
        except BlockingIOError, ConnectionAbortedError:
            continue
        sock.setblocking(False)
        with suppress(OSError):  # the peer may be gone again; reading will tell
            _tune(sock, bulk=True)
        if not isinstance(source, tuple):
            return sock, "unix"
        return sock, f"{source[0].removeprefix('::ffff:')}:{source[1]}"  # IPv4 on a dual stack


async def peek(sock: socket.socket) -> bytes:
    """Return the peer's first byte without consuming it; b"" at the end of the stream."""
    while True:
        try:
            return sock.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            await trio.lowlevel.wait_readable(sock)


# ------------------------------------------------------------------------------------------- pump


class Channel:
    """A socket and its `Connection`. One task receives, and another runs `send_loop`.

    After queueing frames, call `wake` to have the sender task write them in one system call on the
    next scheduler pass, or `flush` to write them now. `send_now` writes a single frame directly.
    """

    __slots__ = (
        "_blocked", "_drained", "_low", "_sender", "connection", "on_progress", "send_timeout",
        "sock",
    )  # fmt: skip

    def __init__(
        self,
        sock: socket.socket,
        connection: Connection,
        on_progress: Callable[[], None] | None = None,
        send_timeout: float = inf,
    ) -> None:
        """Take over a connected, non-blocking socket.

        The sender calls `on_progress` after each write, and waits `send_timeout` seconds for the
        peer.
        """
        self.sock = sock
        self.connection = connection
        self.on_progress = on_progress
        self._sender: Task | None = None  # the sender task, only while it sleeps on an empty queue
        self.send_timeout = send_timeout
        self._drained = False  # the last receive was small, so the socket is probably empty
        # SO_RCVLOWAT: bytes that make the socket readable; 0 = cannot be set.
        self._low = 0 if sock.family == socket.AF_UNIX else 1
        self._blocked = False  # the kernel's buffer is full, the sender waits for it

    @property
    def written(self) -> int:
        """The position in the send queue up to which the kernel has taken the bytes."""
        queue = self.connection.queue
        return queue.total - queue.size

    @property
    def is_inside_frame(self) -> bool:
        """Whether only a part of a frame has arrived."""
        return self.connection.decoder.is_inside_frame

    def close(self) -> None:
        """Close the socket and drop what was not sent; when neither task uses it any more."""
        self.sock.close()
        self.connection.release()

    def detach(self) -> ByteStream:
        """Continue as a stream with its own descriptor. `abort` still ends that stream."""
        if self.written < self.connection.queue.total:
            raise Unreachable("a lane cannot begin before the peer has taken all frames")
        self.connection.end_frames()
        return ByteStream(self.sock.dup())

    def abort(self) -> None:
        """Shut down both directions, so that the receiver sees the end of the stream."""
        with suppress(OSError):  # broken already: the receiver meets that
            self.sock.shutdown(socket.SHUT_RDWR)

    async def receive(self) -> list[Event]:
        """Events of the next bytes, perhaps none; raises `EOFError` at a clean end."""
        size = len(self.connection.next_buffer())
        if self._drained:
            await self._wait(size)
        else:
            await trio.lowlevel.checkpoint_if_cancelled()
        while (n := self._receive_nowait()) < 0:
            await self._wait(size)
        events = self.connection.received(n)
        if n == size:
            # A fast peer must not starve the other tasks, and a timeout must not lose the events.
            await trio.lowlevel.cancel_shielded_checkpoint()
        return events

    @property
    def trickles(self) -> bool:
        """Whether only small messages are arriving, so that `deliver` can be used."""
        return self._drained and self._low <= 1 and self.connection.idle

    async def deliver(self, handle: Callable[[list[Event]], bool]) -> None:
        """Pass events to `handle` while the channel `trickles` and `handle` returns True.

        This avoids waking the task (`dfs.system.scheduling.poller`). Errors are as for `receive`.
        """
        connection = self.connection
        decoder = connection.decoder

        def read() -> bool:
            n = self._receive_nowait()
            if n >= 0 and not handle(connection.received(n)):
                return False
            return self._drained and (decoder.vacant is not None or decoder.idle)

        await current_poller().serve(self.sock.fileno(), read)

    def _receive_nowait(self) -> int:
        """Receive into the connection's buffer; return the byte count, or -1 if none are ready."""
        connection = self.connection
        try:
            # `vacant`, if it is set, is what `next_buffer` would return, and saves that call.
            n = self.sock.recv_into(connection.decoder.vacant or connection.next_buffer())
        except BlockingIOError:
            return -1
        if not n:
            connection.eof()
            raise EOFError
        # After a few small messages the socket is nearly always empty: trying again right away
        # would cost a system call and an exception.  Bulk keeps coming.
        self._drained = n < SMALL_RECEIVE
        return n

    async def _wait(self, wanted: int) -> None:
        """Wait for data; within a large frame, wait for a large piece to reduce wake-ups."""
        if self._low:
            low = min(wanted, _GATHER) if wanted > _LARGE else 1
            if low != self._low:
                self._low = low
                self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, low)
        await trio.lowlevel.wait_readable(self.sock)

    async def send_loop(self) -> None:
        """Send the queued frames until cancelled or the socket fails with `OSError`.

        Raises `DeadlineExceeded` if the peer accepts no data for `send_timeout` seconds.
        """
        queue = self.connection.queue
        sock = self.sock
        sends = 0
        while True:
            batch = queue.batch()
            if not batch:
                sends = 0
                self._sender = current_task()
                await wait_task_rescheduled(self._unpark)
                continue
            try:
                n = sock.sendmsg(batch)
            except BlockingIOError:
                sends = 0
                await self._wait_writable()
                continue
            queue.sent(n)
            if self.on_progress is not None:
                self.on_progress()
            sends += 1
            if sends >= SENDS:
                sends = 0
                await trio.lowlevel.checkpoint()

    async def _wait_writable(self) -> None:
        """Wait for space in the kernel, which on a slow link can take longer than the timeout."""
        self._blocked = True
        try:
            while True:
                before = unacknowledged_bytes(self.sock)
                with trio.move_on_after(self.send_timeout):
                    await trio.lowlevel.wait_writable(self.sock)
                    return
                if unacknowledged_bytes(self.sock) == before:
                    raise DeadlineExceeded(
                        f"{self.connection.queue.total - self.written} bytes are queued for the"
                        f" peer, which has accepted none for {self.send_timeout:g} s"
                    )
        finally:
            self._blocked = False

    def _unpark(self, _: object) -> Abort:
        """Let trio cancel the sleeping sender task, which `wake` must then not reschedule."""
        self._sender = None
        return Abort.SUCCEEDED

    def wake(self) -> None:
        """Wake the sender task after queueing a frame."""
        sender = self._sender
        if sender is not None:
            self._sender = None
            reschedule(sender)

    def flush(self) -> None:
        """Send what is queued as far as the kernel takes it; the sender does the rest."""
        queue = self.connection.queue
        if self._blocked or not queue.size:
            return
        try:
            queue.sent(self.sock.sendmsg(queue.batch()))
        except OSError:  # full, or broken: the sender meets it again and deals with it
            self.wake()
            return
        if queue.size:
            self.wake()

    def send_now(self, priority: int, frame: bytes) -> None:
        """Queue a frame without data, and `flush`; where nothing waits, it needs no queue."""
        queue = self.connection.queue
        if queue.size:
            queue.put(priority, frame, (), 0)
            self.flush()
            return
        try:
            n = self.sock.send(frame)
        except OSError:  # as in `flush`
            n = 0
        size = len(frame)
        queue.total += size
        if n < size:
            queue.begun(frame, n)
            self.wake()
