"""GC cycles in a volume: the effect of a MARK entry, and the commits that it admits."""

import pytest

from dfs.base.gc_epochs import gc_epoch_of
from dfs.errors import Outdated
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.requests import Checkpoint, Close, Mark, Open
from dfs.testing.clusters.metadata_cluster import RawVolumeClient, nonce
from dfs.volume import entries, items, tree
from tests.unit.metadata.leader.core_journal import Journal, commit, put, txn
from tests.unit.metadata.leader.routed_cluster import VOLUME, cluster, opened, replicas_of
from tests.unit.metadata.leader.routed_cluster import put as put_raw
from tests.unit.metadata.leader.routed_cluster import txn as txn_raw


def test_commits_of_finished_cycles_are_refused_permanently():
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
def test_chunks_put_before_the_first_cycle_belong_to_cycle_0(stamp):
    j = Journal(1)
    j.run(Open(7, "rw", entries.REPORTS_GC_CYCLE + b"7", ""))
    j.run(Mark(1))
    assert j.run(commit(7, 1, j.core.seq, txn(put(5)), oldest=stamp))[1] == (True,)
    j.run(Mark(2))
    assert isinstance(j.run(commit(7, 2, j.core.seq, txn(put(6)), oldest=stamp)), Outdated)
    older = commit(1, 1, j.core.seq, txn(put(7)), oldest=stamp)  # nothing is deleted beside it
    assert j.run(older)[1] == (True,)


def test_a_checkpoint_that_took_two_cycles_is_refused():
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


def test_a_cycle_outlives_the_entry_that_began_it():
    j = Journal()
    j.run(Mark(7))
    j.run(Checkpoint(j.core.seq, b"r" * 32, 1, j.core.gc_cycle))
    start = len(j.log) - 1
    core = LeaderCore(start)
    core.apply_entry(start + 1, j.log[start])
    assert (core.gc_cycle, core.params["round"]) == (7, 7)


def test_cycles_begin_once_and_are_numbered_consecutively():
    j = Journal()
    assert j.run(Mark(-1)) == 1
    assert j.run(Mark(-1)) == 2
    assert j.run(Mark(9)) == 9
    length = len(j.log)
    assert j.run(Mark(8)) == 9
    assert len(j.log) == length


def test_a_cycle_adds_no_entry_to_an_idle_volume():
    j = Journal(1)
    j.run(commit(1, 1, 2, txn(put(5))))
    j.run(Close((1,)))
    request = Mark(3)
    assert j.run(request) == 3  # the writes are not in a tree yet
    j.run(Checkpoint(j.core.seq, b"r" * 32, 1, j.core.gc_cycle))
    idle = Mark(4)
    j.core.submit(idle)
    answers, confirm = j.turn()
    assert (answers, confirm) == ({}, [idle])
    assert j.core.answer_confirmed(idle) == 4
    assert j.core.gc_cycle == 3


def test_a_read_of_the_cycle_conflicts_with_the_next_cycle_at_every_replica():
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


def test_older_programs_read_a_mark_as_closing_no_session():
    entry = entries.decode(entries.encode(entries.CLOSE, 1, (), 7))
    assert entries.closed(entry) == ()
    assert entries.marked(entry) == 7
    assert entries.marked(entries.decode(entries.encode(entries.CLOSE, 1, (5,)))) == -1


def test_a_restore_point_is_made_without_a_cycle():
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


def test_a_restore_point_before_the_first_cycle_keeps_the_parameters():
    j = Journal(1)
    params = j.core.params
    j.run(commit(1, 1, j.core.seq, txn(put(5))))
    assert j.run(Mark(0)) == 0
    assert j.core.params == params != {}


def test_writers_are_remembered_until_the_cycle_after_next():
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


async def test_the_state_at_a_mark_is_checkpointed_at_once():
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
        c.nodes[replicas_of(c)[0]].crash()
        number, *_ = await late.ask("vol.mark", VOLUME, 2)
        assert number == 2


@pytest.mark.parametrize("tells", [True, False])
async def test_sessions_declare_whether_their_commits_report_cycles(tells):
    async with cluster() as c:
        a = RawVolumeClient(c, "new")
        mine = (entries.REPORTS_GC_CYCLE if tells else b"") + nonce("new")
        await a.ask("vol.open", VOLUME, "rw", mine[:16], "new")
        *_, writers, _ = await a.ask("vol.mark", VOLUME, 1)
        assert writers == (("new", tells),)
