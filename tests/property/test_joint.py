"""Transitions lose no acknowledged write and show no stale read, whatever is late, lost or dead."""

from collections import Counter
from random import Random

import pytest

from dfs.cluster.changes.joint_quorum import RULES
from dfs.testing.maps.joint_mutants import MUTANTS
from dfs.testing.maps.joint_simulation import SHAPES, JointSimulation
from tests.property.joint_stories import STORIES, ScriptedTransition
from tests.support.plugins.pinned import expect_violation

TRACES = 300


@pytest.mark.parametrize("shape", SHAPES)
def test_a_few_traces_keep_the_invariants(shape):
    for seed in range(TRACES, TRACES + 10):
        world = JointSimulation(Random(seed), shape)
        world.run()
        assert not world.violations, f"seed {seed} of {shape}"


@pytest.mark.full
@pytest.mark.parametrize("shape", SHAPES)
def test_no_trace_violates_anything(shape):
    ends = Counter()

    class Counted(JointSimulation):
        def _finish(self):
            ends[self.present] += 1
            super()._finish()

    for seed in range(TRACES):
        world = Counted(Random(seed), shape)
        world.run()
        assert not world.violations, f"seed {seed} of {shape}"
        ends["acked"] += world.acked > 0
    # the faults did not keep the transition from happening while they went on
    assert ends[2] + ends[3] > TRACES / 50
    assert ends["acked"] > TRACES / 2


# The last good seed of each mutant in each of its shapes.  `MUTANTS` names the violated invariant.
SEEDS = {
    "pushed": {"disjoint": 7},
    "noreadfence": {"disjoint": 3, "five": 73},
    "witnesses": {"disjoint": 59, "write-all": 59},
    "holds": {"disjoint": 12, "overlapping": 66},
    "since": {"disjoint": 3, "five": 73},
    "nofence": {"disjoint": 0, "five": 73},
    "nowritefence": {"disjoint": 0},
    "noreaderfence": {"disjoint": 0},
    "m3": {"overlapping": 0},
    "begun": {"disjoint": 14, "overlapping": 6},
    "notbegun": {"disjoint": 0},
    "onlyold": {"disjoint": 0},
    "onlynew": {"disjoint": 0},
    "earlyread": {"disjoint": 20},
    "lateread": {"disjoint": 0},
}
CASES = [(name, shape) for name, mutant in MUTANTS.items() for shape in mutant[3]]


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize(("name", "shape"), [case for case in CASES if case[0] not in STORIES])
def test_every_common_mutant_is_caught(name, shape):
    _, world_class, rules, _, invariant = MUTANTS[name]

    def trial(seed):
        world = world_class(Random(seed), shape, rules)
        world.run()
        return list(world.violations)

    expect_violation(trial, SEEDS[name][shape], invariant, seeds=range(10_000))


@pytest.mark.parametrize(("name", "shape"), [case for case in CASES if case[0] in STORIES])
def test_a_story_keeps_the_invariants_and_exposes_its_rare_mutant(name, shape):
    _, world_class, rules, _, invariant = MUTANTS[name]

    class Broken(ScriptedTransition, world_class):
        pass

    correct, broken = ScriptedTransition(shape, RULES), Broken(shape, rules)
    STORIES[name](correct)
    STORIES[name](broken)
    assert not correct.violations
    assert invariant in broken.violations


@pytest.mark.full
def test_a_dead_member_of_the_old_set_blocks_nothing():
    died = 0
    for seed in range(TRACES):
        world = JointSimulation(Random(seed), "disjoint")
        world._die()
        world.run()
        died += len(world.dead)
        assert world.present == 3
        assert not world.violations
    assert died == TRACES


def test_a_dead_majority_of_the_old_set_blocks_the_transition():
    """The check of M4 can fail."""
    world = JointSimulation(Random(1), "disjoint", deaths=2)
    world.dead.update(world.old[:2])
    world.run()
    assert world.violations["M4 stuck"]
