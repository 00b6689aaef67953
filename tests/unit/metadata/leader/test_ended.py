"""Replies about a deleted volume, before and after the replicas forget its journal."""

import gc
import weakref

import pytest
import trio

from dfs.errors import Fenced, VolumeDeleted
from dfs.metadata.leader.requests import Delete
from tests.unit.metadata.leader.lease_client import VOLUME, Client, cluster, replicas_of, txn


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
        await replica.current_term().execute(Delete(99, "who died then", force=True))
        assert not any([await ended(c, at) for at in replicas_of(c)]), "a session has it open"
        await a.ask("delete", True, "an operator")
        await trio.sleep(1)
        assert all([await ended(c, at) for at in replicas_of(c)])
        c.nodes[replicas_of(c)[1]].crash()
        await c.nodes[replicas_of(c)[1]].start()
        await trio.sleep(1)
        assert all([await ended(c, at) for at in replicas_of(c)])


async def test_replies_are_unchanged_after_the_journal_is_forgotten():
    async with cluster() as c:
        a = await Client(c, "a").open()
        await a.ask("delete", True, "an operator")

        async def answers(at):
            """By method: the answer, or the class of the error."""
            found = {}
            for method, *args in (
                ("open", "rw", b"n" * 16, "late"),
                ("take", b"n" * 16, "late"),
                ("commit", a.sid, 1, a.seq, a.seq, (txn(5),), 0, 0),
                ("watch", a.sid, a.seq, 0.5),
                ("delegate", a.sid),
                ("close", a.sid),
                ("delete", False, "late"),
                ("flushed", a.sid, 1),
            ):
                try:
                    found[method] = await a.ask(method, *args, at=at)
                except (Fenced, VolumeDeleted) as e:
                    found[method] = type(e)
            return found

        before = await answers(replicas_of(c)[0])
        assert before["open"] is before["take"] is VolumeDeleted
        assert before["watch"] is before["commit"] is Fenced
        for forgetting in replicas_of(c):
            await c_call(c, forgetting, "jrnl.forget", (VOLUME,))
            for at in replicas_of(c):
                assert await answers(at) == before
        for method, *args in ("sync",), ("mark", 0), ("flush", 0):
            with pytest.raises(VolumeDeleted):
                await a.ask(method, *args)


async def test_pending_requests_are_answered_when_the_journal_is_forgotten():
    async with cluster() as c:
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
        await a.commit(txn(5))
        await a.ask("delete", True, "an operator")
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
