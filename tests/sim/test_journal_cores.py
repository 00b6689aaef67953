"""Journal replicas under the random scheduler of `dfs.testing.journal.simulation`."""

import pytest

from dfs.testing.journal.mutants import MUTANTS
from dfs.testing.journal.simulation import run_cores
from tests.support.plugins.pinned import expect_violation

# These take hundreds of schedules; tests/unit/metadata/journal/test_directed.py finds them at once.
RARE = {"noprep", "atonce", "vote", "ownack", "forgetful", "staleconfirm", "yesman", "selfconfirm"}
RARE |= {"undisturbed"}  # no client there forms entries that count on those before

PINS = {
    "alpha": (13, "liveness: "),
    "early": (5, "liveness: "),
    "genesis": (0, "agreement: two entries are chosen"),
    "hasty": (23, "agreement: two entries are chosen"),
    "later": (53, "agreement: two entries are chosen"),
    "learned": (1, "confirmed at"),
    "nocas": (25, "liveness: "),
    "nocatchup": (0, "are missing"),
    "nopush": (1, "liveness: "),
    "norecover": (13, "confirmed at"),
    "nostep": (0, "raised the alarm"),
    "oldsize": (20, "liveness: "),
    "onejournal": (1, "liveness: "),
    "removed": (53, "agreement: two entries are chosen"),
}


@pytest.mark.parametrize("seed", range(60, 64))
def test_replicas_agree(seed):
    assert any(run_cores(seed).history)


@pytest.mark.full
def test_replicas_agree_under_faults_and_membership_changes():
    operations = changes = amnesias = trims = 0
    for seed in range(60):
        world = run_cores(seed)
        operations += len(world.results)
        changes += world.changes
        amnesias += world.amnesias
        trims += world.trims
    assert operations > 1000, "the schedules do next to nothing"
    assert changes > 50
    assert amnesias > 50
    assert trims > 100


def test_the_same_seed_gives_the_same_schedule():
    first, second = run_cores(7), run_cores(7)
    assert first.results == second.results
    assert first.history == second.history


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", PINS)
def test_mutants_are_caught(mutant):
    expect_violation(lambda seed: run_cores(seed, mutant), *PINS[mutant])


def test_every_mutant_has_a_test():
    assert PINS.keys() | RARE == MUTANTS.keys()


@pytest.mark.slow
@pytest.mark.sweep([1000])
def test_replicas_agree_for_any_seed(seed):
    run_cores(seed)
