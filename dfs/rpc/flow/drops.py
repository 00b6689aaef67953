"""Finds connections that a firewall or a NAT has forgotten without telling either end.

A connection counts as dropped if the peer's host acknowledges nothing on it, but accepts a new
one. Only kernels take part in that test, so a paused or starved process never fails it. A host that
accepts no connection either is cut off, and its connections may outlive the outage.

When dozens of connections overfill a slow link, TCP loses several retransmissions in a row, and a
live connection is silent for many seconds. An endpoint that has just seen such loss waits longer,
unless all its connections are silent together, which loss does not explain. The longer wait also
ends when the path proves *clear*: many handshakes in a row meet neither loss nor a queue.

When an endpoint suspects one connection, it tests all its others at the same time.
"""

import logging
import socket
from math import inf

import trio

from dfs.errors import Unreachable
from dfs.rpc.flow.tcp_state import TcpState, read_tcp_state, set_keepalive
from dfs.rpc.transport import connect

log = logging.getLogger(__name__)

QUIET = 1.0  # seconds without a segment, after which the kernel probes the peer
DROP_TIMEOUT = 2.2  # seconds from then on, which are enough for three probes
CONGESTED_TIMEOUT = 15.0  # the same after heavy loss; enough for six retransmissions
_SUSPICION = 0.2  # the share of that time after which the other tests begin
_ROUND_TRIPS = 4  # that are added to these times
_HEAVY_LOSS = 0.05  # of the segments
_FEW_SEGMENTS = 100  # in a second; a faster connection repairs its losses without a pause
_LAST_CHANCE = 1.1  # seconds for an answer after a new connection has succeeded
_ENOUGH_CONNECTIONS = 3  # that do not all lose their probes by chance
_HANDSHAKES = 20  # in a row, which prove a path clear
_CLEAR_WITHIN = 1.0  # seconds for all of them; TCP repeats a lost one no sooner
_POLL = 0.25  # seconds


class DropDetector:
    """The state that all connections of an endpoint share."""

    def __init__(self) -> None:
        self.watches: set[DropWatch] = set()
        self._congested_until = -inf

    def note_congestion(self) -> None:
        """Record that a live connection suffers heavy loss."""
        self._congested_until = trio.current_time() + CONGESTED_TIMEOUT

    def has_seen_loss(self, since: float) -> bool:
        """Whether `note_congestion` was called from that time of trio's clock on."""
        return self._congested_until >= since + CONGESTED_TIMEOUT

    def drop_timeout(self) -> float:
        """The seconds for which the probes of a connection may go unanswered."""
        timeout = self.stretch(DROP_TIMEOUT)
        if timeout > DROP_TIMEOUT:
            old = [watch for watch in self.watches if watch.age > QUIET + DROP_TIMEOUT]
            if len(old) >= _ENOUGH_CONNECTIONS and all(watch.is_silent() for watch in old):
                self._congested_until = -inf
                return DROP_TIMEOUT
        return timeout

    def stretch(self, timeout: float) -> float:
        """Lengthen a wait for packets while the network is congested."""
        is_congested = trio.current_time() < self._congested_until
        return max(timeout, CONGESTED_TIMEOUT) if is_congested else timeout


def shows_congestion(earlier: TcpState, later: TcpState, seconds: float) -> bool:
    """Whether a connection was slow and lossy. TCP causes some loss on every full link."""
    lost = later.segments_retransmitted - earlier.segments_retransmitted
    sent = later.data_segments_sent - earlier.data_segments_sent
    return lost >= max(2, _HEAVY_LOSS * sent) and sent < _FEW_SEGMENTS * seconds


class DropWatch:
    """Tests one TCP connection on demand."""

    def __init__(self, detector: DropDetector, sock: socket.socket, address: str) -> None:
        self._detector = detector
        self._sock = sock
        self._address = address
        self._asked = trio.Event()
        self._connected_at = inf  # when a new connection succeeded during this test
        self._is_clear = False  # whether the path has proved clear during this test
        self._last_alive = read_tcp_state(sock)
        self._opened_at = self._last_alive_at = trio.current_time()

    @property
    def age(self) -> float:
        """Seconds since the connection was opened."""
        return trio.current_time() - self._opened_at

    def is_silent(self) -> bool:
        """Whether the peer's host has left several packets in a row unanswered."""
        state = read_tcp_state(self._sock)
        missed = max(state.retransmissions, state.unanswered_probes)
        return missed > 1 and state.quiet_seconds > DROP_TIMEOUT

    def check(self) -> None:
        """Start a test, unless one is running."""
        self._asked.set()

    async def wait_until_dropped(self) -> None:
        """Run the tests, and return when one fails."""
        self._detector.watches.add(self)
        try:
            while True:
                await self._asked.wait()
                if await self._is_dropped():
                    return
                self._asked = trio.Event()
        finally:
            self._detector.watches.remove(self)

    async def _is_dropped(self) -> bool:
        before = read_tcp_state(self._sock)
        self._note_loss(before)
        await trio.sleep(max(0.0, QUIET - before.quiet_seconds))
        state = read_tcp_state(self._sock)
        if state.segments_received != before.segments_received:
            self._note_loss(state)
            return False
        probed_at = trio.current_time()
        is_suspect = is_dropped = False
        self._connected_at = inf
        self._is_clear = False
        set_keepalive(self._sock, quick=True)
        async with trio.open_nursery() as nursery:
            while not is_dropped:
                had_loss = state.retransmissions > 1 or state.unanswered_probes > 1
                await trio.sleep(_POLL)
                now = trio.current_time()  # first, because the process may be paused at any time
                state = read_tcp_state(self._sock)
                if state.segments_received != before.segments_received or not state.awaits_answer:
                    if had_loss:
                        self._detector.note_congestion()
                    break
                waited = now - probed_at - _ROUND_TRIPS * state.round_trip_us / 1e6
                timeout = DROP_TIMEOUT if self._is_clear else self._detector.drop_timeout()
                if not is_suspect and waited >= _SUSPICION * DROP_TIMEOUT:
                    is_suspect = True
                    nursery.start_soon(self._test_path)
                    # A firewall forgets all connections at once. An operation that found that out
                    # for one after the other would stall several times.
                    for watch in self._detector.watches:
                        watch.check()
                is_dropped = waited >= timeout and now >= self._connected_at + _LAST_CHANCE
            nursery.cancel_scope.cancel()
        set_keepalive(self._sock, quick=False)
        return is_dropped

    def _note_loss(self, state: TcpState) -> None:
        now = trio.current_time()
        if state.retransmissions or state.quiet_seconds > QUIET:  # A drop may be the cause.
            return
        if shows_congestion(self._last_alive, state, now - self._last_alive_at):
            self._detector.note_congestion()
        self._last_alive = state
        self._last_alive_at = now

    async def _test_path(self) -> None:
        await self._connect_again()
        self._connected_at = trio.current_time()
        while self._detector.drop_timeout() > DROP_TIMEOUT:
            began = trio.current_time()
            with trio.move_on_after(_CLEAR_WITHIN) as limit:
                for _ in range(_HANDSHAKES):
                    await self._connect_again()
            await trio.sleep(_LAST_CHANCE)
            # A full queue may let short packets pass, so the other connections must agree.
            if not (limit.cancelled_caught or self._detector.has_seen_loss(began)):
                self._is_clear = True
                return

    async def _connect_again(self) -> None:
        while True:
            try:
                sock = await connect(self._address, bulk=False)
            except Unreachable as e:
                log.debug("%s", e)
                await trio.sleep(QUIET)
            else:
                sock.close()
                return
