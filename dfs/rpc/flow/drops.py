"""Finds connections that a firewall or a NAT has forgotten without telling either end.

A connection counts as dropped if the peer's host acknowledges nothing on it, but accepts a new
one. Only kernels take part in that test, so a paused or starved process never fails it. A host that
accepts no connection either is cut off, and its connections may outlive the outage.
"""

import logging
import socket
from collections.abc import Callable
from math import inf

import trio

from dfs.errors import Unreachable
from dfs.rpc.flow.tcp_state import read_tcp_state, set_keepalive
from dfs.rpc.latency import MARGIN, Latency
from dfs.rpc.transport import connect

log = logging.getLogger(__name__)

QUIET = 1.0  # seconds without a segment, after which the kernel probes the peer
DROP_TIMEOUT = 2.2  # seconds from then on, which are enough for three probes
_SUSPICION = 0.2  # the share of that time after which the other tests begin
_LAST_CHANCE = 1.1  # seconds for an answer after a new connection has succeeded
_POLL = 0.25  # seconds


class DropDetector:
    """The state that all connections of an endpoint share."""

    def __init__(self, now: Callable[[], float]) -> None:
        # The silences from which connections have recovered. On an overloaded link, TCP often
        # loses several retransmissions in a row, and only a much longer silence means anything.
        self.stalls = Latency(now)
        self.watches: set[DropWatch] = set()


class DropWatch:
    """Tests one TCP connection on demand."""

    def __init__(self, detector: DropDetector, sock: socket.socket, address: str) -> None:
        self._detector = detector
        self._sock = sock
        self._address = address
        self._asked = trio.Event()
        self._connected_at = inf  # when a new connection succeeded during this test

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
        await trio.sleep(max(0.0, QUIET - before.quiet_seconds))
        state = read_tcp_state(self._sock)
        if state.segments_received != before.segments_received:
            return False
        stalls = self._detector.stalls
        probed_at = trio.current_time()
        is_suspect = is_dropped = False
        self._connected_at = inf
        set_keepalive(self._sock, quick=True)
        async with trio.open_nursery() as nursery:
            while not is_dropped:
                had_loss = state.retransmissions > 1 or state.unanswered_probes > 1
                await trio.sleep(_POLL)
                now = trio.current_time()  # first, because the process may be paused at any time
                state = read_tcp_state(self._sock)
                if state.segments_received != before.segments_received or not state.awaits_answer:
                    if had_loss:
                        stalls.note(QUIET + now - probed_at)
                    break
                waited = now - probed_at - MARGIN * state.round_trip_us / 1e6
                timeout = stalls.stretch(DROP_TIMEOUT)
                if not is_suspect and waited >= _SUSPICION * timeout:
                    is_suspect = True
                    nursery.start_soon(self._connect_again)
                    # A firewall forgets all connections at once. An operation that found that out
                    # for one after the other would stall several times.
                    for watch in self._detector.watches:
                        watch.check()
                is_dropped = waited >= timeout and now >= self._connected_at + _LAST_CHANCE
            nursery.cancel_scope.cancel()
        set_keepalive(self._sock, quick=False)
        return is_dropped

    async def _connect_again(self) -> None:
        while True:
            try:
                sock = await connect(self._address, bulk=False)
            except Unreachable as e:
                log.debug("%s", e)
                await trio.sleep(QUIET)
            else:
                sock.close()
                self._connected_at = trio.current_time()
                return
