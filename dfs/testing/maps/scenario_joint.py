"""The replicas of one partition move, and no read quorum misses a write.

A seed plays one trace of `joint_simulation` in every shape: disjoint and overlapping replica sets,
N of 3, 4 and 5, W = N, and R = N.
"""

from random import Random
from typing import TYPE_CHECKING

from dfs.cluster.changes.joint_quorum import RULES
from dfs.testing.maps import joint_mutants
from dfs.testing.maps.joint_simulation import SHAPES, JointSimulation

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["MUTANTS", "NAME", "run"]

NAME = "joint"
MUTANTS = {name: mutant[0] for name, mutant in joint_mutants.MUTANTS.items()}


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    """Run the traces of a seed; a mutant runs only in the shapes that must detect it."""
    world_class: Callable[..., JointSimulation] = JointSimulation
    rules = RULES
    shapes = tuple(SHAPES)
    if mutant is not None:
        _, world_class, rules, shapes, _ = joint_mutants.MUTANTS[mutant]
    found = []
    for shape in shapes:
        world = world_class(Random(seed), shape, rules)
        world.run()
        found += [f"{shape}: {name}, {count} times" for name, count in world.violations.items()]
    return found
