"""Replies about a deleted volume, before and after the replicas forget its journal."""

import gc
import weakref

import pytest
import trio

from dfs.errors import Fenced, VolumeDeleted
from dfs.metadata.leader.commit.requests import Delete
from dfs.wire.methods import session_rpc
from tests.support.protocol import vol
from tests.support.protocol.changes import put, txn
from tests.support.protocol.vol import VOLUME
from tests.unit.metadata.leader.lease_client import Client, cluster, replicas_of
from tests.unit.metadata.leader.routed_cluster import settle_format


async def ended(c, at):
    (found,) = await c_call(c, at, "vol.ended", (VOLUME, b"w" * 16))
    return VOLUME in found


async def c_call(c, at, method, *args):
    answer, _ = await c.network.endpoint("collector").call(
        c.map().address("metadata", at), method, args, timeout=5
    )
    return answer


async def test_each_replica_learns_of_the_deletion_from_its_journal():
    async with cluster() as c:
        a = await Client(c, "a").open()
        replica = c.nodes[replicas_of(c)[0]].node.homes.find(VOLUME)
        assert not any([await ended(c, at) for at in replicas_of(c)])
        await replica.current_term().execute(Delete(sid=99, name="who died then", force=True))
        assert not any([await ended(c, at) for at in replicas_of(c)]), "a session has it open"
        await a.ask(vol.delete(force=True, by="an operator"))
        await trio.sleep(1)
        assert all([await ended(c, at) for at in replicas_of(c)])
        c.nodes[replicas_of(c)[1]].crash()
        await c.nodes[replicas_of(c)[1]].start()
        await trio.sleep(1)
        assert all([await ended(c, at) for at in replicas_of(c)])


async def test_replies_are_unchanged_after_the_journal_is_forgotten():
    async with cluster() as c:
        a = await Client(c, "a").open()
        await a.ask(vol.delete(force=True, by="an operator"))

        async def answers(at):
            """By method: the answer, or the class of the error."""
            found = {}
            for request in (
                vol.open_session("rw", b"n" * 16, name="late"),
                vol.request(session_rpc.TAKE, nonce=b"n" * 16, name="late"),
                vol.commit(a.sid, txn(put(5)), no=1, base=a.seq, epoch=0),
                vol.watch(a.sid, have=a.seq, wait=0.5),
                vol.request_lease(a.sid),
                vol.close(a.sid),
                vol.delete(force=False, by="late"),
                vol.request(session_rpc.FLUSHED, sid=a.sid, call=1),
            ):
                try:
                    found[request.method] = await a.ask(request, at=at)
                except (Fenced, VolumeDeleted) as e:
                    found[request.method] = type(e)
            return found

        before = await answers(replicas_of(c)[0])
        assert before["vol.open"] is before["vol.take"] is VolumeDeleted
        assert before["vol.watch"] is before["vol.commit"] is Fenced
        for forgetting in replicas_of(c):
            await c_call(c, forgetting, "jrnl.forget", (VOLUME,))
            for at in replicas_of(c):
                assert await answers(at) == before
        for request in vol.sync(), vol.mark(cycle=0), vol.request(session_rpc.FLUSH, call=0):
            with pytest.raises(VolumeDeleted):
                await a.ask(request)


async def test_pending_requests_are_answered_when_the_journal_is_forgotten():
    async with cluster() as c:
        await settle_format(c)
        a = await Client(c, "a").open()
        answers = []

        async def watch():
            with pytest.raises(Fenced) as e:
                await a.watch()
            answers.append(e.value)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await trio.sleep(0.1)
            for at in reversed(replicas_of(c)):
                await c_call(c, at, "jrnl.forget", (VOLUME,))
        assert len(answers) == 1


@pytest.mark.full
async def test_nothing_of_the_volume_stays_in_memory():
    async with cluster() as c:
        a = await Client(c, "a").open()
        await a.commit(txn(put(5)))
        await a.ask(vol.delete(force=True, by="an operator"))
        held = []
        for node in c.nodes.values():
            replica = node.node.homes.find(VOLUME)
            held.append(weakref.ref(replica))
        del replica
        for at in replicas_of(c):
            await c_call(c, at, "jrnl.forget", (VOLUME,))
        await trio.sleep(30)
        gc.collect()
        assert [ref() for ref in held] == [None] * 3
        for node in c.nodes.values():
            assert node.node.homes.statistics()["volumes"] == 0
            assert node.node.journals.statistics()["journals"] == 0
