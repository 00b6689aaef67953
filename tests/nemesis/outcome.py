"""The result of a run, with its counts of operations and faults."""

from collections import Counter
from dataclasses import dataclass

from tests.nemesis.checks import recovery, safety, short_paths
from tests.nemesis.history import CALLS, Kind, Operation, Period, acknowledged, select


@dataclass(frozen=True)
class Outcome:
    history: list[Operation]
    faults: Period
    exits: list[str]  # of the daemons that ended by themselves
    counters: tuple[str, ...] = ()  # that must have grown during a fault

    def violations(self) -> list[str]:
        found = [*safety.violations(self.history), *recovery.needless_fences(self.history)]
        if not recovery.collected_bytes(self.history, self.faults):
            found.append("garbage collection deleted no file data during the faults")
        for name in short_paths.unused(self.history, self.counters):
            found.append(f"the database's mount counted no {name} during a fault")
        return found

    def summary(self) -> str:
        calls = [each for each in self.history if each.kind in CALLS]
        succeeded = Counter(call.workload for call in calls if call.acknowledged)
        failed = Counter(call.workload for call in calls if not call.acknowledged)
        faults = Counter(fault.workload for fault in select(self.history, Kind.FAULT))
        collected = recovery.collected_bytes(self.history, self.faults)
        uses = short_paths.uses(self.history)
        lines = [
            f"operations: {succeeded.total()} acknowledged, {failed.total()} failed or unknown",
            *(f"  {name:24}{succeeded[name]:7}{failed[name]:7}" for name in succeeded | failed),
            f"faults: {faults.total()} in {self.faults.end - self.faults.start:.0f} s",
            *(f"  {name:24}{count:7}" for name, count in sorted(faults.items())),
            f"completed changes of members: {len(acknowledged(self.history, Kind.CHANGE))}",
            f"fenced mounts: {len(select(self.history, Kind.FENCE))}",
            f"garbage deleted during the faults: {collected} bytes",
            "short paths of the database's mount during the faults:",
            *(f"  {name:24}{count:7}" for name, count in sorted(uses.items())),
            f"daemons that ended by themselves: {len(self.exits)}",
            *(f"  {line}" for line in dict.fromkeys(self.exits)),
            *map(self._describe_stall, select(self.history, Kind.STALL)),
        ]
        return "\n".join(lines)

    def _describe_stall(self, stall: Operation) -> str:
        faults = select(self.history, Kind.FAULT)
        causes = [x.workload for x in faults if x.start < stall.end and stall.start - 1 < x.end]
        return (
            f"slow: {stall.value} of {stall.workload} took {stall.end - stall.start:.1f} s,"
            f" during {', '.join(causes) or 'no fault'}"
        )
