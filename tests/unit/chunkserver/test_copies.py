"""Chunks with their own replication factor are stored on the right servers."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from dfs.base.hashing import partition_of
from dfs.base.ids import copies_of
from dfs.client.chunks.renewal import renew_chunks
from dfs.cluster.changes import lost_nodes
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK
from tests.unit.chunkserver.changing_cluster import kept_cluster, with_out


@asynccontextmanager
async def some_of_each(numbers=(0, 1, 2, 4)):
    """A cluster with chunks that ask for each of these numbers of copies: id -> data."""
    async with kept_cluster() as (cluster, client), trio.open_nursery() as nursery:
        cluster.publish(cluster.weights(n5=1.0))
        await trio.sleep(60)
        cluster.publish(cluster.map.finish_chunks())
        ids = {}
        for copies in numbers:
            writer = cluster.client(f"writer{copies}", copies=copies)
            await nursery.start(writer.run)
            for _ in range(40):
                data = cluster.random.randbytes(2000)
                chunk_id = await writer.put(data, durable=True)
                assert copies_of(chunk_id) == copies
                ids[chunk_id] = data
        await trio.sleep(1)
        yield cluster, client, ids
        nursery.cancel_scope.cancel()


def misplaced(cluster, ids):
    return [
        i
        for i in ids
        if {n for n, node in cluster.nodes.items() if node.store.has(i)}
        != set(replicas_of(cluster.map, i))
    ]


@pytest.mark.full
async def test_each_chunk_is_on_its_replicas_and_readable():
    async with some_of_each() as (cluster, client, ids):
        assert not misplaced(cluster, ids)
        assert all(n.status()["to_move"] == 0 for n in cluster.nodes.values())
        for chunk_id, data in ids.items():
            assert bytes(await client.read(chunk_id, 0, 2000)) == data


@pytest.mark.full
async def test_a_returning_server_gets_its_chunks_and_fallbacks_drop_them():
    async with some_of_each((1, 2, 4)) as (cluster, _, ids):
        cluster.crash(3)
        writer = cluster.client("late", copies=2)
        async with trio.open_nursery() as nursery:
            await nursery.start(writer.run)
            for _ in range(40):
                data = cluster.random.randbytes(2000)
                ids[await writer.put(data, durable=True)] = data
            nursery.cancel_scope.cancel()
        assert misplaced(cluster, ids)
        await cluster.start(3)
        await trio.sleep(400)
        assert not misplaced(cluster, ids)


def late(pull, slow):
    """A round with all servers but one; the next ones are as usual."""
    passed = []

    async def pull_from(number, only):
        if number == slow and not passed:
            passed.append(only)
        else:
            await pull(number, only)

    return pull_from


@pytest.mark.full
@pytest.mark.parametrize("leaving", [[], [1]], ids=["drained", "removed"])
async def test_a_drained_server_hands_over_its_single_copies(leaving):
    async with some_of_each((1, 2)) as (cluster, client, ids):
        only = [i for i in ids if replicas_of(cluster.map, i) == (1,)]
        assert len(only) > 3
        for node in cluster.nodes.values():
            node.catch_up._pull_from = late(node.catch_up._pull_from, 1)
        nodes = (replace(n, chunk_weight=0.0 if n.number == 1 else 1.0) for n in cluster.map.nodes)
        cluster.publish(cluster.map.begin(nodes, leaving=leaving))
        for _ in range(600):
            if not cluster.lacking():
                break
            await trio.sleep(0.5)
        cluster.crash(1)  # as soon as the others report that they are complete
        for chunk_id in only:
            assert bytes(await client.read(chunk_id, 0, 2000)) == ids[chunk_id]
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(400)
        assert not misplaced(cluster, ids)


@pytest.mark.full
async def test_a_resent_chunk_keeps_its_id_after_the_replication_factor_changes():
    async with some_of_each((0,)) as (cluster, _, ids), trio.open_nursery() as nursery:
        writer = cluster.client("later", copies=2)
        await nursery.start(writer.run)
        chunk_id = next(iter(ids))
        replicas = replicas_of(cluster.map, chunk_id)
        for number in replicas[1:]:
            await cluster.nodes[number].store.drop([chunk_id])
        await renew_chunks(writer, cluster.clock, {chunk_id: 2000})
        assert all(cluster.nodes[number].store.has(chunk_id) for number in replicas)
        nursery.cancel_scope.cancel()


@pytest.mark.full
async def test_single_copies_that_no_change_would_save_are_reported():
    async with some_of_each((0, 1)) as (cluster, _, ids):
        assert [n.status()["single"] for n in cluster.nodes.values()] == [0] * 5
        there = sum(copies_of(i) == 1 for i in cluster.nodes[2].store.index)
        assert there > 3
        cluster.publish(with_out(cluster, 2))
        cluster.publish(cluster.map.finish_chunks())
        assert cluster.nodes[2].status()["single"] == there
        nodes = (replace(n, chunk_weight=0.0 if n.number == 2 else 1.0) for n in cluster.map.nodes)
        cluster.publish(cluster.map.begin(nodes))  # drained: it gives them away
        await trio.sleep(100)
        assert cluster.nodes[2].status()["single"] == 0
        assert not misplaced(cluster, ids)


@pytest.mark.full
@pytest.mark.parametrize("leaving", [[], [1]], ids=["drained", "removed"])
async def test_a_chunk_goes_to_a_remaining_server_if_its_new_replica_is_down(leaving):
    """The new replica may never return, and it cannot be replaced during a transition."""
    async with some_of_each((1, 2)) as (cluster, client, ids):
        only = [i for i in ids if replicas_of(cluster.map, i) == (1,)]
        nodes = (replace(n, chunk_weight=0.0 if n.number == 1 else 1.0) for n in cluster.map.nodes)
        cluster.publish(cluster.map.begin(nodes, leaving=leaving), {})
        for node in cluster.nodes.values():
            node.catch_up.completeness.peer_status = lambda number: (
                "alive" if number in cluster.nodes else "dead"
            )
        moved = [i for i in only if set(cluster.map.replicas(CHUNK, partition_of(i))) >= {3}]
        moved = [i for i in moved if 3 not in cluster.map.old_replicas(CHUNK, partition_of(i))]
        assert moved
        cluster.crash(3)
        cluster.publish(cluster.map)
        assert cluster.lacking({3})
        await trio.sleep(100)
        assert not cluster.lacking({3})
        cluster.crash(1)
        for chunk_id in only:
            assert bytes(await client.read(chunk_id, 0, 2000)) == ids[chunk_id]
        cluster.publish(cluster.map.finish_chunks())
        await cluster.start(3)
        await trio.sleep(400)
        assert not misplaced(cluster, ids)


@pytest.mark.full
async def test_a_drain_waits_for_a_restarting_server_with_single_copies():
    async with some_of_each((1, 2)) as (cluster, client, ids):
        only = [i for i in ids if replicas_of(cluster.map, i) == (1,)]
        seen = {}
        for node in cluster.nodes.values():
            node.catch_up.completeness.peer_status = lambda number: seen.get(number, "alive")
            node.catch_up._pull_from = late(node.catch_up._pull_from, 1)
        nodes = (replace(n, chunk_weight=0.0 if n.number == 1 else 1.0) for n in cluster.map.nodes)
        cluster.publish(cluster.map.begin(nodes, leaving=[1]))
        seen[1] = "suspect"
        await trio.sleep(5)
        assert cluster.lacking()  # it has not been queried yet
        cluster.crash(1)
        seen[1] = "dead"
        await trio.sleep(300)
        assert cluster.lacking()
        await cluster.start(1)
        await trio.sleep(60)
        assert not cluster.lacking()
        cluster.crash(1)
        for chunk_id in only:
            assert bytes(await client.read(chunk_id, 0, 2000)) == ids[chunk_id]


@pytest.mark.full
@pytest.mark.parametrize("copies", [1, 2])
async def test_a_server_that_dies_during_a_drain_does_not_block_it_forever(copies, monkeypatch):
    monkeypatch.setattr(lost_nodes, "LOST_AFTER", 200.0)  # an hour of retries takes half a minute
    async with some_of_each((0, copies)) as (cluster, _, _):
        for node in cluster.nodes.values():
            node.catch_up.completeness.peer_status = lambda number: (
                "alive" if number in cluster.nodes else "dead"
            )
            node.catch_up._pull_from = late(node.catch_up._pull_from, 1)
        nodes = (replace(n, chunk_weight=0.0 if n.number == 1 else 1.0) for n in cluster.map.nodes)
        cluster.publish(cluster.map.begin(nodes, leaving=[1]))
        assert cluster.lacking()
        cluster.crash(1)
        await trio.sleep(100)
        assert bool(cluster.lacking()) == (copies == 1)
        await trio.sleep(lost_nodes.LOST_AFTER)
        assert not cluster.lacking()
