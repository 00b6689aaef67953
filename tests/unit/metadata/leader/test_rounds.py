"""GC cycles in a volume: the effect of a MARK entry, and the commits that it admits.

`Mark(n)` begins the GC cycle n, also called a round, and marks a state that gets a tree of its own.
`entries.NEXT` stands for the next cycle, and `entries.SAME` for the current one. A commit's
`oldest` says when its oldest chunk was put or touched. Only the current and the previous cycle are
admitted, because the collector may have deleted older chunks.
"""

import pytest

from dfs.base.gc_epochs import gc_epoch_of
from dfs.errors import Outdated
from dfs.metadata.leader.commit.requests import Checkpoint, Close, Mark, Open
from dfs.metadata.leader.core import LeaderCore
from dfs.testing.clusters.metadata_cluster import nonce
from dfs.volume import entries, items
from dfs.volume.records.entry_types import closed_by, typed_entry
from dfs.volume.trees import tree
from tests.support.protocol import vol
from tests.support.protocol.changes import inode_item, put, txn
from tests.support.protocol.vol import Outcome, ScriptClient
from tests.unit.metadata.leader.core_journal import Journal, commit
from tests.unit.metadata.leader.routed_cluster import cluster, opened, replicas_of


def test_commits_of_finished_cycles_are_refused_permanently():
    j = Journal()
    for number in (4, 5):
        assert j.run(Mark(number)) == number
    old = commit(txn(put(5)), sid=1, no=1, base=j.core.seq, oldest=gc_epoch_of(3))
    refusal = j.run(old)
    assert isinstance(refusal, Outdated)
    assert refusal.details == (4,)
    # The client touches its chunks and sends the same request again.
    again = commit(txn(put(5)), sid=1, no=1, base=j.core.seq, oldest=gc_epoch_of(4))
    assert j.run(again).verdicts == (True,)
    assert j.again().gc_cycle == 5


@pytest.mark.parametrize("stamp", [500, -500])  # by the wall clock, or an age
def test_chunks_put_before_the_first_cycle_belong_to_cycle_0(stamp):
    j = Journal(sessions=1)
    j.run(Open(sid=7, mode="rw", nonce=entries.REPORTS_GC_CYCLE + b"7", name=""))
    j.run(Mark(1))
    reply = j.run(commit(txn(put(5)), sid=7, no=1, base=j.core.seq, oldest=stamp))
    assert reply.verdicts == (True,)
    j.run(Mark(2))
    reply = j.run(commit(txn(put(6)), sid=7, no=2, base=j.core.seq, oldest=stamp))
    assert isinstance(reply, Outdated)
    # Session 1 reports no GC cycles, so the collector deletes nothing while it is open.
    older = commit(txn(put(7)), sid=1, no=1, base=j.core.seq, oldest=stamp)
    assert j.run(older).verdicts == (True,)


def test_a_checkpoint_that_took_two_cycles_is_refused():
    j = Journal()
    j.run(Mark(4))
    began = j.core.gc_cycle
    j.run(Mark(5))
    late = Checkpoint(covered=j.core.seq, root=b"r" * 32, tree_bytes=1, round=began)
    j.run(Mark(6))
    assert isinstance(j.run(late), Outdated)
    assert j.core.root == b""
    assert j.run(Checkpoint(covered=j.core.seq, root=b"r" * 32, tree_bytes=1, round=5)) == ()
    assert j.core.root == b"r" * 32


def test_a_cycle_outlives_the_entry_that_began_it():
    j = Journal()
    j.run(Mark(7))
    j.run(Checkpoint(covered=j.core.seq, root=b"r" * 32, tree_bytes=1, round=j.core.gc_cycle))
    start = len(j.log) - 1
    core = LeaderCore(start)
    core.apply_entry(start + 1, j.log[start])
    assert (core.gc_cycle, core.params["round"]) == (7, 7)


def test_cycles_begin_once_and_are_numbered_consecutively():
    j = Journal()
    assert j.run(Mark(entries.NEXT)) == 1
    assert j.run(Mark(entries.NEXT)) == 2
    assert j.run(Mark(9)) == 9
    length = len(j.log)
    assert j.run(Mark(8)) == 9
    assert len(j.log) == length


def test_a_cycle_adds_no_entry_to_an_idle_volume():
    j = Journal(sessions=1)
    j.run(commit(txn(put(5)), sid=1, no=1, base=2))
    j.run(Close(sids=(1,)))
    request = Mark(3)
    assert j.run(request) == 3  # the writes are not in a tree yet
    j.run(Checkpoint(covered=j.core.seq, root=b"r" * 32, tree_bytes=1, round=j.core.gc_cycle))
    idle = Mark(4)
    j.core.submit(idle)
    answers, confirm = j.turn()
    assert (answers, confirm) == ({}, [idle])
    assert j.core.answer_confirmed(idle) == 4
    assert j.core.gc_cycle == 3


def test_a_read_of_the_cycle_conflicts_with_the_next_cycle_at_every_replica():
    j = Journal(sessions=2)
    j.run(commit(txn(put(5)), sid=1, no=1, base=j.core.seq))
    covered = j.core.seq
    before = commit(txn(put(6), groups=[items.ROUND_KEY]), sid=1, no=2, base=covered)
    j.run(Mark(4))
    j.run(Checkpoint(covered=covered, root=b"r" * 32, tree_bytes=1, round=j.core.gc_cycle))
    after = commit(txn(put(7), groups=[items.ROUND_KEY]), sid=2, no=1, base=j.core.seq)
    taken_over = LeaderCore(covered)  # it finds the MARK before it knows the control state
    for seq in range(covered + 1, len(j.log) + 1):
        taken_over.apply_entry(seq, j.log[seq - 1])
    for core in (j.core, taken_over):
        for request in (before, after):
            core.submit(request)
        formed = core.form_batch(1000)
        assert [(r, Outcome(*answer).verdicts) for r, answer in formed.answers] == [
            (before, (False,))
        ]
        assert formed.payload is not None


def test_older_programs_read_a_mark_as_closing_no_session():
    entry = entries.decode(entries.encode(entries.CLOSE, 1, (), 7))
    assert closed_by(typed_entry(entry)) == ()
    assert entries.marked(entry) == 7
    assert entries.marked(entries.decode(entries.encode(entries.CLOSE, 1, (5,)))) == -1


def test_a_restore_point_is_made_without_a_cycle():
    j = Journal(sessions=1)
    j.run(Mark(4))
    marked = j.core.seq
    j.run(commit(txn(put(5)), sid=1, no=1, base=j.core.seq))
    assert not j.core.needs_mark(Mark(entries.SAME))  # The first mark has no tree yet.
    j.run(Checkpoint(covered=marked, root=b"q" * 32, tree_bytes=1, round=j.core.gc_cycle))
    assert j.run(Mark(entries.SAME)) == 4
    assert (j.core.gc_cycle, j.core.marked) == (4, len(j.log))
    j.run(Checkpoint(covered=j.core.seq, root=b"r" * 32, tree_bytes=1, round=j.core.gc_cycle))
    again = Mark(entries.SAME)
    j.core.submit(again)
    assert j.turn().to_confirm == [again]  # the tree is there


def test_a_restore_point_before_the_first_cycle_keeps_the_parameters():
    j = Journal(sessions=1)
    params = j.core.params
    j.run(commit(txn(put(5)), sid=1, no=1, base=j.core.seq))
    assert j.run(Mark(entries.SAME)) == 0
    assert j.core.params == params != {}


def test_writers_are_remembered_until_the_cycle_after_next():
    j = Journal(sessions=2)
    names = [j.core.sessions[sid].name for sid in (1, 2)]
    j.run(commit(txn(put(5)), sid=1, no=1, base=j.core.seq))
    j.run(Close(sids=(1,)))
    assert (list(j.core.previous_writers.values()), list(j.core.writers.values())) == (
        [],
        names[:1],
    )
    j.run(Mark(entries.SAME))  # no round
    assert list(j.core.writers.values()) == names[:1]
    j.run(Mark(4))
    j.run(commit(txn(put(6)), sid=2, no=1, base=j.core.seq))
    assert [list(w.values()) for w in (j.core.previous_writers, j.core.writers)] == [
        [n] for n in names
    ]
    j.run(Mark(5))
    assert (list(j.core.previous_writers.values()), j.core.writers) == (names[1:], {})


async def test_the_state_at_a_mark_is_checkpointed_at_once():
    async with cluster() as c:
        a = await opened(c)
        await a.commit(txn(put(5)))
        late = ScriptClient(c, "collector")
        first = await late.send(vol.mark(cycle=1))
        assert (first.cycle, first.covered) == (1, first.marked)
        await a.commit(txn(put(6)))  # after the mark: not in the state
        again = await late.send(vol.mark(cycle=1))
        assert (again.cycle, again.marked, again.covered) == (1, first.marked, first.marked)
        key, value = inode_item(5)
        assert again.root == tree.build([(key, value)], b"salt of volumes.")[0]
        # Each writer is listed with its name and with whether it reports GC cycles.
        assert again.writers == (("c", False),)
        c.nodes[replicas_of(c)[0]].crash()
        second = await late.send(vol.mark(cycle=2))
        assert second.cycle == 2


@pytest.mark.parametrize("tells", [True, False])
async def test_sessions_declare_whether_their_commits_report_cycles(tells):
    async with cluster() as c:
        a = ScriptClient(c, "new")
        mine = (entries.REPORTS_GC_CYCLE if tells else b"") + nonce("new")
        await a.send(vol.open_session("rw", mine[:16], name="new"))
        reply = await a.send(vol.mark(cycle=1))
        assert reply.writers == (("new", tells),)
