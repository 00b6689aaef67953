"""Whole journal hosts on a simulated network and disks; see `dfs.testing.journal.scenario_journal`."""

import pytest

from dfs.testing.journal.mutants import MUTANTS as CORE_MUTANTS
from dfs.testing.journal.scenario_journal import MUTANTS, NAME, play, run
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimEndpoint
from tests.support.plugins.pinned import expect_violation


@pytest.mark.slow
def test_hosts_agree_under_power_cuts_partitions_and_moves():
    worlds = [play(seed) for seed in range(14)]
    assert [w.violations for w in worlds] == [[]] * len(worlds)
    assert sum(len(w.results) for w in worlds) > 800
    assert sum(w.reads for w in worlds) > 150
    assert sum(w.crashes for w in worlds) > 100
    assert sum(w.changes for w in worlds) > 25


@pytest.mark.full
def test_hosts_whose_disks_are_quick_agree_too(monkeypatch):
    monkeypatch.setattr(SimDisk, "quick", True)
    monkeypatch.setattr(SimEndpoint, "turns", True)
    worlds = [play(seed) for seed in range(8)]
    assert [w.violations for w in worlds] == [[]] * len(worlds)
    assert sum(len(w.results) for w in worlds) > 400
    assert sum(w.crashes for w in worlds) > 50


@pytest.mark.full
def test_a_node_that_ends_after_the_last_fault_starts_again():
    assert play(113407420913).violations == []


@pytest.mark.full
def test_the_same_seed_gives_the_same_schedule():
    first, second = play(3), play(3)
    assert first.results == second.results
    assert first.network.fingerprint == second.network.fingerprint


PINS = {
    "nosync": (7, "agreement: two entries are chosen"),
    "hasty": (2, "agreement: two entries are chosen"),
    "norecover": (0, "agreement: two entries are chosen"),
    "nostep": (4, "a member stayed at"),
    "later": (13, "a member stayed at"),
    "lost-receipt": (0, "a member stayed at"),
    "trust-cache": (6, "durability: a node cannot start"),
}


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", PINS)
def test_host_mutants_are_caught(mutant):
    expect_violation(lambda seed: play(seed, mutant=mutant).violations, *PINS[mutant])


@pytest.mark.full
def test_the_scenario_plays_both_schedules():
    assert NAME == "journal"
    assert run(1) == []
    assert MUTANTS.keys() - PINS.keys() <= CORE_MUTANTS.keys() < MUTANTS.keys()


@pytest.mark.mutant
@pytest.mark.full
def test_the_scenario_plays_a_mutant_of_the_cores():
    expect_violation(lambda seed: run(seed, mutant="genesis"), 0, "replicas: agreement")
