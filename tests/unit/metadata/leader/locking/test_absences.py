"""The journal's record of absent clients, as new and older leaders read it."""

import pytest

from dfs.metadata.leader.commit.requests import Checkpoint, Close, NoteAbsence, NoteGrants
from dfs.metadata.leader.sessions import ControlState
from dfs.volume import entries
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
    return entries.decode(journal.log[-1]).body[entries.CHECKPOINT_CONTROL]


def test_a_checkpoint_repeats_the_record(journal):
    checkpoint(journal)
    core = journal.again(len(journal.log) - 1)
    assert (core.absences.ends, core.absences.grants) == ({1: 5}, {LOCK: 6})
    assert [*core.sessions] == [2]
    assert core.params == journal.core.params


def test_a_lock_needs_one_entry_for_each_absence(journal):
    journal.run(NoteGrants((LOCK,)))
    assert len(journal.log) == 6
    for request in (NoteAbsence(2), Close((2,)), NoteGrants((LOCK,))):
        journal.run(request)
    assert journal.core.absences.grants[LOCK] > journal.core.absences.ends[2]


def test_an_older_leader_ends_the_record_before_it_grants_a_lock(journal):
    sessions = ControlState.decode(checkpoint(journal)).sessions
    unreported = tuple(session.sid for session in sessions if session.reports_locks)
    journal.learn(entries.encode(entries.CLOSE, 2000, unreported))
    absences = journal.again().absences
    assert absences.ends == absences.grants == absences.placeholders == {}


def test_the_record_in_the_checkpoint_of_an_older_leader_is_not_trusted(journal):
    outdated = checkpoint(journal)
    journal.run(NoteGrants((OTHER_LOCK,)))
    journal.learn(entries.encode(entries.CHECKPOINT, 2000, len(journal.log), b"r" * 32, outdated))
    assert journal.again(len(journal.log) - 1).absences.ends == {}
