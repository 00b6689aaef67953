"""Seeded simulations of membership under faults, and their mutants."""

import pytest

from dfs.testing.gossip.scenario_gossip import ACTS, MUTANTS, play, run
from dfs.testing.gossip.simulation import GossipSimulation, address_of, key_of
from tests.support.plugins.pinned import expect_violation
from tests.support.plugins.tiers import tiered

# For each mutant: the act that exposes it, the seed, and the violation.
FOUND_BY = {
    "norefute": ("weather", 0, "dead without a cause"),
    "noindirect": ("link", 0, " suspects "),
    "nosuspicion": ("weather", 0, "dead without a cause"),
    "hasty": ("weather", 0, "dead without a cause"),
    "endless": ("quiet", 0, "with nothing to tell"),
    "mute": ("crash", 3, "after a restart"),
    "forgetdead": ("replay", 0, "nobody instead of dead"),
    "bootless": ("crash", 0, "after a cold start"),
    "squatter": ("usurper", 0, "two processes are member"),
    "sleeper": ("nap", 8, " suspects "),
    "loner": ("halves", 0, "after the halves could meet"),
    "nosync": ("crash", 7, "after a restart"),
    "unaware": ("slow", 0, "found fault with others"),
}
ONLY_DIRECTED = {"nobuddy"}  # tests/unit/gossip/test_swim.py


@pytest.mark.parametrize("act", sorted(ACTS))
@pytest.mark.parametrize("case", tiered(range(4), default=2))
def test_each_fault_script_keeps_the_invariants(act, case):
    assert play(case, acts=[act], size=(5, 7, 12, 20)[case]).violations == []


@pytest.mark.slow
def test_fifty_members():
    world = play(1, acts=["crash", "weather", "halves", "come_and_go"], size=50)
    assert world.violations == []
    assert world.deaths > 50
    assert world.suspicions > 100


@pytest.mark.parametrize("seed", tiered(range(1, 4)))
def test_seeds(seed):
    assert run(seed) == []


def test_the_failure_of_a_member_that_all_probe_last_is_detected_later():
    assert run(375489533532) == []


@pytest.mark.full
def test_the_same_seed_gives_the_same_run():
    first, second = play(5), play(5)
    assert first.sim.delivered == second.sim.delivered
    assert first.sim.now == second.sim.now
    assert (first.deaths, first.suspicions) == (second.deaths, second.suspicions)


def test_all_mutants_are_accounted_for():
    assert FOUND_BY.keys() | ONLY_DIRECTED == MUTANTS.keys()


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", sorted(FOUND_BY))
def test_mutants_are_caught(mutant):
    act, pinned, violation = FOUND_BY[mutant]

    def trial(seed):
        return play(seed, mutant=mutant, acts=[act], size=(5, 8, 12, 20)[seed % 4]).violations

    expect_violation(trial, pinned, violation)


@pytest.mark.slow
def test_updates_reach_all_members_in_few_rounds():
    """At 200 members a new boot is known everywhere within two seconds."""
    sim = GossipSimulation(1, strict=False)
    for number in range(200):
        sim.start(number, range(200))
    sim.run_until(60.0)
    sim.crash(sim.listening[address_of(7)])
    sim.start(7, [0])
    sim.run_until(62.0)
    boots = {p.core.snapshot(key_of(7)).boot for p in sim.processes() if p.number != 7}
    assert boots == {2}


@pytest.mark.full
def test_no_member_is_suspected_without_faults():
    sim = GossipSimulation(2, strict=False)
    for number in range(30):
        sim.start(number, range(30))
    sim.run_until(300.0)
    for process in sim.processes():
        counts = process.core.counts
        assert counts["probes"] > 290
        assert (counts["failed"], counts["suspected"], counts["pauses"]) == (0, 0, 0)
