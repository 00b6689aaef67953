"""Written schedules keep the invariants, and expose the mutants that random ones rarely do."""

import pytest

from dfs.testing.kv.calls.keyspace_mutants import BROKEN
from dfs.testing.simulator.seeded import run_seeded
from dfs.testing.simulator.wrapping import wrapped
from tests.sim import keyspace_stories
from tests.sim.leader_stories import DELEGATION, HOME, ScriptedLeaders, ScriptedLeases
from tests.support.plugins.pinned import expect_violation

STORIES = {**keyspace_stories.STORIES, **HOME, **DELEGATION}


def play(story_of, seed, mutant=None):
    """Play the story of the mutant `story_of`. A violation is raised."""
    story, _ = STORIES[story_of]
    if story_of in keyspace_stories.STORIES:
        with wrapped([BROKEN[mutant][1]] if mutant else []):
            run_seeded(story, seed, seed=seed)
    else:
        world = (ScriptedLeaders if story_of in HOME else ScriptedLeases)(seed, mutant)
        story(world)
        world.check_end()


@pytest.mark.parametrize("story_of", STORIES)
def test_a_story_keeps_the_invariants(story_of):
    play(story_of, 0)


@pytest.mark.mutant
@pytest.mark.parametrize("mutant", STORIES)
def test_a_story_exposes_its_mutant(mutant):
    _, violation = STORIES[mutant]
    expect_violation(lambda seed: play(mutant, seed, mutant), 0, violation, seeds=range(20))
