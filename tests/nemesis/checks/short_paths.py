"""The short paths are in use during the faults, so that the other checks cover them too."""

from collections import Counter

from tests.nemesis.history import Kind, Operation, acknowledged


def uses(history: list[Operation]) -> Counter[str]:
    """Return the growth of each counter, in the measurements that lie wholly within a fault."""
    faults = acknowledged(history, Kind.FAULT)
    total = Counter()
    for growth in acknowledged(history, Kind.MEASURE):
        if any(fault.start <= growth.start and growth.end <= fault.end for fault in faults):
            total.update(growth.value)
    return total


def unused(history: list[Operation], counters: tuple[str, ...]) -> list[str]:
    found = uses(history)
    return [name for name in counters if not found[name]]
