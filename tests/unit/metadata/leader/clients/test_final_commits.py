"""The record of an exclusive client's ended sessions, as new and older leaders pass it on."""

import pytest

from dfs.metadata.leader.commit.requests import Checkpoint, Close, Open
from dfs.volume import entries
from dfs.volume.effects import DELETE
from dfs.volume.items import inode_key
from dfs.volume.records.entry_types import unpack_entry
from dfs.volume.records.session_kinds import WorkerName
from tests.unit.metadata.leader.core_journal import Journal, commit

ROOT = b"r" * 32
FINAL = ((b"1", (1, 3, (True,))),)


def write(journal, sid):
    txn = (), (), ((DELETE, inode_key(7)),)
    journal.run(commit(txn, sid=sid, no=1, base=len(journal.log)))


def checkpoint(journal):
    journal.run(Checkpoint(covered=len(journal.log), root=ROOT, tree_bytes=0))
    return unpack_entry(journal.log[-1]).control


@pytest.fixture
def journal():
    journal = Journal(sessions=0)
    journal.run(Open(sid=1, mode="rwx", nonce=b"1", name="database"))
    write(journal, 1)
    journal.run(Close((1,)))
    return journal


@pytest.mark.parametrize(
    ("mode", "name", "writes", "expected"),
    [
        ("ro", "reader", False, FINAL),
        ("rwx", "database", False, FINAL),
        ("rwx", "database", True, ()),
        ("rw", WorkerName.COLLECTOR, False, FINAL),
        ("rw", WorkerName.COLLECTOR, True, ()),
        ("rw", "rival", False, ()),
        ("rwx", "rival", False, ()),
    ],
)
def test_a_final_commit_lasts_until_another_commit_or_writer(journal, mode, name, writes, expected):
    journal.run(Open(sid=2, mode=mode, nonce=b"2", name=name))
    if writes:
        write(journal, 2)
    journal.run(Close((2,)))
    checkpoint(journal)
    rebuilt = journal.again(len(journal.log) - 1)
    assert rebuilt.final_commits.of([b"1"]) == expected
    assert rebuilt.control_state(0) == journal.core.control_state(0)


def test_the_final_commits_in_the_checkpoint_of_an_older_leader_are_not_trusted(journal):
    outdated = checkpoint(journal)
    journal.learn(entries.encode(entries.CHECKPOINT, 2000, len(journal.log), ROOT, outdated))
    assert journal.again(len(journal.log) - 1).final_commits.of([b"1"]) == ()
