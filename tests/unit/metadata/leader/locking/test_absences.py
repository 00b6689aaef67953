"""The journal's record of absent clients, as new and older leaders read it."""

from random import Random

import pytest

from dfs.metadata.leader.commit.requests import Checkpoint, Close, NoteAbsence, NoteGrants, Open
from dfs.metadata.leader.locking import grant_record, lock_history
from dfs.metadata.leader.locking.lock_table import LeaderLockTable
from dfs.metadata.leader.sessions import ControlState
from dfs.volume import entries
from dfs.volume.grants.lock_requests import DONE, HAVE, QUEUED, TAKE, WAIT, make_request
from dfs.volume.grants.locks import LockTable, LockTarget, RangeLock
from dfs.volume.records.entry_types import unpack_entry
from tests.unit.metadata.leader.core_journal import Journal

LOCK, OTHER_LOCK = (7, True, 0, 9, 1), (8, True, 0, 9, 1)


@pytest.fixture
def journal():
    """Session 1 is absent, and a lock was granted since."""
    journal = Journal()
    for request in (NoteAbsence(1), Close((1,)), NoteGrants((LOCK,))):
        journal.run(request)
    return journal


def checkpoint(journal):
    journal.run(Checkpoint(covered=len(journal.log), root=b"r" * 32, tree_bytes=0))
    return unpack_entry(journal.log[-1]).control


def test_a_checkpoint_repeats_the_record(journal):
    checkpoint(journal)
    core = journal.again(len(journal.log) - 1)
    assert (core.absences.ends[1].seq, core.absences.grants.exact) == (5, {LOCK: 6})
    assert [*core.sessions] == [2]
    assert core.params == journal.core.params


def test_a_lock_needs_one_entry_for_each_absence(journal):
    journal.run(NoteGrants((LOCK,)))
    assert len(journal.log) == 6
    for request in (NoteAbsence(2), Close((2,)), NoteGrants((LOCK,))):
        journal.run(request)
    assert journal.core.absences.grants.exact[LOCK] > journal.core.absences.ends[2].seq


def test_an_older_leader_ends_the_record_before_it_grants_a_lock(journal):
    sessions = ControlState.decode(checkpoint(journal)).sessions
    unreported = tuple(session.sid for session in sessions if session.reports_locks)
    journal.learn(entries.encode(entries.CLOSE, 2000, unreported))
    absences = journal.again().absences
    assert absences.ends == absences.grants.exact == absences.placeholders == {}


def test_the_record_in_the_checkpoint_of_an_older_leader_is_not_trusted(journal):
    outdated = checkpoint(journal)
    journal.run(NoteGrants((OTHER_LOCK,)))
    journal.learn(entries.encode(entries.CHECKPOINT, 2000, len(journal.log), b"r" * 32, outdated))
    assert journal.again(len(journal.log) - 1).absences.ends == {}


def test_the_checkpoint_of_an_older_leader_does_not_vouch_for_the_last_writer():
    journal = Journal(sessions=0)
    journal.run(Open(sid=1, mode="rwx", nonce=b"1", name="database"))
    journal.run(Close((1,)))
    outdated = checkpoint(journal)
    assert journal.again(len(journal.log) - 1).writers_known_after == 1  # before the open
    journal.learn(entries.encode(entries.CHECKPOINT, 2000, len(journal.log), b"r" * 32, outdated))
    doubtful = len(journal.log)
    for _ in range(2):  # The checkpoints of a newer leader keep the doubt.
        journal.core = journal.again(len(journal.log) - 1)
        assert journal.core.writers_known_after == doubtful
        checkpoint(journal)


@pytest.mark.parametrize(("hours", "kept"), [(1, True), (25, False)])
def test_a_new_leader_does_not_prolong_the_record_of_a_dead_client(journal, hours, kept):
    now = 0.0
    history = lock_history.LockHistory(lambda: now)
    history.inherit(journal.core.absences, journal.core.seq, stamp=hours * 3600 * 10**9)
    assert history.is_worth_keeping(1)
    now += lock_history.RETURN_TIMEOUT
    assert history.is_worth_keeping(1) == kept


def test_sessions_that_close_properly_do_not_displace_an_absent_client(monkeypatch):
    monkeypatch.setattr(lock_history, "MAX_ENDED", 3)
    history = lock_history.LockHistory(float)
    history.note_end(1)
    for sid in range(2, 10):
        history.note_end(sid)
        history.stop_awaiting(sid)
    assert [sid for sid in range(10) if history.is_worth_keeping(sid)] == [1, 8, 9]


def test_a_record_lasts_until_the_last_heir_of_the_locks_has_reported():
    now = 0.0
    table = LeaderLockTable([1], now=lambda: now)
    table.retain([2])
    assert table.reclaim(2, lost=1, asks=())
    table.report(2, no=1, asks=())
    table.succeed(2, 3, tells=True)
    now += lock_history.RETURN_TIMEOUT
    assert table.history.is_worth_keeping(1)
    table.report(3, no=1, asks=())
    now += lock_history.RETURN_TIMEOUT
    assert not table.history.is_worth_keeping(1)


def test_a_waiter_that_ends_together_with_the_holder_is_no_rival():
    def ask(what):
        return [make_request(what, 1, LockTarget(7, flock=True), RangeLock(0, 9, 1, owner=(0, 1)))]

    table = LeaderLockTable([])
    assert table.apply(1, 1, ask(TAKE)) == (DONE,)
    assert table.apply(2, 1, ask(WAIT)) == (QUEUED,)
    table.retain([3])
    assert table.reclaim(3, lost=1, asks=ask(HAVE))


def wanting(ino):
    table = LockTable()
    table.put(LockTarget(ino, flock=True), RangeLock(0, 9, 1, owner=(1, 1)))
    return table


@pytest.mark.parametrize("seed", range(3))
def test_a_full_record_misses_no_grant_and_spares_distant_files(journal, seed, monkeypatch):
    monkeypatch.setattr(grant_record, "MAX_EXACT", 16)
    monkeypatch.setattr(grant_record, "MAX_SPANS", 4)
    random = Random(seed)
    granted_at = {}
    for ino in random.sample([*range(100, 300), *range(9000, 9200)], 150):
        journal.run(NoteGrants(((ino, True, 0, 9, 1),)))
        granted_at[ino] = len(journal.log)
    checkpoint(journal)
    record = journal.again(len(journal.log) - 1).absences.grants
    assert len(record.exact) + len(record.spans) <= 20
    assert all(record.may_conflict(wanting(ino), seq - 1) for ino, seq in granted_at.items())
    assert not record.may_conflict(wanting(5000), after=0)
    assert not record.is_exact_after(0)
