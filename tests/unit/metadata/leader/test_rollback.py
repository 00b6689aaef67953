"""Rollbacks: in `LeaderCore`, and on three real metadata nodes."""

from types import SimpleNamespace

import pytest
import trio

from dfs.errors import Fenced, InUse, InvalidArgument
from dfs.metadata.leader.checkpoints import checkpointer
from dfs.metadata.leader.clients.exclusion import Excluded
from dfs.metadata.leader.commit.requests import Checkpoint, Close, GrantLease, Open, Rollback
from dfs.testing.clusters.metadata_cluster import SALT, nonce
from dfs.volume import entries
from dfs.volume.items import inode_key
from dfs.volume.trees import tree
from dfs.wire.methods import session_rpc
from tests.support.protocol import vol
from tests.support.protocol.changes import inode_item, put, txn
from tests.support.protocol.vol import Outcome, ScriptClient
from tests.unit.metadata.leader.core_journal import Journal, Turn, commit
from tests.unit.metadata.leader.routed_cluster import cluster, opened, replicas_of

OLD = b"o" * 32


def alone():
    j = Journal(sessions=0)
    j.run(Open(sid=1, mode="rwx", nonce=b"1", name=""))
    return j


def test_every_read_before_a_rollback_conflicts_with_it():
    j = alone()
    j.run(commit(txn(put(5)), sid=1, no=1, base=j.core.seq))
    before = j.core.seq
    assert j.run(Rollback(sid=1, root=OLD)) == ()
    assert (j.core.root, j.core.covered, j.core.params["timeline"]) == (OLD, before, j.core.seq)
    for core in (j.core, j.again()):
        late = commit(txn(put(6), keys=[inode_key(5)]), sid=1, no=2, base=before)
        core.submit(late)
        assert core.form_batch(1000).answers == [(late, Outcome(seq=core.seq, verdicts=(False,)))]
    assert j.run(commit(txn(put(6)), sid=1, no=2, base=j.core.seq)).verdicts == (True,)


def test_a_repeated_rollback_changes_nothing_unless_something_was_written():
    j = alone()
    j.run(commit(txn(put(5)), sid=1, no=1, base=j.core.seq))
    j.run(Rollback(sid=1, root=OLD))
    length = len(j.log)
    again = Rollback(sid=1, root=OLD)
    j.core.submit(again)
    assert j.turn() == Turn(answers={}, to_confirm=[again])
    assert j.core.answer_confirmed(again) == ()
    j.run(commit(txn(put(6)), sid=1, no=2, base=j.core.seq))
    assert j.run(Rollback(sid=1, root=OLD)) == ()
    assert len(j.log) == length + 2


def test_a_forced_rollback_to_the_current_tree_begins_one_new_timeline():
    j = alone()
    j.run(Rollback(sid=1, root=OLD))
    j.run(Close(sids=(1,)))
    j.run(Open(sid=2, mode="rwx", nonce=b"2", name=""))
    j.run(Rollback(sid=2, root=OLD, force=True))
    assert j.core.params["timeline"] == j.core.seq
    again = Rollback(sid=2, root=OLD, force=True)
    j.core.submit(again)
    assert j.turn() == Turn(answers={}, to_confirm=[again])
    assert j.core.answer_confirmed(again) == ()


def test_only_an_exclusive_session_that_is_alone_rolls_back():
    j = Journal(sessions=1)
    assert isinstance(j.run(Rollback(sid=1, root=OLD)), InvalidArgument)
    gone = Rollback(sid=7, root=OLD)
    j.core.submit(gone)
    assert j.turn() == Turn(answers={}, to_confirm=[gone])
    assert isinstance(j.core.answer_confirmed(gone), Fenced)
    j.run(Close(sids=(1,)))
    j.run(Open(sid=2, mode="rwx", nonce=b"2", name=""))
    j.run(Open(sid=3, mode="ro", nonce=b"3", name="reader"))
    refused = j.run(Rollback(sid=2, root=OLD))
    assert isinstance(refused, Excluded)
    assert [s.name for s in refused.rivals] == ["reader"]
    j.run(Close(sids=(3,)))
    j.run(GrantLease(sid=2))
    assert isinstance(j.run(Rollback(sid=2, root=OLD)), InvalidArgument)


def test_a_checkpoint_from_before_a_rollback_comes_too_late():
    j = alone()
    j.run(commit(txn(put(5)), sid=1, no=1, base=j.core.seq))
    folded = Checkpoint(covered=j.core.seq, root=b"n" * 32, tree_bytes=1)
    j.run(Rollback(sid=1, root=OLD))
    assert j.run(folded) == ()
    assert j.core.root == OLD
    assert entries.decode(j.log[-1]).body[1] == OLD


async def write(session, *inos):
    """Commit one entry for each, from the newest state."""
    session.seq = (await session.watch(wait=0)).seq
    for ino in inos:
        session.seq, verdicts = await session.commit(txn(put(ino)))
        assert verdicts == (True,)


async def kept(client):
    """The current tree."""
    return (await client.send(vol.mark(cycle=entries.SAME))).root


async def test_a_running_checkpoint_does_not_undo_a_rollback(monkeypatch):
    """The checkpoint keeps reading entries while their base tree changes."""
    reading = trio.Event()

    async def pause():
        reading.set()
        await trio.sleep(0.1)

    async with cluster() as c:
        a = await opened(c, mode="rwx")
        late = ScriptClient(c, "late")
        await write(a, 5)
        then = await kept(late)
        await write(a, *range(10, 20))
        monkeypatch.setattr(checkpointer, "CHECKPOINT_AGE", 5.0)
        monkeypatch.setattr(checkpointer, "READ_BYTES", 1)
        slow = SimpleNamespace(lowlevel=SimpleNamespace(checkpoint=pause), sleep=trio.sleep)
        monkeypatch.setattr(checkpointer, "trio", slow)
        await reading.wait()
        await late.send(vol.rollback(a.sid, then, force=False))
        await write(a, 50)
        await trio.sleep(10)
        assert await kept(late) == tree.build([inode_item(5), inode_item(50)], SALT)[0]


async def test_force_ends_live_sessions_and_the_next_leader_knows_the_timeline():
    async with cluster() as c:
        a, operator = await opened(c, "a"), ScriptClient(c, "operator")
        await write(a, 5)
        then = await kept(operator)
        await write(a, 6)
        with pytest.raises(InUse):
            await operator.send(vol.open_session("rwx", nonce("o"), name="operator"))
        sid, *_ = await operator.send(
            vol.request(session_rpc.TAKE, nonce=nonce("o"), name="operator")
        )
        with pytest.raises(Fenced):
            await write(a, 7)
        reader = await opened(c, "reader", mode="ro")
        with pytest.raises(InUse, match="reader"):
            await operator.send(vol.rollback(sid, then, force=False))
        seq, _ = await operator.send(vol.rollback(sid, then, force=True))
        with pytest.raises(Fenced):
            await reader.watch()
        await operator.send(vol.close(sid))
        c.nodes[replicas_of(c)[0]].crash()
        reply = await operator.send(vol.open_session("rw", nonce("n"), name="next"))
        assert (reply.covered, reply.root, reply.params["timeline"]) == (seq - 1, then, seq)
