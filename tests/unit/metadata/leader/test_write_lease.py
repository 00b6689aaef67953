"""The write lease in `LeaderCore`, and the timing of grants and revocations."""

import pytest

from dfs.base.ids import ROOT_INO
from dfs.errors import Busy, Fenced
from dfs.metadata.leader.requests import (
    Checkpoint,
    Close,
    Commit,
    GrantLease,
    Open,
    ReturnLease,
    RevokeLease,
)
from dfs.metadata.leader.write_lease import Delegated, LeaseTimers
from dfs.volume import entries
from dfs.volume.items import inode_key
from dfs.volume.leases import Lease
from tests.unit.metadata.leader.lease_journal import Journal, put, txn


def test_each_change_is_an_entry_of_the_next_epoch():
    j = Journal()
    assert j.ask(GrantLease(1)) == 1
    assert j.state == (1, 1)
    assert j.ask(ReturnLease(1, 1)) == 2
    assert j.state == (2, 0)
    assert j.ask(GrantLease(2)) == 3
    assert j.ask(RevokeLease(3)) == 4
    assert j.state == (4, 0)
    assert list(j.core.sessions) == [1]
    bodies = [e.body for e in map(entries.decode, j.log) if e.kind == entries.DELEGATION]
    assert bodies == [(1, 1), (2, 0), (3, 2), (4, 0, 2)]
    assert j.again().control_state(0) == j.core.control_state(0)


@pytest.mark.parametrize(
    "request_", [ReturnLease(1, 1), ReturnLease(2, 3), RevokeLease(1), RevokeLease(4)]
)
def test_changes_of_another_epoch_do_nothing(request_):
    j = Journal()
    j.ask(GrantLease(1))
    j.ask(ReturnLease(1, 1))
    j.ask(GrantLease(1))
    assert j.ask(request_) == 3
    assert j.state == (3, 1)


def test_the_lease_has_at_most_one_holder():
    j = Journal()
    j.ask(GrantLease(1))
    answer = j.ask(GrantLease(2))
    assert isinstance(answer, Busy)
    assert isinstance(j.ask(GrantLease(7)), Busy)
    assert j.state == (1, 1)


def test_closing_the_holder_ends_the_lease_in_the_same_entry():
    j = Journal()
    j.ask(GrantLease(1))
    j.ask(Close((2,)))
    assert j.state == (1, 1)
    j.ask(Close((1,)))
    assert j.state == (2, 0)
    assert j.again().control_state(0) == j.core.control_state(0)


def test_a_checkpoint_preserves_the_lease():
    j = Journal()
    j.ask(GrantLease(1))
    j.ask(Checkpoint(3, b"", 0))
    other = j.again(3)
    assert (other.epoch, other.holder) == (1, 1)


def test_commits_of_the_holder_skip_conflict_detection():
    j = Journal()
    old = j.core.seq
    j.commit(2, 1, old, txn(put(5)))
    j.ask(GrantLease(1))
    key = inode_key(5)
    assert j.commit(1, 1, old, txn(put(6), keys=[key]), epoch=1)[1] == (True,)
    assert j.commit(1, 2, old, txn(put(7), keys=[key]), epoch=0)[1] == (False,)
    own = (txn(put(8)), txn(put(9), keys=[inode_key(8)]))
    assert j.commit(1, 3, old, *own, epoch=1)[1] == (True, True)
    assert j.commit(1, 4, old, txn(keys=[key]), epoch=1)[1] == (True,)


def test_a_commit_with_an_old_epoch_is_fenced():
    j = Journal()
    j.ask(GrantLease(1))
    first = j.commit(1, 1, 3, txn(put(5)), epoch=1)
    j.ask(ReturnLease(1, 1))
    assert isinstance(j.commit(1, 2, 3, txn(put(6)), epoch=1), Fenced)
    j.ask(GrantLease(1))
    assert isinstance(j.commit(1, 2, 3, txn(put(6)), epoch=1), Fenced)
    assert j.commit(1, 1, 3, txn(put(5)), epoch=1) == first  # it was accepted then


def test_an_unknown_epoch_needs_a_confirm():
    j = Journal()
    j.ask(GrantLease(1))
    request = Commit(1, 1, 3, (txn(put(5)),), 0, 2)
    j.core.submit(request)
    formed = j.core.form_batch(1)
    assert (formed.answers, formed.confirm) == ([], [request])
    assert isinstance(j.core.answer_confirmed(request), Fenced)


def test_others_wait():
    j = Journal(3)
    known = j.commit(2, 1, 3, txn(put(5)))
    j.ask(GrantLease(1))
    assert isinstance(j.commit(2, 2, 3, txn(put(6))), Delegated)
    assert isinstance(j.commit(2, 2, 3, txn(keys=[inode_key(6)])), Delegated)
    assert isinstance(j.ask(Open(9, "ro", b"9", "")), Delegated)
    assert isinstance(j.ask(Open(9, "rw", b"2", "")), Delegated)
    assert j.ask(Open(9, "rw", b"1", "")) == 1  # the holder's own nonce
    assert j.commit(2, 1, 3, txn(put(5))) == known  # it is known for ever
    assert j.ask(Close((3,))) == ()
    j.ask(ReturnLease(1, 1))
    assert j.commit(2, 2, 3, txn(put(6)))[1] == (True,)


def test_a_request_confirmed_during_a_grant_waits_for_the_grant():
    j = Journal()
    reading, opening = Commit(2, 1, 3, (txn(keys=[inode_key(6)]),)), Open(9, "rw", b"2", "")
    j.ask(GrantLease(1))
    assert isinstance(j.core.answer_confirmed(reading), Delegated)
    assert isinstance(j.core.answer_confirmed(opening), Delegated)


def test_pending_grants_and_revocations_are_visible():
    j = Journal()
    core = j.core
    core.submit(GrantLease(1))
    assert (core.lessee, core.holder) == (1, 0)
    formed = core.form_batch(1)
    assert (core.lessee, core.holder) == (1, 0)
    j.learn(formed.payload)
    assert core.lessee == core.holder == 1
    for taking in (RevokeLease(1), Close((2, 1))):
        assert not core.is_being_fenced(1)
        core.submit(taking)
        assert core.is_being_fenced(1)
        core.form_batch(2)
        assert core.is_being_fenced(1)
        core.take_pending()  # the callers were given an unknown outcome
        assert core.is_being_fenced(1)
        core.retract()
    core.submit(RevokeLease(7))
    core.submit(ReturnLease(1, 1))
    core.submit(Close((2,)))
    assert not core.is_being_fenced(1)


# ------------------------------------------------------------------------------------- times


def test_others_must_be_silent_for_a_grant():
    s = LeaseTimers(100.0)
    assert s.grant_delay(1, (1,), 100.0) == 0  # immediate without other sessions
    # the heartbeats that the previous leader received are unknown
    assert s.grant_delay(1, (1, 2), 100.0) == 15.0
    assert s.grant_delay(1, (1, 2), 115.0) == 0
    s.touch(2, 110.0)
    assert s.grant_delay(1, (1, 2), 115.0) == 10.0
    s.touch(1, 115.0)
    assert s.grant_delay(1, (1, 2), 125.0) == 0
    assert s.grant_delay(2, (1, 2), 125.0) == 5.0


WHOLE = Lease(1, ROOT_INO, True, 1)


def test_a_silent_holder_is_revoked_after_a_lease():
    s = LeaseTimers(100.0)
    s.touch(1, 101.0)
    s.begin_recall(WHOLE, 0, 102.0)
    assert s.revoke_delay(1, 0, 102.0) == 14.0
    s.touch(1, 110.0)
    assert s.revoke_delay(1, 0, 116.0) == 9.0
    assert s.revoke_delay(1, 0, 125.0) == 0


def test_a_leader_change_gives_the_holder_a_whole_lease_period():
    s = LeaseTimers(100.0)
    s.begin_recall(WHOLE, 0, 100.0)
    assert s.revoke_delay(1, 0, 114.9) > 0
    assert s.revoke_delay(1, 0, 115.0) == 0


def test_a_holder_with_heartbeats_but_no_progress_is_revoked():
    s = LeaseTimers(0.0)
    s.begin_recall(WHOLE, 7, 1000.0)
    for now in range(1000, 1030):
        s.touch(1, now)
        assert s.revoke_delay(1, 7, now) > 0
    s.touch(1, 1030.0)
    assert s.revoke_delay(1, 7, 1030.0) == 0
    assert s.revoke_delay(1, 8, 1030.0) == 15.0  # it committed something
    progress, now = 8, 1030.0
    while s.revoke_delay(1, progress, now) > 0:
        now += 1
        progress += 1
        s.touch(1, now)
    assert now == 1120.0


def test_repeated_recalls_increase_the_grant_backoff():
    s = LeaseTimers(0.0)
    now, kept = 100.0, []
    for _ in range(8):
        s.begin_recall(WHOLE, 0, now)
        s.leases_changed({}, now + 1)
        kept.append(s.grant_delay(1, (1,), now + 1))
        now += 1 + kept[-1] + 30
    assert kept == [1, 2, 4, 8, 16, 32, 60, 60]
    now += 31
    s.begin_recall(WHOLE, 0, now)
    s.leases_changed({}, now)
    assert s.grant_delay(1, (1,), now) == 1
    s.leases_changed({}, now + 5)  # returned without being asked
    assert s.grant_delay(1, (1,), now + 5) == 0


def test_heartbeats_of_ended_sessions_are_forgotten():
    s = LeaseTimers(0.0)
    s.touch(1, 50.0)
    s.touch(2, 50.0)
    assert s.expired((1, 3), 40.0, 60.0) == (3,)
    assert s._last_seen == {1: 50.0}
    assert s.expired((1, 3), 40.0, 91.0) == (1, 3)
