"""Rare Paxos schedules in which the real replica stays correct and a mutant fails.

A node *campaigns* to become the leader. Messages stay in `b.net` until `b.deliver` passes them among
the given nodes. A ballot is (round, node). The result of a proposal is the sequence number of its
entry, and entry 1 is the genesis. A *config* is an entry that changes the members.
"""

import pytest

from dfs.errors import InvalidArgument, NoQuorum, NotHome
from dfs.metadata.journal.messages import (
    ACCEPT,
    ACK,
    ANNOUNCE,
    CONFIRM,
    CONFIRMED,
    FILL,
    NEED,
    PERSIST,
    PREPARE,
    PROMISE,
    REPLY,
)
from dfs.metadata.journal.records import ENTRY, replay
from dfs.metadata.journal.replica_state import TAIL_BYTES
from dfs.metadata.journal.thrifty import PROBES
from dfs.testing.journal.simulation import genesis, operation
from dfs.volume import entries
from tests.support.plugins.pinned import violates
from tests.support.protocol import paxos
from tests.unit.metadata.journal.directed_replicas import ALL_KINDS, Bench


def config(*, version, members):
    return entries.encode(entries.CONFIG, 0, version, members)


def disturbed(mutant, kinds):
    """An entry waits behind a config; another's entry comes before the new members promise."""
    b = Bench(nodes=4, members=(0, 1, 2), mutant=mutant)
    b.campaign(0)
    b.deliver({0, 1, 2})
    b.propose(0, config(version=2, members=(0, 1, 3)))
    waiting = b.propose(0, operation(1))
    b.replicas[0].proposer.refused = (9, 0)  # so that its next ballot is the higher one
    b.deliver({0, 1}, only=(ACCEPT, ACK), rounds=2)
    assert b.replicas[0].state.members == (0, 1, 3)
    held = b.net  # that ballot is on its way
    b.net = []
    b.campaign(1)
    b.deliver({1, 2})
    b.deliver({1, 3})
    b.propose(1, operation(2))
    b.deliver({1, 3}, only=kinds)
    assert b.replicas[1].state.chosen >= 2
    assert b.replicas[3].state.pending or b.replicas[3].state.chosen == 3
    b.net += held
    b.deliver({0, 3})
    b.deliver({0, 1, 3})
    b.assert_agreement()
    assert isinstance(b.results.get(waiting), NotHome)


def disturbed_by_chosen(mutant):
    disturbed(mutant, ALL_KINDS)


def disturbed_by_accepted(mutant):
    disturbed(mutant, (ACCEPT, NEED, FILL))


def replace(mutant):
    """The old proposer's ballot is high, the fresh members start low."""
    b = Bench(nodes=5, members=(0, 1, 2), mutant=mutant)
    b.replicas[0].proposer.refused = (5, 0)
    b.campaign(0)
    b.deliver({0, 1, 2}, only=(PREPARE, PROMISE))
    b.propose(0, config(version=2, members=(0, 3, 4)))
    b.deliver({0, 1, 2})
    b.deliver({0, 3, 4}, only=(ANNOUNCE, NEED, FILL))
    b.campaign(3)
    b.deliver({3, 4})
    y = b.propose(3, operation(1))
    b.deliver({3, 4})
    assert b.results[y] == 3, "y is chosen by 3 and 4"
    b.campaign(0)
    b.propose(0, operation(2))
    b.deliver({0, 4})
    b.assert_agreement()


def takeover(mutant):
    """The acks of seq 2 reach node 0 after it accepted seq 3 of a higher ballot."""
    b = Bench(nodes=3, members=(0, 1, 2), mutant=mutant)
    b.campaign(0)
    b.deliver({0, 1, 2})
    b.propose(0, operation(1))
    b.deliver({0, 1, 2}, only=(ACCEPT,))
    late = b.take(ACK)
    assert late
    b.campaign(1)
    # finds and chooses the entry of node 0, and then receives nothing from node 0
    b.deliver({1, 2})
    b.drop_messages()
    b.propose(1, operation(2))
    b.net = [m for m in b.net if m.to == 0]
    b.deliver({0, 1})
    b.net += late
    b.deliver({0, 1, 2})
    b.campaign(2)
    b.propose(2, operation(4))
    b.deliver({0, 2})
    b.assert_agreement()


def atonce(mutant):
    """A config must not be chosen by the members it names."""
    b = Bench(nodes=5, members=(0, 1, 2), mutant=mutant)
    b.campaign(0)
    b.deliver({0, 1, 2})
    b.propose(0, config(version=2, members=(0, 3)))
    b.deliver({0, 3}, only=(ACCEPT, ACK, NEED, FILL))
    b.drop_messages()
    b.campaign(1)
    b.deliver({1, 2})
    b.propose(1, operation(1))
    b.deliver({1, 2})
    b.assert_agreement()


def amnesia(mutant):
    """Node 2 forgets that it accepted an entry that node 0 considers chosen."""
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 2})
    b.drop_messages()
    done = b.propose(0, operation(1))
    b.deliver({0, 2})
    assert b.results[done] == 2
    b.drop_messages()
    if mutant == "vote":
        b.records[2] = []
        b.restart(2)
        b.history[2] = {}
        b.campaign(1)
        b.deliver({1, 2})
        b.propose(1, operation(2))
        b.deliver({1, 2})
    b.assert_agreement()


def ownack(mutant):
    """The proposer's vote is not durable when the entry is called chosen; then it crashes."""
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1})
    b.drop_messages()
    if mutant is None:
        b.hold_own = {0}
    durable = list(b.records[0])
    done = b.propose(0, operation(1))
    b.deliver({0, 1}, only=(ACCEPT, ACK) if mutant else (ACCEPT,))
    b.records[0] = durable
    if mutant is None:
        assert done not in b.results
    b.restart(0)
    b.drop_messages()
    b.hold_own = set()
    b.campaign(2)
    b.deliver({0, 2})
    b.propose(2, operation(2))
    b.deliver({0, 2})
    history = [dict(h) for h in b.history]
    for h in history:
        for g in history:
            assert all(h[s] == g[s] for s in h.keys() & g.keys()), "agreement"


def forgetful(mutant):
    """Node 2 restarts between its promise to 1 and the accept of 0's older ballot."""
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    b.campaign(1)
    b.deliver({1, 2})
    b.drop_messages()
    assert replay(b.records[2]).promised == (2, 1)
    if mutant == "forgetful":
        b.records[2] = [r for r in b.records[2] if r[0] == ENTRY]
    b.restart(2)
    b.propose(0, operation(1))
    b.deliver({0, 2})
    b.drop_messages()
    b.propose(1, operation(2))
    b.deliver({1, 2})
    b.assert_agreement()


def confirm_round(mutant):
    """A confirm that began before a leader change is not valid for a later request."""
    b = Bench(nodes=3, members=(0, 1, 2), mutant=mutant)
    b.campaign(0)
    b.deliver({0, 1, 2})
    b.confirm(0)
    b.deliver({0, 1, 2}, only=(CONFIRM,))
    held = b.take(CONFIRMED)
    b.campaign(1)
    b.deliver({1, 2})
    acked = b.propose(1, operation(1))
    b.deliver({1, 2})
    assert b.results[acked] == 2
    b.drop_messages()
    asked = b.confirm(0)
    b.net += held
    b.deliver({0, 1, 2}, only=(CONFIRMED,))
    assert asked not in b.results, "confirmed by answers given before it was asked"
    b.deliver({0, 1, 2})
    assert isinstance(b.results[asked], NotHome)


def confirm_deposed(mutant):
    """Acceptors that promised a higher ballot do not confirm the old one."""
    b = Bench(nodes=3, members=(0, 1, 2), mutant=mutant)
    b.campaign(0)
    b.deliver({0, 1, 2})
    b.campaign(1)
    b.deliver({1, 2})
    b.drop_messages()
    asked = b.confirm(0)
    b.deliver({0, 2})
    assert isinstance(b.results[asked], NotHome), "a deposed owner was confirmed"


@pytest.mark.parametrize(
    ("schedule", "mutant", "violation"),
    [
        (replace, "noprep", "AssertionError: agreement"),
        (takeover, "nostep", "AssertionError: agreement"),
        (atonce, "atonce", "AssertionError: agreement"),
        (amnesia, "vote", "AssertionError: agreement"),
        (ownack, "ownack", "AssertionError: agreement"),
        (forgetful, "forgetful", "AssertionError: agreement"),
        (confirm_round, "staleconfirm", "confirmed by answers given before it was asked"),
        (confirm_deposed, "yesman", "a deposed owner was confirmed"),
        (confirm_deposed, "selfconfirm", "a deposed owner was confirmed"),
        (disturbed_by_chosen, "undisturbed", "isinstance(b.results.get(waiting), NotHome)"),
        (disturbed_by_accepted, "undisturbed", "isinstance(b.results.get(waiting), NotHome)"),
    ],
)
def test_each_rule_holds_and_its_mutant_is_caught(schedule, mutant, violation):
    schedule(None)
    with violates(violation):
        schedule(mutant)


def test_one_round_trip_per_entry_and_no_more_messages_than_needed():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    for k in range(PROBES):  # after that few are asked: test_few.py
        ticket = b.propose(0, operation(k))
        assert sorted(m.to for m in b.net) == [1, 2]
        assert {m.kind for m in b.net} == {ACCEPT}
        b.deliver({0, 1, 2}, rounds=1)
        assert sorted((m.to, m.kind) for m in b.net) == [(0, ACK), (0, ACK)]
        b.deliver({0, 1, 2}, rounds=1)
        assert b.results[ticket] == k + 2
    assert not b.net
    b.assert_agreement()


def test_proposals_wait_in_line():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    tickets = [b.propose(0, operation(k)) for k in range(4)]
    assert len(b.net) == 2, "only the first is sent"
    b.deliver({0, 1, 2})
    assert [b.results[t] for t in tickets] == [2, 3, 4, 5]


def test_followers_learn_the_last_entry_when_the_leader_is_idle():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    b.propose(0, operation(1))
    b.deliver({0, 1, 2})
    assert [r.state.chosen for r in b.replicas] == [2, 1, 1]
    due = b.replicas[0].due()
    assert due == pytest.approx(0.2)
    b.now = due
    b.tick(0, now=due)
    b.deliver({0, 1, 2})
    assert [r.state.chosen for r in b.replicas] == [2, 2, 2]
    assert b.replicas[0].due() is None, "an informed, idle journal needs no timer"


def test_a_wait_ends_at_its_deadline_and_names_the_members_that_replied():
    b = Bench(nodes=3, members=(0, 1, 2))
    late = b.campaign(0, until=1.0)
    b.tick(0, now=1.0)
    assert isinstance(b.results[late], NoQuorum)
    assert "nodes [0] did, nodes [1, 2] did not" in str(b.results[late])
    b.now = 2.0
    assert b.replicas[0].due() is None
    b.drop_messages()
    b.campaign(0)
    b.deliver({0, 1})
    b.drop_messages()
    lost, waiting = (b.propose(0, operation(k), until=3.0) for k in range(2))
    confirm = b.confirm(0, until=3.0)
    b.tick(0, now=3.0)
    for ticket in (lost, waiting, confirm):
        assert isinstance(b.results[ticket], NoQuorum)
    assert "accept entry 2" in str(b.results[lost])
    assert "confirm ballot" in str(b.results[confirm])


def test_the_leader_finishes_an_undecided_entry_when_the_others_return():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    doubt = b.propose(0, operation(1), until=1.0)
    b.drop_messages()
    b.now = 1.0
    b.tick(0, now=1.0)
    assert isinstance(b.results[doubt], NoQuorum)
    b.now = 3.0
    b.tick(0, now=3.0)
    b.deliver({0, 1, 2})
    assert b.history[0][2] == operation(1)
    after = b.propose(0, operation(2))
    b.deliver({0, 1, 2})
    b.assert_agreement()
    assert b.results[after] == 3


def test_a_deposed_proposer_learns_that_its_successor_chose_its_entry():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    doubt = b.propose(0, operation(1))
    b.deliver({0, 1}, only=(ACCEPT,))
    b.drop_messages()
    b.campaign(1)
    b.deliver({1, 2})
    b.replace_messages(
        paxos.announce(seq=b.replicas[1].state.chosen, head=b.replicas[1].state.head),
        sender=1,
        to=0,
    )
    b.deliver({0, 1, 2})
    assert b.results[doubt] == 2
    assert not b.replicas[0].is_leader


def test_a_non_member_names_the_members_and_notifies_them():
    b = Bench(nodes=4, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    done = b.propose(0, config(version=2, members=(1, 2, 3)))
    b.deliver({0, 1, 2})
    assert b.results[done] == 2
    assert {(m.to, m.kind) for m in b.net} >= {(3, ANNOUNCE)}
    b.drop_messages()
    moved = b.campaign(0)
    assert isinstance(b.results[moved], NotHome)
    assert b.results[moved].details == (1, 2, 3)
    b.deliver({0, 1, 2, 3})
    assert b.replicas[3].state.members == (1, 2, 3)
    b.campaign(3)
    b.deliver({1, 3})
    assert b.replicas[3].is_leader
    b.assert_agreement()


def test_a_config_out_of_turn_is_refused_and_ignored():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    for payload in (
        config(version=1, members=(0,)),
        config(version=3, members=(0, 1)),
        genesis((0, 1, 2)),
    ):
        ticket = b.propose(0, payload)
        assert isinstance(b.results[ticket], InvalidArgument)
    assert not b.net


def test_a_blank_replica_proposes_nothing_but_fills_itself():
    b = Bench(nodes=4, members=(0, 1, 2), tail_bytes=20)
    b.campaign(0)
    b.deliver({0, 1, 2})
    for k in range(30):
        b.propose(0, operation(k))
        b.deliver({0, 1, 2})
    refused = b.campaign(3)
    assert isinstance(b.results[refused], NotHome)
    assert b.propose(3, operation(9)) in b.results
    b.replace_messages(paxos.announce(seq=31, head=b.replicas[0].state.head), sender=0, to=3)
    b.deliver({0, 3})
    assert b.replicas[3].state.chosen == 31
    assert b.replicas[3].state.head == b.replicas[0].state.head
    b.assert_agreement()


def test_a_replica_behind_a_trimmed_journal_gets_its_base():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1})
    for k in range(10):
        b.propose(0, operation(k))
        b.deliver({0, 1})
    b.drop_messages()
    b.run(0, b.replicas[0].trim(8, 0.0))
    assert b.replicas[0].state.base.seq == 8
    b.replace_messages(paxos.announce(seq=11, head=b.replicas[0].state.head), sender=0, to=2)
    b.deliver({0, 2})
    assert b.resets == [(2, 8)]
    assert b.replicas[2].state.chosen == 11
    assert b.replicas[2].state.base == b.replicas[0].state.base
    assert b.replicas[2].state.base.genesis == genesis((0, 1, 2))
    again = replay(b.records[2])
    assert (again.chosen, again.head) == (11, b.replicas[0].state.head)
    _seq, _version, members = again.configs[-1]
    assert members == (0, 1, 2)


def test_a_replica_that_restarts_while_partitioned_learns_the_last_entry():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    b.propose(0, operation(1))
    b.deliver({0, 1, 2})
    owner = b.replicas[0]
    b.replace_messages(paxos.announce(seq=2, head=owner.state.head), sender=0, to=1)
    b.deliver({0, 1, 2})
    assert b.replicas[1].state.chosen == 2
    b.restart(1)  # no member has a reason to send it again
    assert b.replicas[1].state.chosen == 1
    asked = 0
    b.net = []
    for step in range(1500):
        b.now = step / 20
        due = b.replicas[1].due()
        if due is not None and due <= b.now:
            b.tick(1, now=b.now)
        asked += len(b.net)
        if b.now < 30:
            b.drop_messages()
        b.deliver({0, 1, 2})
    assert b.replicas[1].state.chosen == 2
    assert asked <= 12
    assert b.replicas[1].due() is None


def test_only_durable_entries_are_reported_as_known():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1})
    b.propose(0, operation(1))
    b.deliver({0, 1})
    head = b.replicas[0].state.head
    learner = b.replicas[0].learner
    learner.fill(2, 1)  # for node 2, which has entry 1
    _kind, _to, fill = learner.step.end()[0]
    effects = b.replicas[2].handle(0, fill, now=0.0)
    assert PERSIST in [kind for kind, *_ in effects]
    effects = b.replicas[2].handle(0, paxos.announce(seq=2, head=head), now=0.0)
    assert (REPLY, 0, paxos.learned(seq=2)) in effects


def test_recovery_restores_promises_and_accepted_entries():
    b = Bench(nodes=3, members=(0, 1, 2))
    b.campaign(0)
    b.deliver({0, 1, 2})
    b.propose(0, operation(1))
    b.deliver({0, 1, 2}, only=(ACCEPT,))
    state = replay(b.records[1])
    assert state.promised == (1, 0)
    assert state.chosen == 1
    assert state.pending.payload == operation(1)
    b.take(ACK)
    b.campaign(2)
    assert replay(b.records[2]).promised == (2, 2)


def test_a_malformed_history_raises_the_alarm():
    b = Bench(nodes=2, members=(0, 1))
    b.campaign(0)
    b.deliver({0, 1})
    b.replace_messages(
        paxos.fill(base=None, first=2, prev=b"x" * 32, payloads=(operation(1),), chosen=2),
        sender=0,
        to=1,
    )
    with pytest.raises(AssertionError, match="another history"):
        b.deliver({0, 1})
    b.replace_messages(
        paxos.accept(ballot=(9, 0), seq=2, prev=b"x" * 32, payload=operation(1)), sender=0, to=1
    )
    with pytest.raises(AssertionError, match="another history"):
        b.deliver({0, 1})


def test_a_follower_neither_proposes_nor_confirms():
    b = Bench(nodes=3, members=(0, 1, 2))
    assert isinstance(b.results[b.propose(0, operation(1))], NotHome)
    assert isinstance(b.results[b.confirm(0)], NotHome)
    assert not b.net


def test_a_former_leader_catches_up_on_more_entries_than_it_keeps_in_memory():
    b = Bench(nodes=3, members=(0, 1, 2), tail_bytes=TAIL_BYTES)
    b.campaign(0)
    b.deliver({0, 1, 2})
    ticket = b.propose(0, operation(1))
    b.deliver({0, 1}, only=(ACCEPT,))
    b.campaign(1)
    b.deliver({1, 2})
    for payload in (operation(2), entries.encode(entries.DATA, 0, bytes(TAIL_BYTES))):
        b.propose(1, payload)
        b.deliver({1, 2})
    b.replace_messages(paxos.announce(seq=4, head=b.replicas[1].state.head), sender=1, to=0)
    b.deliver({0, 1})
    assert b.results[ticket] == 2
    assert b.history[0] == b.history[1]
    b.assert_agreement()
