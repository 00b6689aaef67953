"""Links of limited rate, and the connections whose bytes cross them.

Bytes flow like a fluid. The busy connections of a link share its rate equally, as ideal TCP would,
and a connection that is limited elsewhere leaves the rest to the others. Within a connection, a
higher priority overtakes only frames that have not begun. Nothing here is random.
"""

from bisect import insort
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from math import inf

import trio

from dfs.rpc.flow.progress import ConnectionProgress
from dfs.rpc.flow.traffic_class import TrafficClass
from dfs.rpc.timers import Timer, Timers

OVERHEAD = 128  # bytes of a message for the headers of its frame, TLS, TCP, IP and Ethernet
_RESOLUTION = 1e-7  # seconds; a frame that needs less time has arrived


@dataclass(eq=False, slots=True)
class LinkDirection:
    """One direction of a link."""

    rate: float  # bytes per second
    carried: float = 0.0  # bytes
    delay: float = 0.0  # seconds from the last byte of a frame until its delivery


class SimLink:
    """A full-duplex cable between the endpoints in `names` and all others."""

    def __init__(self, traffic: LinkTraffic, rate: float, names: Iterable[str]) -> None:
        self.names = set(names)
        self.up = LinkDirection(rate)
        self.down = LinkDirection(rate)
        self._traffic = traffic

    def set_rate(self, rate: float) -> None:
        """Change the bytes per second of both directions, also for frames under way."""
        self._traffic.advance()
        self.up.rate = self.down.rate = rate
        self._traffic.share()


@dataclass(eq=False, slots=True)
class SimFrame:
    """A message on its way over links."""

    size: int
    priority: int
    deliver: Callable[[], None]
    moved: float = 0.0  # bytes


class SimFlow:
    """One direction of a connection."""

    def __init__(self, path: list[LinkDirection], is_cut: Callable[[], bool]) -> None:
        self.path = path
        self.is_cut = is_cut
        self.frames: list[SimFrame] = []  # The first one has begun.
        self.rate = 0.0
        self.moved_at = -inf

    def withdraw(self, frame: SimFrame | None) -> None:
        """Remove a frame, unless it has begun."""
        if frame is not None and frame in self.frames[1:]:
            self.frames.remove(frame)


class SimConnection:
    """A client's connection that crosses at least one link."""

    def __init__(
        self,
        traffic: LinkTraffic,
        traffic_class: TrafficClass,
        client: str,
        server: str,
        is_cut: Callable[[], bool],
    ) -> None:
        self.traffic_class = traffic_class
        self.ends = client, server
        self.dropped = False  # silently, so that neither end knows
        self.requests = SimFlow(traffic.path(client, server), lambda: self.dropped or is_cut())
        self.replies = SimFlow(traffic.path(server, client), self.requests.is_cut)
        self.progress = ConnectionProgress()
        self._traffic = traffic

    def sample(self) -> None:
        """Bring `progress` up to date."""
        self._traffic.advance()
        self.progress.acknowledged_at = self.requests.moved_at
        self.progress.note_received(self.replies.moved_at, partial=bool(self.replies.frames))

    def reset(self) -> None:
        """Lose all frames, and go on as a new connection."""
        self._traffic.advance()
        self.dropped = False
        self.requests.frames.clear()
        self.replies.frames.clear()
        self._traffic.share()


class LinkTraffic:
    """Moves the frames of all flows over all links."""

    def __init__(self, timers: Timers) -> None:
        self.links: list[SimLink] = []
        self._timers = timers
        self._timer: Timer | None = None
        self._busy: dict[SimFlow, None] = {}
        self._advanced_at = 0.0

    def path(self, source: str, target: str) -> list[LinkDirection]:
        """What a message between two endpoints crosses."""
        return [
            link.up if source in link.names else link.down
            for link in self.links
            if (source in link.names) != (target in link.names)
        ]

    def send(self, flow: SimFlow, frame: SimFrame) -> None:
        """Queue a frame, whose `deliver` is called when its last byte has crossed."""
        if flow.is_cut():
            return
        if flow.frames:
            insort(flow.frames, frame, lo=1, key=lambda queued: queued.priority)
            return
        self.advance()
        flow.frames.append(frame)
        self._busy[flow] = None
        self.share()

    def advance(self) -> None:
        """Account for the bytes that have moved since the last call."""
        now = trio.current_time()
        seconds = now - self._advanced_at
        self._advanced_at = now
        if not seconds:
            return
        for flow in self._busy:
            frame = flow.frames[0]
            moved = min(flow.rate * seconds, frame.size - frame.moved)
            frame.moved += moved
            flow.moved_at = now
            for direction in flow.path:
                direction.carried += moved

    def apply_cuts(self) -> None:
        """Lose the frames of the flows that a fault has just cut."""
        if not self._busy:
            return
        self.advance()
        for flow in self._busy:
            if flow.is_cut():
                flow.frames.clear()
        self.share()

    def share(self) -> None:
        """Give each flow its max-min fair rate, and wait for the next frame to arrive."""
        self._busy = {flow: None for flow in self._busy if flow.frames}
        flows = list(self._busy)
        spare = {way: way.rate for link in self.links for way in (link.up, link.down)}
        while flows:
            users = Counter([way for flow in flows for way in flow.path])
            shares = {way: spare[way] / count for way, count in users.items()}
            bottleneck = min(shares, key=shares.__getitem__)
            for flow in flows:
                if bottleneck in flow.path:
                    flow.rate = shares[bottleneck]
                    for way in flow.path:
                        spare[way] -= flow.rate
            flows = [flow for flow in flows if bottleneck not in flow.path]
        if self._timer is not None:
            self._timers.cancel(self._timer)
        if self._busy:
            when = self._advanced_at + min(map(_seconds_left, self._busy))
            self._timer = self._timers.at(when, self._deliver)

    def _deliver(self) -> None:
        self.advance()
        arrived = [
            (flow, flow.frames.pop(0)) for flow in self._busy if _seconds_left(flow) < _RESOLUTION
        ]
        self.share()
        for flow, frame in arrived:
            frame.moved = frame.size
            if delay := sum(way.delay for way in flow.path):
                self._timers.at(self._advanced_at + delay, frame.deliver)
            else:
                frame.deliver()


def _seconds_left(flow: SimFlow) -> float:
    frame = flow.frames[0]
    return (frame.size - frame.moved) / flow.rate
