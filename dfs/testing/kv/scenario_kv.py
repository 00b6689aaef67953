"""Registers under faults: nothing acknowledged is lost, nothing deleted is back, reads only go on.

Each seed plays one schedule of `dfs.testing.kv.simulation`: 3 to 50 nodes, clients with contexts and
resends, lost and late messages, crashes at any write, stopped nodes, full disks, skewed clocks,
changes of the map in their phases, old disk states that come back, days that pass.  A mutant that
takes more luck than that is also played its schedule of `dfs.testing.kv.directed`, with seed 49.
"""

from dfs.testing.kv.directed import SCHEDULES
from dfs.testing.kv.mutants import MUTANTS
from dfs.testing.kv.simulation import KvViolation, run_cores

__all__ = ["MUTANTS", "NAME", "run"]

NAME = "kv"
DIRECTED_SEED = 49


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    """Violations of the schedule of a seed; empty is good."""
    directed = SCHEDULES.get(mutant or "") if seed == DIRECTED_SEED else None
    try:
        if directed is not None:
            directed(mutant)
        run_cores(seed, mutant)
    except KvViolation as e:
        return [f"directed: {directed.__name__}: {e}" if directed else str(e)]
    return []
