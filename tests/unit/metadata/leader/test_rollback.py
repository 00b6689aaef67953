"""Rollbacks: in `LeaderCore`, and on three real metadata nodes."""

from types import SimpleNamespace

import pytest
import trio

from dfs.errors import Fenced, InUse, InvalidArgument
from dfs.metadata.leader import checkpointer
from dfs.metadata.leader.exclusion import Excluded
from dfs.metadata.leader.requests import Checkpoint, Close, GrantLease, Open, Rollback
from dfs.testing.clusters.metadata_cluster import SALT, RawVolumeClient, nonce
from dfs.volume import entries, tree
from tests.unit.metadata.leader.core_journal import Journal, commit
from tests.unit.metadata.leader.core_journal import put as put_core
from tests.unit.metadata.leader.core_journal import txn as txn_core
from tests.unit.metadata.leader.routed_cluster import VOLUME, cluster, opened, put, replicas_of, txn

OLD = b"o" * 32


def alone():
    j = Journal(0)
    j.run(Open(1, "rwx", b"1", ""))
    return j


def test_every_read_before_a_rollback_conflicts_with_it():
    j = alone()
    j.run(commit(1, 1, j.core.seq, txn_core(put_core(5))))
    before = j.core.seq
    assert j.run(Rollback(1, OLD)) == ()
    assert (j.core.root, j.core.covered, j.core.params["timeline"]) == (OLD, before, j.core.seq)
    for core in (j.core, j.again()):
        late = commit(1, 2, before, txn_core(put_core(6), keys=[put_core(5)[1]]))
        core.submit(late)
        assert core.form_batch(1000).answers == [(late, (core.seq, (False,)))]
    assert j.run(commit(1, 2, j.core.seq, txn_core(put_core(6))))[1] == (True,)


def test_a_repeated_rollback_changes_nothing_unless_something_was_written():
    j = alone()
    j.run(commit(1, 1, j.core.seq, txn_core(put_core(5))))
    j.run(Rollback(1, OLD))
    length = len(j.log)
    again = Rollback(1, OLD)
    j.core.submit(again)
    assert j.turn() == ({}, [again])
    assert j.core.answer_confirmed(again) == ()
    j.run(commit(1, 2, j.core.seq, txn_core(put_core(6))))
    assert j.run(Rollback(1, OLD)) == ()
    assert len(j.log) == length + 2


def test_only_an_exclusive_session_that_is_alone_rolls_back():
    j = Journal(1)
    assert isinstance(j.run(Rollback(1, OLD)), InvalidArgument)
    gone = Rollback(7, OLD)
    j.core.submit(gone)
    assert j.turn() == ({}, [gone])
    assert isinstance(j.core.answer_confirmed(gone), Fenced)
    j.run(Close((1,)))
    j.run(Open(2, "rwx", b"2", ""))
    j.run(Open(3, "ro", b"3", "reader"))
    refused = j.run(Rollback(2, OLD))
    assert isinstance(refused, Excluded)
    assert [s.name for s in refused.rivals] == ["reader"]
    j.run(Close((3,)))
    j.run(GrantLease(2))
    assert isinstance(j.run(Rollback(2, OLD)), InvalidArgument)


def test_a_checkpoint_from_before_a_rollback_comes_too_late():
    j = alone()
    j.run(commit(1, 1, j.core.seq, txn_core(put_core(5))))
    folded = Checkpoint(j.core.seq, b"n" * 32, 1)
    j.run(Rollback(1, OLD))
    assert j.run(folded) == ()
    assert j.core.root == OLD
    assert entries.decode(j.log[-1]).body[1] == OLD


async def write(session, *inos):
    """Commit one entry for each, from the newest state."""
    session.seq = (await session.watch(wait=0))[0]
    for ino in inos:
        session.seq, verdicts = await session.commit(txn([put(ino)]))
        assert verdicts == (True,)


async def kept(client):
    """The current tree."""
    return (await client.ask("vol.mark", VOLUME, 0))[3]


async def test_a_running_checkpoint_does_not_undo_a_rollback(monkeypatch):
    """The checkpoint keeps reading entries while their base tree changes."""
    reading = trio.Event()

    async def pause():
        reading.set()
        await trio.sleep(0.1)

    async with cluster() as c:
        a = await opened(c, mode="rwx")
        late = RawVolumeClient(c, "late")
        await write(a, 5)
        then = await kept(late)
        await write(a, *range(10, 20))
        monkeypatch.setattr(checkpointer, "CHECKPOINT_AGE", 5.0)
        monkeypatch.setattr(checkpointer, "READ_BYTES", 1)
        slow = SimpleNamespace(lowlevel=SimpleNamespace(checkpoint=pause), sleep=trio.sleep)
        monkeypatch.setattr(checkpointer, "trio", slow)
        await reading.wait()
        await late.ask("vol.rollback", VOLUME, a.sid, then, False)
        await write(a, 50)
        await trio.sleep(10)
        assert await kept(late) == tree.build([put(5)[1:], put(50)[1:]], SALT)[0]


async def test_force_ends_live_sessions_and_the_next_leader_knows_the_timeline():
    async with cluster() as c:
        a, operator = await opened(c, "a"), RawVolumeClient(c, "operator")
        await write(a, 5)
        then = await kept(operator)
        await write(a, 6)
        with pytest.raises(InUse):
            await operator.ask("vol.open", VOLUME, "rwx", nonce("o"), "operator")
        sid, *_ = await operator.ask("vol.take", VOLUME, nonce("o"), "operator")
        with pytest.raises(Fenced):
            await write(a, 7)
        reader = await opened(c, "reader", mode="ro")
        with pytest.raises(InUse, match="reader"):
            await operator.ask("vol.rollback", VOLUME, sid, then, False)
        seq, _ = await operator.ask("vol.rollback", VOLUME, sid, then, True)
        with pytest.raises(Fenced):
            await reader.watch()
        await operator.ask("vol.close", VOLUME, sid)
        c.nodes[replicas_of(c)[0]].crash()
        _, _, covered, root, _, _, params = await operator.ask(
            "vol.open", VOLUME, "rw", nonce("n"), "next"
        )
        assert (covered, root, params["timeline"]) == (seq - 1, then, seq)
