"""Each fixed schedule for oplocks passes on the real code, and fails as stated on its mutant."""

import pytest

from dfs.testing.client.spool.oplock_mutants import MUTANTS, broken
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.oplock_stories import STORIES, WITHOUT_MUTANT
from tests.support.plugins.pinned import expect_violation

pytestmark = pytest.mark.full


@pytest.mark.parametrize(
    "story", [*dict.fromkeys(story for story, _ in STORIES.values()), *WITHOUT_MUTANT]
)
def test_each_hazard_schedule_keeps_the_guarantees(story):
    run_seeded(story, seed=1)


@pytest.mark.mutant
@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_mutant_is_found(mutant):
    story, violation = STORIES[mutant]
    with broken(mutant):
        expect_violation(lambda seed: run_seeded(story, seed=seed), 1, violation, seeds=range(20))
