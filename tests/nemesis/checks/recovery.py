"""When the faults end, everything works again without a person.

`faults/changes.py` checks that the changes of members make progress.
"""

from collections.abc import Iterable, Iterator

from tests.nemesis.history import UPDATES, Kind, Operation, Period, acknowledged, select

MOUNTED = {"bank", "queue", "log", "git", "service"}  # the workloads that go through a mount


def stuck_programs(
    history: list[Operation], expected: Iterable[tuple[str, str]], period: Period
) -> Iterator[str]:
    """Each pair of a machine and a program must run one whole round within the period."""
    for machine, program in expected:
        rounds = [
            each
            for each in select(history, Kind.ROUND)
            if (each.machine, each.workload) == (machine, program)
        ]
        if not any(_within(each, period) for each in rounds):
            errors = (each.error for each in reversed(rounds) if each.error)
            yield f"{program} does not run on {machine}; its last error: {next(errors, 'none')}"


def unreadable_keys(
    history: list[Operation], keys: set[tuple[str, str]], period: Period
) -> set[tuple[str, str]]:
    """Return the pairs of a workload and a key that no client has read within the period."""
    reads = (each for each in history if each.kind in (Kind.READ, Kind.LIST, Kind.COUNT))
    return keys - {(read.workload, read.key) for read in reads if _within(read, period)}


def needless_fences(history: list[Operation]) -> Iterator[str]:
    """A mount may end only if a rival took its lock, its files or its exclusivity."""
    for fence in select(history, Kind.FENCE):
        if not _had_rival(history, fence):
            yield f"the mount of {fence.machine} ended without a rival: {fence.value}"


def _had_rival(history: list[Operation], fence: Operation) -> bool:
    """Whether another machine has claimed something since the mount last proved that it had it.

    The history does not show the moment at which a call got its lock. A claim therefore counts even
    if it failed, so that a rightful fence is never reported.
    """
    claims = [each for each in history if _is_claim(each) and each.start < fence.start]
    held_since = {}
    for claim in claims:
        if claim.machine == fence.machine:
            held_since.setdefault((claim.workload, claim.key), claim.start)
            if claim.acknowledged and claim.kind is not Kind.COUNT:  # A cache can answer a read.
                held_since[claim.workload, claim.key] = claim.start
    for claim in claims:
        since = held_since.get((claim.workload, claim.key))
        last_seen = claim.end if claim.acknowledged else claim.failed or claim.start
        if claim.machine != fence.machine and since is not None and last_seen > since:
            return True
    return False


def _is_claim(operation: Operation) -> bool:
    if operation.workload in MOUNTED:
        return operation.kind in (*UPDATES, Kind.COUNT)  # SQLite counts under a shared lock.
    return operation.kind is Kind.EXCLUSIVE


def collected_bytes(history: list[Operation], period: Period) -> int:
    """Return the bytes of file data that garbage collection has deleted within the period."""
    return sum(each.value for each in acknowledged(history, Kind.COLLECT) if _within(each, period))


def _within(operation: Operation, period: Period) -> bool:
    return (
        period.start <= operation.start and operation.acknowledged and operation.end <= period.end
    )
