"""Rounds of the collector in a volume: what a MARK does, and which commits it lets through."""

import pytest

from dfs.base.gc_epochs import gc_epoch_of
from dfs.errors import Outdated
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.requests import Checkpoint, Close, Mark, Open
from dfs.testing.clusters.metadata_cluster import RawVolumeClient, nonce
from dfs.volume import entries, items, tree
from tests.unit.metadata.leader.core_journal import Journal, commit, put, txn
from tests.unit.metadata.leader.routed_cluster import VOLUME, cluster, homes, opened
from tests.unit.metadata.leader.routed_cluster import put as put_raw
from tests.unit.metadata.leader.routed_cluster import txn as txn_raw


def test_commits_of_rounds_that_are_over_are_refused_for_good():
    j = Journal()
    for number in (4, 5):
        assert j.run(Mark(number)) == number
    old = commit(1, 1, j.core.seq, txn(put(5)), oldest=gc_epoch_of(3))
    refusal = j.run(old)
    assert isinstance(refusal, Outdated)
    assert refusal.details == (4,)
    again = commit(
        1, 1, j.core.seq, txn(put(5)), oldest=gc_epoch_of(4)
    )  # touched: the same request
    assert j.run(again)[1] == (True,)
    assert j.again().gc_cycle == 5


@pytest.mark.parametrize("stamp", [500, -500])  # by the wall clock, or an age
def test_what_was_put_before_the_first_round_is_of_round_0(stamp):
    j = Journal(1)
    j.run(Open(7, "rw", entries.REPORTS_GC_CYCLE + b"7", ""))
    j.run(Mark(1))
    assert j.run(commit(7, 1, j.core.seq, txn(put(5)), oldest=stamp))[1] == (True,)
    j.run(Mark(2))
    assert isinstance(j.run(commit(7, 2, j.core.seq, txn(put(6)), oldest=stamp)), Outdated)
    older = commit(1, 1, j.core.seq, txn(put(7)), oldest=stamp)  # nothing is deleted beside it
    assert j.run(older)[1] == (True,)


def test_a_fold_that_took_two_rounds_is_refused():
    j = Journal()
    j.run(Mark(4))
    began = j.core.gc_cycle
    j.run(Mark(5))
    late = Checkpoint(j.core.seq, b"r" * 32, 1, began)
    j.run(Mark(6))
    assert isinstance(j.run(late), Outdated)
    assert j.core.root == b""
    assert j.run(Checkpoint(j.core.seq, b"r" * 32, 1, 5)) == ()
    assert j.core.root == b"r" * 32


def test_a_round_outlives_the_entry_that_began_it():
    j = Journal()
    j.run(Mark(7))
    j.run(Checkpoint(j.core.seq, b"r" * 32, 1, j.core.gc_cycle))
    start = len(j.log) - 1
    core = LeaderCore(start)
    core.apply_entry(start + 1, j.log[start])
    assert (core.gc_cycle, core.params["round"]) == (7, 7)


def test_a_round_is_begun_once_and_the_next_is_one_more():
    j = Journal()
    assert j.run(Mark(-1)) == 1
    assert j.run(Mark(-1)) == 2
    assert j.run(Mark(9)) == 9
    length = len(j.log)
    assert j.run(Mark(8)) == 9
    assert len(j.log) == length


def test_where_nothing_stirs_a_round_leaves_no_entry():
    j = Journal(1)
    j.run(commit(1, 1, 2, txn(put(5))))
    j.run(Close((1,)))
    request = Mark(3)
    assert j.run(request) == 3  # what was written is in no tree yet
    j.run(Checkpoint(j.core.seq, b"r" * 32, 1, j.core.gc_cycle))
    idle = Mark(4)
    j.core.submit(idle)
    answers, confirm = j.turn()
    assert (answers, confirm) == ({}, [idle])
    assert j.core.answer_confirmed(idle) == 4
    assert j.core.gc_cycle == 3


def test_whoever_read_the_round_conflicts_with_the_next_at_every_home():
    j = Journal(2)
    j.run(commit(1, 1, j.core.seq, txn(put(5))))
    covered = j.core.seq
    before = commit(1, 2, covered, txn(put(6), groups=[items.ROUND_KEY]))
    j.run(Mark(4))
    j.run(Checkpoint(covered, b"r" * 32, 1, j.core.gc_cycle))
    after = commit(2, 1, j.core.seq, txn(put(7), groups=[items.ROUND_KEY]))
    taken_over = LeaderCore(covered)  # it finds the MARK before it knows the control state
    for seq in range(covered + 1, len(j.log) + 1):
        taken_over.apply_entry(seq, j.log[seq - 1])
    for core in (j.core, taken_over):
        for request in (before, after):
            core.submit(request)
        formed = core.form_batch(1000)
        assert [(r, answer[1]) for r, answer in formed.answers] == [(before, (False,))]
        assert formed.payload is not None


def test_programs_that_know_no_rounds_read_a_mark_as_the_end_of_nobody():
    entry = entries.decode(entries.encode(entries.CLOSE, 1, (), 7))
    assert entries.closed(entry) == ()
    assert entries.marked(entry) == 7
    assert entries.marked(entries.decode(entries.encode(entries.CLOSE, 1, (5,)))) == -1


def test_a_state_is_kept_without_a_round():
    j = Journal(1)
    j.run(Mark(4))
    marked = j.core.seq
    j.run(commit(1, 1, j.core.seq, txn(put(5))))
    assert not j.core.needs_mark(Mark(0))  # The first mark has no tree yet.
    j.run(Checkpoint(marked, b"q" * 32, 1, j.core.gc_cycle))
    assert j.run(Mark(0)) == 4
    assert (j.core.gc_cycle, j.core.marked) == (4, len(j.log))
    j.run(Checkpoint(j.core.seq, b"r" * 32, 1, j.core.gc_cycle))
    again = Mark(0)
    j.core.submit(again)
    assert j.turn()[1] == [again]  # the tree is there


def test_a_state_kept_before_the_first_round_leaves_the_parameters_alone():
    j = Journal(1)
    params = j.core.params
    j.run(commit(1, 1, j.core.seq, txn(put(5))))
    assert j.run(Mark(0)) == 0
    assert j.core.params == params != {}


def test_who_wrote_is_remembered_until_the_round_after_next():
    j = Journal(2)
    names = [j.core.sessions[sid].name for sid in (1, 2)]
    j.run(commit(1, 1, j.core.seq, txn(put(5))))
    j.run(Close((1,)))
    assert (list(j.core.previous_writers.values()), list(j.core.writers.values())) == (
        [],
        names[:1],
    )
    j.run(Mark(0))  # no round
    assert list(j.core.writers.values()) == names[:1]
    j.run(Mark(4))
    j.run(commit(2, 1, j.core.seq, txn(put(6))))
    assert [list(w.values()) for w in (j.core.previous_writers, j.core.writers)] == [
        [n] for n in names
    ]
    j.run(Mark(5))
    assert (list(j.core.previous_writers.values()), j.core.writers) == (names[1:], {})


async def test_the_state_at_a_mark_is_folded_at_once():
    async with cluster() as c:
        a = await opened(c)
        await a.commit(txn_raw([put_raw(5)]))
        late = RawVolumeClient(c, "collector")
        number, marked, covered, *_ = await late.ask("vol.mark", VOLUME, 1)
        assert (number, covered) == (1, marked)
        await a.commit(txn_raw([put_raw(6)]))  # after the mark: not in the state
        number, again, covered, root, _, writers, _ = await late.ask("vol.mark", VOLUME, 1)
        assert (number, again, covered) == (1, marked, marked)
        key, value = put_raw(5)[1:]
        assert root == tree.build([(key, value)], b"salt of volumes.")[0]
        assert writers == (("c", False),)
        c.nodes[homes(c)[0]].crash()
        number, *_ = await late.ask("vol.mark", VOLUME, 2)
        assert number == 2


@pytest.mark.parametrize("tells", [True, False])
async def test_sessions_say_whether_their_commits_tell_rounds(tells):
    async with cluster() as c:
        a = RawVolumeClient(c, "new")
        mine = (entries.REPORTS_GC_CYCLE if tells else b"") + nonce("new")
        await a.ask("vol.open", VOLUME, "rw", mine[:16], "new")
        *_, writers, _ = await a.ask("vol.mark", VOLUME, 1)
        assert writers == (("new", tells),)
