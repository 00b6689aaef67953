"""COMPAT(0.1), COMPAT(0.2): released ways to use the mutants of the simulator."""

from typing import ClassVar

from dfs.metadata.journal.replica import PaxosReplica
from dfs.testing.journal.mutants import BROKEN, replica_class
from dfs.testing.sync import scenario_sync


class JournalMutants:
    """The replica classes by the name of their fault."""

    CLASSES: ClassVar[dict[str, type[PaxosReplica]]] = {
        name: replica_class(name) for name in BROKEN
    }


def find_sync_seed(mutant: str, seeds: range) -> int | None:
    """Return the first seed with which the sync scenario exposes a mutant."""
    return next((seed for seed in seeds if scenario_sync.run(seed, mutant=mutant)), None)
