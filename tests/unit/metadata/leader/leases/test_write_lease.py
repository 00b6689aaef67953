"""The write lease in `LeaderCore`, and the timing of grants and revocations.

The lease *epoch* grows with each grant, return and revocation, and these requests are answered with
it. A commit under the lease carries its epoch, and an ordinary commit carries 0. The holder 0 means
that no session has the lease. `Delegated` tells another session to wait for the lease. A *recall*
asks the holder to return the lease, whereas a *revocation* also ends its session.

`Journal()` begins with the sessions 1 and 2, and `j.again()` is another replica's core after it has
read the journal. The timers use 15 s without a request (`SESSION_TIMEOUT`), 30 s of a recall
without a commit (`NO_PROGRESS`), and 120 s for a whole recall (`RECALL_MAX`).
"""

import pytest

from dfs.base.ids import ROOT_INO
from dfs.errors import Busy, Fenced
from dfs.metadata.leader.commit.requests import (
    Checkpoint,
    Close,
    GrantLease,
    Open,
    ReturnLease,
    RevokeLease,
)
from dfs.metadata.leader.leases.write_lease import Delegated, LeaseTimers
from dfs.volume import entries
from dfs.volume.grants.leases import Lease
from dfs.volume.items import inode_key
from tests.support.protocol.changes import lease_granted, lease_returned, lease_revoked, put, txn
from tests.unit.metadata.leader.core_journal import commit
from tests.unit.metadata.leader.lease_journal import Journal, RootLease


def test_each_change_is_an_entry_of_the_next_epoch():
    j = Journal()
    assert j.ask(GrantLease(sid=1)) == 1
    assert j.state == RootLease(epoch=1, holder=1)
    assert j.ask(ReturnLease(sid=1, epoch=1)) == 2
    assert j.state == RootLease(epoch=2, holder=0)
    assert j.ask(GrantLease(sid=2)) == 3
    assert j.ask(RevokeLease(epoch=3)) == 4
    assert j.state == RootLease(epoch=4, holder=0)
    assert list(j.core.sessions) == [1]
    bodies = [e.body for e in map(entries.decode, j.log) if e.kind == entries.DELEGATION]
    assert bodies == [
        lease_granted(epoch=1, to=1),
        lease_returned(epoch=2),
        lease_granted(epoch=3, to=2),
        lease_revoked(epoch=4, closed=2),
    ]
    assert j.again().control_state(0) == j.core.control_state(0)


@pytest.mark.parametrize(
    "request_",
    [
        ReturnLease(sid=1, epoch=1),
        ReturnLease(sid=2, epoch=3),
        RevokeLease(epoch=1),
        RevokeLease(epoch=4),
    ],
)
def test_changes_of_another_epoch_do_nothing(request_):
    j = Journal()
    j.ask(GrantLease(sid=1))
    j.ask(ReturnLease(sid=1, epoch=1))
    j.ask(GrantLease(sid=1))
    assert j.ask(request_) == 3
    assert j.state == RootLease(epoch=3, holder=1)


def test_the_lease_has_at_most_one_holder():
    j = Journal()
    j.ask(GrantLease(sid=1))
    answer = j.ask(GrantLease(sid=2))
    assert isinstance(answer, Busy)
    assert isinstance(j.ask(GrantLease(sid=7)), Busy)
    assert j.state == RootLease(epoch=1, holder=1)


def test_closing_the_holder_ends_the_lease_in_the_same_entry():
    j = Journal()
    j.ask(GrantLease(sid=1))
    j.ask(Close(sids=(2,)))
    assert j.state == RootLease(epoch=1, holder=1)
    j.ask(Close(sids=(1,)))
    assert j.state == RootLease(epoch=2, holder=0)
    assert j.again().control_state(0) == j.core.control_state(0)


def test_a_checkpoint_preserves_the_lease():
    j = Journal()
    j.ask(GrantLease(sid=1))
    j.ask(Checkpoint(covered=3, root=b"", tree_bytes=0))
    other = j.again(3)
    assert (other.epoch, other.holder) == (1, 1)


def test_commits_of_the_holder_skip_conflict_detection():
    j = Journal()
    old = j.core.seq
    j.commit(txn(put(5)), sid=2, no=1, base=old)
    j.ask(GrantLease(sid=1))
    key = inode_key(5)
    assert j.commit(txn(put(6), keys=[key]), sid=1, no=1, base=old, epoch=1).verdicts == (True,)
    assert j.commit(txn(put(7), keys=[key]), sid=1, no=2, base=old, epoch=0).verdicts == (False,)
    own = (txn(put(8)), txn(put(9), keys=[inode_key(8)]))
    assert j.commit(*own, sid=1, no=3, base=old, epoch=1).verdicts == (True, True)
    assert j.commit(txn(keys=[key]), sid=1, no=4, base=old, epoch=1).verdicts == (True,)


def test_a_commit_with_an_old_epoch_is_fenced():
    j = Journal()
    j.ask(GrantLease(sid=1))
    first = j.commit(txn(put(5)), sid=1, no=1, base=3, epoch=1)
    j.ask(ReturnLease(sid=1, epoch=1))
    assert isinstance(j.commit(txn(put(6)), sid=1, no=2, base=3, epoch=1), Fenced)
    j.ask(GrantLease(sid=1))
    assert isinstance(j.commit(txn(put(6)), sid=1, no=2, base=3, epoch=1), Fenced)
    assert j.commit(txn(put(5)), sid=1, no=1, base=3, epoch=1) == first  # it was accepted then


def test_an_unknown_epoch_needs_a_confirm():
    j = Journal()
    j.ask(GrantLease(sid=1))
    request = commit(txn(put(5)), sid=1, no=1, base=3, epoch=2)
    j.core.submit(request)
    formed = j.core.form_batch(1)
    assert (formed.answers, formed.confirm) == ([], [request])
    assert isinstance(j.core.answer_confirmed(request), Fenced)


def test_others_wait():
    j = Journal(sessions=3)
    known = j.commit(txn(put(5)), sid=2, no=1, base=3)
    j.ask(GrantLease(sid=1))
    assert isinstance(j.commit(txn(put(6)), sid=2, no=2, base=3), Delegated)
    assert isinstance(j.commit(txn(keys=[inode_key(6)]), sid=2, no=2, base=3), Delegated)
    assert isinstance(j.ask(Open(sid=9, mode="ro", nonce=b"9", name="")), Delegated)
    assert isinstance(j.ask(Open(sid=9, mode="rw", nonce=b"2", name="")), Delegated)
    assert j.ask(Open(sid=9, mode="rw", nonce=b"1", name="")) == 1  # the holder's own nonce
    assert j.commit(txn(put(5)), sid=2, no=1, base=3) == known  # it is known for ever
    assert j.ask(Close(sids=(3,))) == ()
    j.ask(ReturnLease(sid=1, epoch=1))
    assert j.commit(txn(put(6)), sid=2, no=2, base=3).verdicts == (True,)


def test_a_request_confirmed_during_a_grant_waits_for_the_grant():
    j = Journal()
    reading = commit(txn(keys=[inode_key(6)]), sid=2, no=1, base=3)
    opening = Open(sid=9, mode="rw", nonce=b"2", name="")
    j.ask(GrantLease(sid=1))
    assert isinstance(j.core.answer_confirmed(reading), Delegated)
    assert isinstance(j.core.answer_confirmed(opening), Delegated)


def test_pending_grants_and_revocations_are_visible():
    j = Journal()
    core = j.core
    core.submit(GrantLease(sid=1))
    assert (core.lessee, core.holder) == (1, 0)
    formed = core.form_batch(1)
    assert (core.lessee, core.holder) == (1, 0)
    j.learn(formed.payload)
    assert core.lessee == core.holder == 1
    for taking in (RevokeLease(epoch=1), Close(sids=(2, 1))):
        assert not core.is_being_fenced(1)
        core.submit(taking)
        assert core.is_being_fenced(1)
        core.form_batch(2)
        assert core.is_being_fenced(1)
        core.take_pending()  # the callers were given an unknown outcome
        assert core.is_being_fenced(1)
        core.retract()
    core.submit(RevokeLease(epoch=7))
    core.submit(ReturnLease(sid=1, epoch=1))
    core.submit(Close(sids=(2,)))
    assert not core.is_being_fenced(1)


# ------------------------------------------------------------------------------------- times


def test_others_must_be_silent_for_a_grant():
    timers = LeaseTimers(now=100.0)
    # immediate without other sessions
    assert timers.grant_delay(sid=1, sessions=(1,), now=100.0) == 0
    # the heartbeats that the previous leader received are unknown
    assert timers.grant_delay(sid=1, sessions=(1, 2), now=100.0) == 15.0
    assert timers.grant_delay(sid=1, sessions=(1, 2), now=115.0) == 0
    timers.touch(sid=2, now=110.0)
    assert timers.grant_delay(sid=1, sessions=(1, 2), now=115.0) == 10.0
    timers.touch(sid=1, now=115.0)
    assert timers.grant_delay(sid=1, sessions=(1, 2), now=125.0) == 0
    assert timers.grant_delay(sid=2, sessions=(1, 2), now=125.0) == 5.0


WHOLE = Lease(sid=1, root=ROOT_INO, write=True, epoch=1)


def test_a_silent_holder_is_revoked_after_a_lease():
    timers = LeaseTimers(now=100.0)
    timers.touch(sid=1, now=101.0)
    timers.begin_recall(WHOLE, progress=0, now=102.0)
    assert timers.revoke_delay(holder=1, progress=0, now=102.0) == 14.0
    timers.touch(sid=1, now=110.0)
    assert timers.revoke_delay(holder=1, progress=0, now=116.0) == 9.0
    assert timers.revoke_delay(holder=1, progress=0, now=125.0) == 0


def test_a_leader_change_gives_the_holder_a_whole_lease_period():
    timers = LeaseTimers(now=100.0)
    timers.begin_recall(WHOLE, progress=0, now=100.0)
    assert timers.revoke_delay(holder=1, progress=0, now=114.9) > 0
    assert timers.revoke_delay(holder=1, progress=0, now=115.0) == 0


def test_a_holder_with_heartbeats_but_no_progress_is_revoked():
    timers = LeaseTimers(now=0.0)
    timers.begin_recall(WHOLE, progress=7, now=1000.0)
    for now in range(1000, 1030):
        timers.touch(sid=1, now=now)
        assert timers.revoke_delay(holder=1, progress=7, now=now) > 0
    timers.touch(sid=1, now=1030.0)
    assert timers.revoke_delay(holder=1, progress=7, now=1030.0) == 0
    assert timers.revoke_delay(holder=1, progress=8, now=1030.0) == 15.0  # it committed something
    progress, now = 8, 1030.0
    while timers.revoke_delay(holder=1, progress=progress, now=now) > 0:
        now += 1
        progress += 1
        timers.touch(sid=1, now=now)
    assert now == 1120.0


@pytest.mark.parametrize(("has_write_lease", "limit"), [(True, 600), (False, 30)])
def test_reports_of_slow_writes_prolong_only_a_writers_recall_and_not_for_ever(
    has_write_lease, limit
):
    timers = LeaseTimers(now=0.0)
    timers.begin_recall(WHOLE, progress=7, now=0.0)
    for now in range(limit + 1):
        timers.touch(sid=1, now=now)
        timers.note_sending(sid=1, now=now, has_write_lease=has_write_lease)
        assert (timers.revoke_delay(holder=1, progress=7, now=now) > 0) == (now < limit)


def test_repeated_recalls_increase_the_grant_backoff():
    timers = LeaseTimers(now=0.0)
    now, kept = 100.0, []
    for _ in range(8):
        timers.begin_recall(WHOLE, progress=0, now=now)
        timers.leases_changed(held={}, now=now + 1)
        kept.append(timers.grant_delay(sid=1, sessions=(1,), now=now + 1))
        now += 1 + kept[-1] + 30
    assert kept == [1, 2, 4, 8, 16, 32, 60, 60]
    now += 31
    timers.begin_recall(WHOLE, progress=0, now=now)
    timers.leases_changed(held={}, now=now)
    assert timers.grant_delay(sid=1, sessions=(1,), now=now) == 1
    timers.leases_changed(held={}, now=now + 5)  # returned without being asked
    assert timers.grant_delay(sid=1, sessions=(1,), now=now + 5) == 0


def test_heartbeats_of_ended_sessions_are_forgotten():
    timers = LeaseTimers(now=0.0)
    timers.touch(sid=1, now=50.0)
    timers.touch(sid=2, now=50.0)
    assert timers.expired(sessions=(1, 3), ttl=40.0, now=60.0) == (3,)
    assert timers._last_seen == {1: 50.0}
    assert timers.expired(sessions=(1, 3), ttl=40.0, now=91.0) == (1, 3)
