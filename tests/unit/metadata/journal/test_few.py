"""An entry goes to a majority first; the other members receive it after a bounded delay."""

import pytest

from dfs.metadata.journal import proposer, thrifty
from dfs.metadata.journal.messages import ACCEPT
from dfs.metadata.journal.proposer import HEDGE
from dfs.metadata.journal.thrifty import FEED, PROBES
from dfs.testing.journal.simulation import operation, run_cores
from dfs.volume import entries
from tests.support.plugins.pinned import violates
from tests.unit.metadata.journal.directed_replicas import Bench

STEP = 0.01  # seconds between entries under load
ALL = {0, 1, 2}


def asked(b):
    """The members to which the entry in flight was sent."""
    return sorted(m.to for m in b.net if m.kind == ACCEPT)


def settled(quick):
    """Node 0 leads three replicas, and node `quick` acknowledged the first entries faster."""
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver(ALL)
    for k in range(PROBES):
        b.propose(0, operation(k))
        assert asked(b) == [1, 2]
        b.deliver({0, quick})
        b.deliver(ALL)
    return b


def tick(b, now):
    b.now = now
    due = b.replicas[0].due()
    if due is not None and due <= now:
        b.tick(0, now=now)


@pytest.mark.parametrize("quick", [1, 2])
def test_only_the_faster_follower_is_asked(quick):
    b = settled(quick)
    for k in range(5):
        ticket = b.propose(0, operation(10 + k))
        assert asked(b) == [quick]
        b.deliver(ALL)
        assert b.results[ticket] == PROBES + k + 2


def test_all_followers_are_asked_when_the_preferred_one_does_not_reply():
    b = settled(2)
    ticket = b.propose(0, operation(10))
    b.drop_messages()
    tick(b, HEDGE - 0.001)
    assert not b.net
    tick(b, HEDGE)
    assert asked(b) == [1, 2]
    b.deliver({0, 1})
    assert b.results[ticket] == PROBES + 2
    b.drop_messages()
    for k in range(PROBES):
        ticket = b.propose(0, operation(20 + k))
        assert asked(b) == [1, 2]
        b.deliver({0, 1})
        assert ticket in b.results
        b.drop_messages()
    b.propose(0, operation(30))
    assert asked(b) == [1]


def test_a_skipped_follower_learns_every_entry_under_load():
    b = settled(2)
    lag = 0
    for k in range(100):
        b.propose(0, operation(100 + k))
        b.deliver(ALL)
        tick(b, b.now + STEP)
        b.deliver(ALL)
        lag = max(lag, b.replicas[0].state.chosen - b.replicas[1].state.chosen)
    assert lag <= FEED / STEP + 1
    b.assert_agreement()


def test_a_skipped_follower_receives_a_large_backlog_at_once():
    b = settled(2)
    lag = 0
    for k in range(20):
        b.propose(0, entries.encode(entries.DATA, k, ((1, k + 1, (True,), ()),), bytes(20_000)))
        b.deliver(ALL)
        lag = max(lag, b.replicas[0].state.chosen - b.replicas[1].state.chosen)
    assert 1 <= lag <= 4
    b.assert_agreement()


def test_a_config_entry_goes_to_all_members():
    b = settled(2)
    version = b.replicas[0].state.configs[-1][1] + 1
    b.propose(0, entries.encode(entries.CONFIG, 1, version, (0, 1, 2)))
    assert asked(b) == [1, 2]


def test_a_skipped_follower_takes_part_in_later_entries():
    b = settled(2)
    for k in range(3):
        b.propose(0, operation(40 + k))
        b.deliver(ALL)
    b.campaign(1)
    b.deliver({0, 1})
    ticket = b.propose(1, operation(50))
    b.deliver({0, 1})
    assert b.results[ticket] == PROBES + 5
    b.deliver(ALL)
    b.assert_agreement()


@pytest.mark.full
def test_schedules_that_ask_only_a_majority_keep_the_invariants(monkeypatch):
    monkeypatch.setattr(thrifty, "PROBES", 1)
    for seed in range(40):
        run_cores(seed)


@pytest.mark.parametrize(
    ("module", "name", "value", "check", "violation"),
    [
        (
            proposer,
            "HEDGE",
            1.0,
            test_all_followers_are_asked_when_the_preferred_one_does_not_reply,
            "assert asked(b) == [1, 2]",
        ),
        (
            thrifty,
            "FEED",
            1.0,
            test_a_skipped_follower_learns_every_entry_under_load,
            "assert lag <= FEED / STEP + 1",
        ),
        (
            thrifty,
            "FEED_BYTES",
            1 << 40,
            test_a_skipped_follower_receives_a_large_backlog_at_once,
            "assert 1 <= lag <= 4",
        ),
        (
            thrifty,
            "PROBES",
            1 << 40,
            lambda: test_only_the_faster_follower_is_asked(1),
            "assert asked(b) == [quick]",
        ),
        (
            thrifty,
            "PROBES",
            1,
            test_all_followers_are_asked_when_the_preferred_one_does_not_reply,
            "settled: assert asked(b) == [1, 2]",
        ),
    ],
)
def test_the_mutant_of_each_bound_is_caught(module, name, value, check, monkeypatch, violation):
    monkeypatch.setattr(module, name, value)
    with violates(violation):
        check()
