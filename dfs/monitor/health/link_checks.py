"""The check for links between nodes that lose packets, are slow, or fail again and again.

TCP finds the rate of a link by overflowing its queue, so a healthy link that is full also loses
packets and delays data. The rules tell the two apart by the traffic of the machines at both ends.

A *path* leads from one machine to another. An idle path carries too few packets for a verdict, so
the rules also judge all paths from a machine together, and all paths to it. A bad cable affects all
paths of its machine. The machine with the most evidence is therefore named first, and its paths
then no longer count against their other ends.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from statistics import fmean, median
from typing import NamedTuple

from dfs.daemon.links.history import INTERVAL, OUTAGE_WINDOW, SLOW_RATE, WINDOW
from dfs.daemon.links.sampler import machines_by_host, ports_by_host
from dfs.monitor.health.link_load import FULL_RATE, LinkLoad, estimate_loads, slot_of
from dfs.monitor.observation import ClusterObservation, Finding, RunningDaemon
from dfs.wire.reports.links import LinkReport, PacketLosses, PathReport

MAX_LOSS = 0.02
MIN_LOSSY_INTERVALS = 5
MIN_SLOW_INTERVALS = 4
MIN_OUTAGES = 3
FAST_RATE = 8 * SLOW_RATE  # TCP shares a full link more evenly than this
CONSTANT_WAIT = 0.9  # the share of an interval
FULL_LOSS = 0.6  # the share of small packets that a full link with a short queue can lose
MAX_NAMES = 3


class _LinkEnd:
    """A machine that has reported its links."""

    def __init__(self, node: str, loads: Mapping[int, LinkLoad]) -> None:
        self.node = node
        self._loads = loads
        self.overflow_in = fmean(_overflow(load.received, load.sent) for load in loads.values())
        self.overflow_out = fmean(_overflow(load.sent, load.received) for load in loads.values())

    def rate_around(self, age: float, *, only_sent: bool = False) -> float:
        """The highest rate at about that time. If it is unknown, the link may have been full."""
        slots = range(slot_of(age - 2 * INTERVAL), slot_of(age + 2 * INTERVAL) + 1)
        loads = filter(None, map(self._loads.get, slots))
        rates = (load.sent if only_sent else max(load.received, load.sent) for load in loads)
        return max(rates, default=FULL_RATE)

    def had_room(self, age: float) -> bool:
        """Whether one connection was so fast then that this link cannot have made another slow."""
        load = self._loads.get(slot_of(age))
        return load is not None and load.fastest >= FAST_RATE


class _NetworkPath(NamedTuple):
    source: _LinkEnd
    target: _LinkEnd
    report: PathReport
    awake: float  # seconds since the daemon at the target last started or was suspended

    def other_end(self, end: _LinkEnd) -> _LinkEnd:
        return self.target if end is self.source else self.source


_Evidence = Callable[[_NetworkPath], int]  # counts the events that speak against a path
_Verdict = Callable[[Sequence[_NetworkPath]], str]  # describes the fault of some paths, or is ""


def check_links(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield the findings about links that work, but badly."""
    paths: dict[_LinkEnd, list[_NetworkPath]] = defaultdict(list)
    for path in _working_paths(seen):
        paths[path.source].append(path)
        paths[path.target].append(path)
    yield from _blame(paths, lambda path: len(_outages(path)), _flapping)
    yield from _blame(paths, lambda path: len(_low_rates(path)), _slow)
    yield from _blame(paths, _lossy_intervals, _lossy)


def _working_paths(seen: ClusterObservation) -> Iterator[_NetworkPath]:
    """Leave out the paths that other checks explain: those that are cut, or end at a dead node."""
    host_of = {key: host for host, ports in ports_by_host(seen.map).items() for key in ports}
    machines = machines_by_host(seen.map)
    reporters: dict[str, RunningDaemon] = {}  # by host
    for daemon in seen.daemons():
        host = host_of.get((daemon.number, daemon.role))
        report = daemon.status.get("links")
        if host and report and report["traffic"]:
            reporters.setdefault(host, daemon)
    ends = _link_ends(machines, reporters)
    cut = {frozenset(host_of.get((d.number, d.role)) for d in pair) for pair in seen.cut_links()}
    for host, daemon in reporters.items():
        for other_host, path in daemon.status["links"]["paths"].items():
            if other_host in reporters and frozenset((host, other_host)) not in cut:
                awake = reporters[other_host].status["awake"]
                yield _NetworkPath(ends[machines[host]], ends[machines[other_host]], path, awake)


def _link_ends(
    machines: Mapping[str, str], reporters: Mapping[str, RunningDaemon]
) -> dict[str, _LinkEnd]:
    """Return the ends by machine. Both arguments are keyed by host."""
    reports: dict[str, list[LinkReport | None]] = defaultdict(list)
    names: dict[str, str] = {}
    for host, machine in machines.items():
        if daemon := reporters.get(host):
            names.setdefault(machine, daemon.node)
        reports[machine].append(daemon.status["links"] if daemon else None)
    loads = estimate_loads(reports)
    return {machine: _LinkEnd(node, loads[machine]) for machine, node in names.items()}


def _blame(
    paths: dict[_LinkEnd, list[_NetworkPath]], evidence: _Evidence, verdict: _Verdict
) -> Iterator[Finding]:
    blamed = set()
    for end in sorted(paths, key=lambda end: -sum(map(evidence, paths[end]))):
        unexplained = [path for path in paths[end] if path.other_end(end) not in blamed]
        suspects = [path for path in unexplained if evidence(path)]
        if not suspects:
            continue
        outgoing = [path for path in unexplained if path.source is end]
        incoming = [path for path in unexplained if path.target is end]
        groups = filter(None, (outgoing, incoming, *([path] for path in suspects)))
        if fault := next(filter(None, map(verdict, groups)), ""):
            blamed.add(end)
            peers = sorted({path.other_end(end).node for path in suspects})
            yield "LINK_DEGRADED", end.node, f"its link to {_some(peers)} {fault}"
            if len(peers) == 1:  # The fault can be at either end.
                yield "LINK_DEGRADED", peers[0], f"its link to {end.node} {fault}"


def _some(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + more


def _count_intervals(ages: Iterable[float]) -> int:
    """Count events on several paths once if they happened at the same time."""
    return len(set(map(slot_of, ages)))


def _outages(path: _NetworkPath) -> list[float]:
    """The ages of the outages since the other machine last started or was suspended."""
    return [age for age in path.report["outages"] if age < path.awake]


def _flapping(paths: Sequence[_NetworkPath]) -> str:
    recent = (ages for ages in map(_outages, paths) if ages and min(ages) < WINDOW)
    most = max(map(len, recent), default=0)
    if most < MIN_OUTAGES:
        return ""
    return f"was interrupted {most} times within {OUTAGE_WINDOW / 60:g} minutes"


def _low_rates(path: _NetworkPath) -> dict[float, float]:
    """The rate of the busier end by age, whenever it was low although data was waiting.

    A busy source explains no wait while it sends quickly to other machines. What it receives only
    delays acknowledgements, which slows the start of a transfer, but explains no constant wait.
    """
    rates = {}
    for age, share in path.report["waits"]:
        rate = path.target.rate_around(age)
        if not path.source.had_room(age):
            rate = max(rate, path.source.rate_around(age, only_sent=share >= CONSTANT_WAIT))
        if rate / share < SLOW_RATE:
            rates[age] = rate / share
    return rates


def _slow(paths: Sequence[_NetworkPath]) -> str:
    rates = {age: rate for path in paths for age, rate in _low_rates(path).items()}
    if _count_intervals(rates) < MIN_SLOW_INTERVALS:
        return ""
    # Other traffic of the peers inflates the rates, so the lowest ones are closest to the truth.
    rate = median(sorted(rates.values())[:MIN_SLOW_INTERVALS])
    return f"carries at most {rate * 8 / 1e6:.2g} Mbit/s"


def _overflow(rate: float, opposite_rate: float) -> float:
    """The loss that this much traffic could cause on a healthy link.

    Traffic in the opposite direction feigns a loss only if it displaces two packets: the
    acknowledgement, and the notice that the retransmission was a duplicate.
    """

    def loss_at(rate: float) -> float:
        return FULL_LOSS * min(1.0, rate / FULL_RATE) ** 2

    return loss_at(rate) + loss_at(opposite_rate) ** 2


def _lossy_intervals(path: _NetworkPath) -> int:
    return len(path.report["small"]["ages"]) + len(path.report["unqueued"]["ages"])


def _lossy(paths: Sequence[_NetworkPath]) -> str:
    overflowed = sum(
        path.report["small"]["sent"] * max(path.source.overflow_out, path.target.overflow_in)
        for path in paths
    )
    share = max(
        _excessive_loss([path.report["small"] for path in paths], overflowed),
        _excessive_loss([path.report["unqueued"] for path in paths], 0),
    )
    return f"loses {100 * share:.0f} % of the packets" if share else ""


def _excessive_loss(reports: Sequence[PacketLosses], overflowed: float) -> float:
    """The share of lost packets, or 0 if it is small, brief, or due to `overflowed` packets."""
    sent = sum(report["sent"] for report in reports)
    lost = sum(report["lost"] for report in reports)
    intervals = _count_intervals(age for report in reports for age in report["ages"])
    if intervals < MIN_LOSSY_INTERVALS or lost - overflowed < MAX_LOSS * sent:
        return 0.0
    return lost / max(1.0, sent, lost)
