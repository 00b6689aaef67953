"""The KV store under faults: no acknowledged write is lost, and no deleted value returns.

Each seed plays one schedule of `simulation` on 3 to 50 nodes: lost and late messages, retries,
crashes at any write, stopped nodes, full disks, skewed clocks, map transitions, restored disks and
days of virtual time.  A mutant that random schedules rarely expose also gets its schedule from
`directed`, with seed 49.
"""

from dfs.testing.kv.directed import SCHEDULES
from dfs.testing.kv.mutants import MUTANTS
from dfs.testing.kv.simulation import KvViolation, run_cores

__all__ = ["MUTANTS", "NAME", "run"]

NAME = "kv"
DIRECTED_SEED = 49


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    directed = SCHEDULES.get(mutant or "") if seed == DIRECTED_SEED else None
    try:
        if directed is not None:
            directed(mutant)
        run_cores(seed, mutant)
    except KvViolation as e:
        return [f"directed: {directed.__name__}: {e}" if directed else str(e)]
    return []
