"""`LeaderCore`: commit validation, batches and control state.

A `Journal` begins with its genesis and one entry for each session, so by default with 3 entries.

`txn(put(5), keys=...)` is a transaction that has read these keys and writes inode 5. A commit has
its session (`sid`), its number in that session (`no`), and the entry as of which it read (`base`).
Its outcome has a verdict for each transaction, which is False for a conflict.

`j.turn()` forms one batch and applies its entry, and `j.run` does that for one request. `j.learn`
applies a chosen entry. `j.again(n)` is the core of another replica that has read the entries after
n. A *confirm* is a check with a majority that this node still leads.
"""

import pytest

from dfs.errors import Busy, Corrupt, Fenced, InvalidArgument, RemoteProtocolError
from dfs.metadata.leader import control, core
from dfs.metadata.leader.commit.requests import Checkpoint, Close, Open
from dfs.metadata.leader.core import LeaderCore
from dfs.volume import entries
from dfs.volume.effects import ADD, DELETE_RANGE, LAST, SET
from dfs.volume.items import (
    EXTENT,
    F_CTIME,
    F_MODE,
    F_NLINK,
    extent_key,
    group,
    group_end,
    inode_key,
)
from tests.support.protocol.changes import data_part, lease_granted, patch, put, txn
from tests.support.protocol.vol import Outcome
from tests.unit.metadata.leader.core_journal import GENESIS, Journal, Turn, commit

STAMP = 5000  # of entries that another leader has written


def test_a_request_is_answered_when_its_entry_is_chosen():
    j = Journal()
    request = commit(txn(put(5)), sid=1, no=1, base=3)
    j.core.submit(request)
    formed = j.core.form_batch(1000)
    assert (formed.answers, formed.confirm, j.core.in_flight) == ([], [], True)
    assert j.learn(formed.payload) == [(request, Outcome(seq=4, verdicts=(True,)))]
    assert entries.decode(formed.payload).body == ((data_part(put(5), sid=1, no=1),),)
    assert j.core.idle


def test_only_one_batch_is_in_flight():
    j = Journal()
    j.core.submit(commit(txn(put(5)), sid=1, no=1, base=3))
    j.core.form_batch(1)
    with pytest.raises(RuntimeError):
        j.core.form_batch(2)


def test_only_non_commutative_effects_count_as_conflicting_writes():
    j = Journal(sessions=1)
    key, files = inode_key(5), group(5, EXTENT)
    cases = [
        (put(5), True),
        (patch(key, (F_NLINK, ADD, 1)), False),
        (patch(key, (F_CTIME, LAST, 1)), False),
        (patch(key, (F_MODE, SET, 1)), True),
    ]
    no = 0
    for effect, counts in cases:
        base = j.core.seq
        no += 2
        j.run(commit(txn(effect), sid=1, no=no - 1, base=base))
        _, verdicts = j.run(commit(txn(put(99), keys=[key]), sid=1, no=no, base=base))
        assert verdicts == (not counts,), effect
    base = j.core.seq
    j.run(commit(txn((DELETE_RANGE, files, group_end(files))), sid=1, no=no + 1, base=base))
    for i, reads in enumerate(({"groups": [files]}, {"keys": [extent_key(5, 0)]})):
        reply = j.run(commit(txn(put(99), **reads), sid=1, no=no + 2 + i, base=base))
        assert reply.verdicts == (False,)


def test_a_request_that_conflicts_with_the_batch_waits_for_it():
    j = Journal()
    first = commit(txn(put(5)), sid=1, no=1, base=3)
    second = commit(txn(put(6)), txn(put(7), keys=[inode_key(5)]), sid=2, no=1, base=3)
    j.core.submit(first)
    j.core.submit(second)
    answers, _ = j.turn()
    assert answers == {first: Outcome(seq=4, verdicts=(True,))}
    answers, _ = j.turn()
    assert answers == {second: Outcome(seq=5, verdicts=(True, False))}


def test_a_lost_batch_causes_no_conflict():
    j = Journal()
    second = commit(txn(put(7), keys=[inode_key(5)]), sid=2, no=1, base=3)
    j.core.submit(commit(txn(put(5)), sid=1, no=1, base=3))
    j.core.submit(second)
    j.core.form_batch(1)
    assert second in j.core.abandon()
    j.core = j.again()
    assert j.run(second) == Outcome(seq=4, verdicts=(True,))


def test_a_waiting_request_keeps_its_queue_position():
    j = Journal(sessions=4)
    first, *rest = (
        commit(txn(put(5), keys=[inode_key(5)]), sid=sid, no=1, base=5) for sid in (1, 2, 3)
    )
    late = commit(txn(put(5), keys=[inode_key(5)]), sid=4, no=1, base=5)
    for request in (first, *rest):
        j.core.submit(request)
    assert list(j.turn().answers) == [first]
    j.core.submit(late)
    assert list(j.turn().answers) == [*rest, late]


def test_reads_without_writes_need_a_confirm():
    j = Journal()
    j.run(commit(txn(put(5)), sid=1, no=1, base=3))
    mixed = commit(txn(put(6), keys=[inode_key(5)]), txn(keys=[inode_key(7)]), sid=2, no=1, base=3)
    j.core.submit(mixed)
    answers, confirm = j.turn()
    assert (answers, confirm) == ({}, [mixed])
    assert j.core.answer_confirmed(mixed) == Outcome(seq=4, verdicts=(False, True))
    stale = commit(txn(put(6), keys=[inode_key(5)]), sid=2, no=2, base=3)
    assert j.run(stale) == Outcome(seq=4, verdicts=(False,))


def test_unknown_sessions_are_fenced_only_after_a_confirm():
    j = Journal()
    request = commit(txn(put(5)), sid=9, no=1, base=3)
    j.core.submit(request)
    answers, confirm = j.turn()
    assert (answers, confirm) == ({}, [request])
    assert isinstance(j.core.answer_confirmed(request), Fenced)
    # Another leader may have opened the session meanwhile.
    j.learn(entries.encode(entries.SESSION, STAMP, 9, "rw", b"n", ""))
    assert j.core.answer_confirmed(request) is None
    assert j.turn().answers == {request: Outcome(seq=5, verdicts=(True,))}


def test_outcomes_survive_leader_changes_and_checkpoints():
    j = Journal()
    j.run(commit(txn(put(5)), txn(put(6), keys=[inode_key(5)]), sid=1, no=1, base=3))
    known = Outcome(seq=4, verdicts=(True, False))
    assert j.run(commit(txn(put(5)), sid=1, no=1, base=3)) == known
    j.run(Checkpoint(covered=4, root=b"root", tree_bytes=77))
    j.run(commit(txn(put(8)), sid=2, no=1, base=4))
    for start in (0, 2, 4):
        j.core = j.again(start)
        assert j.core.complete
        assert (j.core.covered, j.core.root, j.core.tree_bytes) == (4, b"root", 77)
        assert j.core.params == {"salt": b"s" * 16, "exclusive_client": b""}
        assert j.run(commit(txn(put(5)), sid=1, no=1, base=3)) == known
        assert isinstance(j.run(commit(txn(put(5)), sid=2, no=0, base=3)), InvalidArgument)
        reply = j.run(commit(txn(put(9), keys=[inode_key(99)]), sid=1, no=2, base=3))
        assert reply == Outcome(seq=6, verdicts=(False,))
    assert not j.again(5).complete
    assert LeaderCore(3).complete is False


def test_a_checkpoint_that_covers_less_changes_nothing():
    j = Journal()
    j.run(commit(txn(put(5)), sid=1, no=1, base=3))
    j.run(Checkpoint(covered=4, root=b"new", tree_bytes=0))
    assert j.run(Checkpoint(covered=3, root=b"old", tree_bytes=0)) == ()
    assert len(j.log) == 5
    j.learn(entries.encode(entries.CHECKPOINT, 9999, 3, b"old", j.core.control_state(0)))
    assert (j.core.covered, j.core.root) == (4, b"new")


def test_two_clients_with_the_same_nonce_do_not_share_a_session():
    j = Journal(sessions=0)
    nonce = entries.REPORTS_LOCKS + entries.KNOWS_OPLOCKS + bytes(5)
    assert j.run(Open(sid=1, mode="rw", nonce=nonce, name="mount on a")) == 1
    assert isinstance(j.run(Open(sid=2, mode="rw", nonce=nonce, name="mount on b")), Fenced)
    j.core.submit(again := Open(sid=3, mode="rw", nonce=nonce, name="mount on a"))
    assert j.turn() == Turn(answers={}, to_confirm=[again])
    assert j.core.answer_confirmed(again) == 1


def test_sessions_open_and_close():
    j = Journal(sessions=1)
    again = Open(sid=7, mode="rw", nonce=b"1", name="")
    j.core.submit(again)
    answers, confirm = j.turn()
    assert (answers, confirm) == ({}, [again])
    assert j.core.answer_confirmed(again) == 1
    assert j.run(Close(sids=(1,))) == ()
    gone = Close(sids=(1,))
    j.core.submit(gone)
    assert j.turn() == Turn(answers={}, to_confirm=[gone])
    assert j.core.answer_confirmed(gone) == ()
    assert j.core.sessions == {}


def test_sessions_are_limited(monkeypatch):
    monkeypatch.setattr(control, "MAX_SESSIONS", 2)
    j = Journal(sessions=2)
    assert isinstance(j.run(Open(sid=3, mode="rw", nonce=b"3", name="")), Busy)
    j.run(Close(sids=(1,)))
    assert j.run(Open(sid=3, mode="rw", nonce=b"3", name="")) == 3


def test_read_only_sessions_write_nothing():
    j = Journal(sessions=1)
    j.run(Open(sid=2, mode="ro", nonce=b"2", name=""))
    assert isinstance(j.run(commit(txn(put(5)), sid=2, no=1, base=3)), InvalidArgument)


def test_old_chunks_are_refused():
    j = Journal(sessions=1)
    hour = 3600 * 10**9
    cases = [
        (20 * hour - 11 * hour, False),  # a stamp
        (20 * hour - 13 * hour, True),
        (-11 * hour, False),  # an age, so it does not depend on the session's clock
        (-13 * hour, True),
    ]
    for no, (oldest, refused) in enumerate(cases, 1):
        request = commit(txn(put(5)), sid=1, no=no, base=2, oldest=oldest)
        j.core.submit(request)
        formed = j.core.form_batch(20 * hour)
        answers = dict(formed.answers)
        if formed.payload:
            answers.update(j.learn(formed.payload))
        assert isinstance(answers[request], InvalidArgument) == refused


def test_stamps_grow_whatever_the_clock_says():
    j = Journal(sessions=1)
    for no, now in enumerate((50, 10, 10, 99999, 5), 1):
        j.core.submit(commit(txn(put(5)), sid=1, no=no, base=2))
        j.learn(j.core.form_batch(now).payload)
    stamps = [entries.decode(e).stamp for e in j.log]
    assert stamps == sorted(set(stamps))
    assert 99999 in stamps


def test_batches_are_bounded(monkeypatch):
    monkeypatch.setattr(core, "BATCH_BYTES", 500)
    j = Journal(sessions=8)
    requests = [
        commit(txn(*[put(10 * sid + i) for i in range(3)]), sid=sid, no=1, base=9)
        for sid in range(1, 9)
    ]
    for request in requests:
        j.core.submit(request)
    turns = []
    while not j.core.idle:
        turns.append(len(j.turn().answers))
    assert sum(turns) == 8
    assert max(turns) < 5


def test_control_requests_do_not_wait_behind_data():
    j = Journal(sessions=1)
    j.core.submit(commit(txn(put(5)), sid=1, no=1, base=2))
    opening = Open(sid=2, mode="rw", nonce=b"2", name="")
    j.core.submit(opening)
    assert j.turn().answers == {opening: 2}


def test_delegation_entries_are_kept():
    j = Journal(sessions=1)
    j.learn(entries.encode(entries.DELEGATION, STAMP, *lease_granted(epoch=3, to=1)))
    assert (j.core.epoch, j.core.holder) == (3, 1)
    j.run(Checkpoint(covered=2, root=b"", tree_bytes=0))
    assert (j.again(2).epoch, j.again(2).holder) == (3, 1)


def test_a_config_entry_does_not_disturb_the_batch_in_flight():
    j = Journal(sessions=1)
    j.core.submit(commit(txn(put(5)), sid=1, no=1, base=2))
    formed = j.core.form_batch(1)
    assert j.learn(entries.encode(entries.CONFIG, STAMP, 2, (1, 2, 4))) == []
    assert len(j.learn(formed.payload)) == 1


@pytest.mark.parametrize(
    "entry",
    [
        b"",
        b"garbage",
        entries.encode(99, STAMP),
        entries.encode(entries.SESSION, STAMP, 1),
        entries.encode(entries.DATA, STAMP, 7),
        entries.encode(entries.CLOSE, STAMP, (), -3, ()),
        entries.encode(entries.CHECKPOINT, STAMP, 3, b"", (1, {}, (), 0, 0, 0), "newer"),
        entries.encode(entries.CHECKPOINT, STAMP, 3, b"", (99, {}, (), 0, 0, 0)),
        b"\x93\x02\x00\x01",
    ],
)
def test_unknown_entries_stop_the_replica(entry):
    core = Journal(sessions=0).core
    with pytest.raises((Corrupt, RemoteProtocolError)):
        core.apply_entry(2, entry)


def test_entries_come_in_order():
    core = LeaderCore()
    with pytest.raises(Corrupt, match="follows"):
        core.apply_entry(2, GENESIS)


def test_giving_up_keeps_the_batch_in_flight():
    j = Journal()
    first = commit(txn(put(5)), sid=1, no=1, base=3)
    second = commit(txn(put(6)), sid=2, no=1, base=3)
    j.core.submit(first)
    formed = j.core.form_batch(1)
    j.core.submit(second)
    assert set(j.core.take_pending()) == {first, second}
    assert j.core.in_flight
    assert j.learn(formed.payload) == []
    assert j.run(commit(txn(put(5)), sid=1, no=1, base=3)) == Outcome(seq=4, verdicts=(True,))
