"""The most that the link of each machine may have carried, from the reports of its daemons.

A daemon in a container sees only the container's traffic, but shares the link with the machine's
other daemons and mounts. The traffic of a machine's daemons is therefore added up. A mount in a
container reports nothing, and its address does not show its machine. All traffic between clients
and other machines thus counts as well.

A *slot* numbers the intervals of the reports backwards from now.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from dfs.daemon.links.history import INTERVAL, WINDOW
from dfs.wire.reports.links import LinkReport, TrafficSample

FULL_RATE = 20e6 / 8  # bytes per second that fill the slowest link that a node should have
_UNKNOWN = TrafficSample(0.0, received=FULL_RATE, sent=FULL_RATE)


@dataclass(slots=True)
class LinkLoad:
    """The bytes per second on a machine's link in one slot."""

    received: float
    sent: float
    fastest: float  # see `TrafficSample`


def slot_of(age: float) -> int:
    """Return the slot of an interval that ended so many seconds ago."""
    return int(age // INTERVAL)


def estimate_loads(
    reports: Mapping[str, Sequence[LinkReport | None]],
) -> dict[str, dict[int, LinkLoad]]:
    """Return each machine's load by slot. `reports` has an entry for each host of a machine."""
    has_containers = any(len(own) > 1 for own in reports.values())
    hosts = {machine: [*map(_by_slot, own)] for machine, own in reports.items()}
    loads: dict[str, dict[int, LinkLoad]] = {machine: {} for machine in reports}
    for slot in range(slot_of(WINDOW)):
        totals = {
            machine: _add_up(host.get(slot, _UNKNOWN) for host in own)
            for machine, own in hosts.items()
            if any(slot in host for host in own)
        }
        cluster = _add_up(totals.values())
        for machine, total in totals.items():
            load = loads[machine][slot] = LinkLoad(total.received, total.sent, total.fastest)
            if has_containers:
                load.received += cluster.to_clients - total.to_clients
                load.sent += cluster.from_clients - total.from_clients
    return loads


def _by_slot(report: LinkReport | None) -> dict[int, TrafficSample]:
    known = len(TrafficSample._fields)  # A later release may append fields.
    samples = [TrafficSample(*fields[:known]) for fields in report["traffic"]] if report else []
    # A late reading leaves a slot empty, and its interval covers that slot too.
    covered = {slot_of(sample.age) + 1: sample for sample in samples}
    return covered | {slot_of(sample.age): sample for sample in samples}


def _add_up(samples: Iterable[TrafficSample]) -> TrafficSample:
    samples = list(samples)
    return TrafficSample(
        age=0.0,
        received=sum(sample.received for sample in samples),
        sent=sum(sample.sent for sample in samples),
        from_clients=sum(sample.from_clients for sample in samples),
        to_clients=sum(sample.to_clients for sample in samples),
        fastest=max((sample.fastest for sample in samples), default=0.0),
    )
