"""Turns readings of the kernel's TCP counters into a `LinkReport`. It does no I/O.

Kernels acknowledge and retransmit packets by themselves. A slow, paused or killed daemon therefore
leaves no trace here. `dfs.monitor.health.link_checks` judges the reports of both ends together.

A *path* leads from this machine to the machine of other nodes, which is named by the host in their
addresses. An *interval* is the time between two readings.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from math import inf

from dfs.system.network.tcp_table import InterfaceBytes, TcpConnection, TcpInfo
from dfs.wire.reports.links import LinkReport, PacketLosses, PathReport, TrafficSample

# All in seconds.
INTERVAL = 2.0
WINDOW = 60.0
OUTAGE_WINDOW = 300.0
MIN_OUTAGE = 2.0
SHORT_ROUND_TRIP = 0.001

SMALL_PACKET = 1000  # bytes on average
SMALL_QUEUE = 32 << 10  # bytes that any switch can hold
MIN_BULK = 1 << 20  # bytes of an interval that show how fast a connection is
MAX_WEIGHT = 20  # packets for which an interval counts, so that no burst decides the result
STUCK_TIMEOUTS = 2
MIN_WAITING = 0.5  # the share of an interval
SLOW_RATE = 12e6 / 8  # bytes per second; it includes a port that has fallen back to 10 Mbit/s

_UNUSED = TcpInfo._make(0 for _ in TcpInfo._fields)


@dataclass(slots=True)
class _PacketCount:
    sent: int = 0
    lost: int = 0  # negative if retransmissions of the previous interval turn out to be needless

    def add(self, before: TcpInfo, after: TcpInfo) -> None:
        self.sent += after.packets - before.packets
        self.lost += after.retransmitted - before.retransmitted
        self.lost -= after.duplicates - before.duplicates


@dataclass(slots=True)
class _PathInterval:
    small: _PacketCount = field(default_factory=_PacketCount)
    unqueued: _PacketCount = field(default_factory=_PacketCount)
    waiting: float = 0.0


@dataclass(slots=True)
class _LinkInterval:
    end: float
    seconds: float
    received: float = 0.0  # `TrafficSample` describes the rates.
    sent: float = 0.0
    from_clients: float = 0.0
    to_clients: float = 0.0
    fastest: float = 0.0
    paths: dict[str, _PathInterval] = field(default_factory=dict)

    def sample(self, now: float) -> TrafficSample:
        age = now - self.end
        return TrafficSample(
            age,
            received=self.received,
            sent=self.sent,
            from_clients=self.from_clients,
            to_clients=self.to_clients,
            fastest=self.fastest,
        )


class LinkHistory:
    """The recent past of all paths from one machine."""

    def __init__(self) -> None:
        self._read_at = -inf
        self._connections: dict[int, TcpInfo] = {}  # by cookie
        self._interfaces: Mapping[str, InterfaceBytes] = {}
        self._intervals: deque[_LinkInterval] = deque(maxlen=int(WINDOW / INTERVAL))
        self._silent: set[str] = set()  # the hosts with an outage now
        self._counted: set[int] = set()  # the connections that an earlier outage has left stuck
        self._outages: list[tuple[float, str]] = []  # start, host

    def add(
        self,
        now: float,
        paths: Mapping[str, Sequence[TcpConnection]],
        interfaces: Mapping[str, InterfaceBytes],
        clients: Sequence[TcpConnection] = (),
    ) -> None:
        """Record a reading of the connections to each host, the interfaces, and the clients."""
        were_silent = set(self._silent)
        self._track_outages(now, paths)
        # The average over a longer time could hide that the link was full in a part of it.
        if 0 < now - self._read_at < 3 * INTERVAL:
            interval = self._measure_traffic(now, interfaces, clients)
            for host in paths.keys() - self._silent - were_silent:
                interval.paths[host] = self._measure_path(paths[host], interval)
            self._intervals.append(interval)
        self._read_at = now
        self._interfaces = interfaces
        self._connections = {each.cookie: each.info for each in chain(clients, *paths.values())}

    def report(self, now: float) -> LinkReport:
        """Return the field `links` of `node.status`."""
        recent = [interval for interval in self._intervals if now - interval.end < WINDOW]
        outages = defaultdict(list)
        for start, host in self._outages:
            outages[host].append(now - start)
        paths = {}
        for host in sorted(set(outages).union(*(interval.paths for interval in recent))):
            by_age = {now - each.end: each.paths[host] for each in recent if host in each.paths}
            paths[host] = PathReport(
                small=_sum_losses((age, path.small) for age, path in by_age.items()),
                unqueued=_sum_losses((age, path.unqueued) for age, path in by_age.items()),
                waits=tuple((age, path.waiting) for age, path in by_age.items() if path.waiting),
                outages=tuple(outages[host]),
            )
        traffic = tuple(tuple(each.sample(now)) for each in recent)
        return LinkReport(traffic=traffic, paths=paths)

    def _track_outages(self, now: float, paths: Mapping[str, Sequence[TcpConnection]]) -> None:
        # A connection can stay stuck although its path works, for example if a firewall has
        # forgotten it. It must not turn every pause of the other connections into a new outage.
        counted = self._counted
        self._counted = set()
        for host, connections in paths.items():
            stuck = {c.cookie for c in connections if _is_stuck(c) and not _has_heard(c)}
            if any(map(_has_heard, connections)):
                self._silent.discard(host)
            elif host not in self._silent and stuck - counted:
                self._silent.add(host)
                self._outages.append((now, host))
                if self._intervals:  # The outage began then, and its losses must not count.
                    self._intervals[-1].paths.pop(host, None)
            self._counted |= stuck if host in self._silent else stuck & counted
        self._outages = [
            (start, host) for start, host in self._outages if now - start < OUTAGE_WINDOW
        ]

    def _measure_traffic(
        self, now: float, interfaces: Mapping[str, InterfaceBytes], clients: Iterable[TcpConnection]
    ) -> _LinkInterval:
        seconds = now - self._read_at
        interval = _LinkInterval(now, seconds)
        for name, after in interfaces.items():
            before = self._interfaces.get(name, after)
            interval.received = max(interval.received, (after.received - before.received) / seconds)
            interval.sent = max(interval.sent, (after.sent - before.sent) / seconds)
        for client in clients:
            earlier = self._connections.get(client.cookie, _UNUSED)
            interval.from_clients += (client.info.received_bytes - earlier.received_bytes) / seconds
            interval.to_clients += (client.info.sent_bytes - earlier.sent_bytes) / seconds
        return interval

    def _measure_path(
        self, connections: Iterable[TcpConnection], interval: _LinkInterval
    ) -> _PathInterval:
        path = _PathInterval()
        for connection in connections:
            before = self._connections.get(connection.cookie, _UNUSED)
            after = connection.info
            size = after.sent_bytes - before.sent_bytes
            busy_seconds = (after.busy_us - before.busy_us) / 1e6
            if size >= MIN_BULK and busy_seconds:
                interval.fastest = max(interval.fastest, size / busy_seconds)
            if not connection.established or not _shows_the_link(before, after):
                continue
            packets = after.packets - before.packets
            round_trip = after.round_trip_us / 1e6
            busy = busy_seconds / interval.seconds
            if size <= SMALL_PACKET * packets:
                path.small.add(before, after)
            elif round_trip < SHORT_ROUND_TRIP and round_trip * interval.sent < SMALL_QUEUE:
                path.unqueued.add(before, after)
            elif after.unsent_bytes and busy >= MIN_WAITING and after.delivery_rate < SLOW_RATE:
                path.waiting = max(path.waiting, min(1.0, busy))
        return path


def _has_heard(connection: TcpConnection) -> bool:
    silence = min(connection.info.since_ack_ms, connection.info.since_data_ms) / 1000
    return connection.established and silence < MIN_OUTAGE


def _is_stuck(connection: TcpConnection) -> bool:
    # The first timeout of a handshake already takes a second.
    return connection.info.timeouts >= (STUCK_TIMEOUTS if connection.established else 1)


def _shows_the_link(before: TcpInfo, after: TcpInfo) -> bool:
    """Whether a connection was held up neither by an outage nor by the receiving process."""
    return (
        max(before.timeouts, after.timeouts) < STUCK_TIMEOUTS
        and after.receiver_limited_us == before.receiver_limited_us
        and after.packets >= before.packets  # The counter has 32 bits.
    )


def _sum_losses(counts: Iterable[tuple[float, _PacketCount]]) -> PacketLosses:
    report = PacketLosses(sent=0.0, lost=0.0, ages=())
    for age, packets in counts:
        weight = MAX_WEIGHT / max(MAX_WEIGHT, packets.sent)
        report["sent"] += weight * packets.sent
        report["lost"] += weight * packets.lost
        if packets.lost > 0:
            report["ages"] += (age,)
    return report
