"""Chunks follow the map: new replicas pull them and report completion, and old ones drop them.

`kept_cluster()` runs the servers 1 to 5. The last one has weight 0, so it starts empty.
`cluster.weights(...)` makes a map that begins a transition, `finish_chunks()` makes the map that
ends it, and `publish` gives a map to the servers. `lacking()` lists the reasons why the transition
cannot end yet, and `misplaced(ids)` the chunks that are not on exactly their replicas.

A server's `catch_up` worker pulls the chunks that it lacks. Its `hand_over` worker pushes and drops
*foreign* chunks, which belong on other servers. An old replica is *fenced* once no write with the
old map can succeed there. A copy's *stamp* says when it was last put or touched.
"""

from dataclasses import replace

import pytest
import trio

from dfs.base.hashing import partition_of
from dfs.chunkserver.replication.completeness import ReplicaCompleteness
from dfs.chunkserver.replication.handover import HandOver
from dfs.chunkserver.replication.transfers import IN_FLIGHT
from dfs.cluster.changes import lost_nodes
from dfs.cluster.changes.joint_quorum import has
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.cluster.settings import ClusterSettings
from dfs.errors import Corrupt
from tests.support.plugins.pinned import violates
from tests.unit.chunkserver.changing_cluster import kept_cluster, put_some, with_out


@pytest.mark.full
async def test_a_new_replica_reports_completion_and_old_replicas_drop_their_chunks():
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client)
        assert not cluster.misplaced(ids)
        assert not len(cluster.nodes[5].store.index)
        cluster.publish(cluster.weights(n5=1.0))
        assert cluster.lacking()
        before = cluster.nodes[1].hand_over.foreign()
        assert before > 0
        await trio.sleep(60)  # woken by the map, not by the clock
        assert not cluster.lacking()
        moved = [i for i in ids if 5 in cluster.map.replicas(CHUNK, partition_of(i))]
        assert len(moved) > 10
        assert all(cluster.nodes[5].store.has(i) for i in moved)
        assert cluster.nodes[1].hand_over.foreign() == before  # readers may come with old maps
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(60)
        assert not cluster.misplaced(ids)
        assert all(n.status()["to_move"] == 0 for n in cluster.nodes.values())
        assert sum(n.hand_over.pushed for n in cluster.nodes.values()) == 0  # all were there
        for chunk_id, data in ids.items():
            assert bytes(await client.read(chunk_id, 0, 2000)) == data


@pytest.mark.full
async def test_a_server_without_room_hands_over_before_the_change_ends(monkeypatch):
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client)
        monkeypatch.setattr(cluster.nodes[1].store.disk_watch, "move_room", lambda: 0)
        cluster.publish(cluster.weights(n5=1.0))
        assert cluster.nodes[1].hand_over.foreign()
        await trio.sleep(20)
        assert not cluster.nodes[1].hand_over.foreign()
        assert all(sum(n.store.has(i) for n in cluster.nodes.values()) >= 3 for i in ids)


@pytest.mark.full
async def test_a_drained_server_empties_itself():
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client)
        cluster.publish(cluster.weights(n5=1.0, n1=0.0))
        await trio.sleep(60)
        assert cluster.nodes[1].status()["to_move"] > 0
        assert not cluster.lacking()
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(60)
        assert not len(cluster.nodes[1].store.index)
        assert cluster.nodes[1].status()["to_move"] == 0
        assert not cluster.misplaced(ids)


@pytest.mark.full
async def test_a_move_is_incomplete_until_old_replicas_refuse_stale_writes():
    """Old requests still run on nodes 1 to 3, so only one old replica per partition is fenced."""
    async with kept_cluster() as (cluster, client):
        await put_some(cluster, client, 10)
        new = cluster.weights(n5=1.0)
        working = [cluster.keepers[i].admitted() for i in (1, 2, 3)]
        for work in working:
            work.__enter__()
        cluster.publish(new)
        await trio.sleep(100)
        _, complete = cluster.nodes[5].catch_up.complete()
        assert not any(has(complete, p) for p in new.changed(CHUNK))
        working[0].__exit__(None, None, None)
        await trio.sleep(100)
        _, complete = cluster.nodes[5].catch_up.complete()
        for p in new.changed(CHUNK):
            if 5 in new.replicas(CHUNK, p):
                assert has(complete, p) == ({1, 4} <= set(new.old_replicas(CHUNK, p)))
        for work in working[1:]:
            work.__exit__(None, None, None)
        await trio.sleep(100)
        assert not cluster.lacking()


@pytest.mark.full
async def test_a_server_without_the_map_is_no_witness():
    async with kept_cluster() as (cluster, client):
        await put_some(cluster, client, 10)
        new = cluster.weights(n5=1.0)
        for keeper in cluster.keepers.values():
            keeper._rpc = None  # the map cannot be fetched
        cluster.publish(new, {5})
        await trio.sleep(100)
        _, complete = cluster.nodes[5].catch_up.complete()
        assert not any(has(complete, p) for p in new.changed(CHUNK))
        cluster.publish(new)
        await trio.sleep(100)
        assert not cluster.lacking()


@pytest.mark.full
async def test_one_dead_old_replica_blocks_nothing():
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client)
        cluster.crash(2)
        cluster.publish(cluster.weights(n5=1.0))
        await trio.sleep(100)
        assert not cluster.lacking()
        for chunk_id, data in ids.items():
            assert bytes(await client.read(chunk_id, 0, 2000)) == data


@pytest.mark.full
async def test_clients_learn_the_map_from_refusals():
    async with kept_cluster() as (cluster, client):
        await put_some(cluster, client, 5)
        cluster.publish(cluster.weights(n5=1.0, n1=0.0))  # the client keeps its old map
        assert client.get_map().epoch == 1
        start = trio.current_time()
        ids = await put_some(cluster, client, 30)
        assert trio.current_time() - start < 5
        assert client.get_map().epoch == 2
        await trio.sleep(60)
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(60)
        assert not cluster.misplaced(ids)
        old = cluster.client("old")
        old.get_map.current = client.get_map()  # of epoch 2
        for chunk_id, data in ids.items():
            assert bytes(await old.read(chunk_id, 0, 2000)) == data


@pytest.mark.full
async def test_a_reader_with_an_old_map_finds_moved_chunks():
    async with kept_cluster(7, spare=3) as (cluster, client):
        ids = await put_some(cluster, client)
        reader = cluster.client("reader")
        cluster.publish(cluster.weights(n5=1.0, n6=1.0, n7=1.0, n1=0.0, n2=0.0, n3=0.0))
        await trio.sleep(100)
        assert not cluster.lacking()
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(100)
        assert not cluster.misplaced(ids)
        for chunk_id, data in ids.items():
            assert bytes(await reader.read(chunk_id, 0, 2000)) == data


@pytest.mark.full
async def test_moves_keep_to_their_bandwidth():
    async with kept_cluster() as (cluster, client):
        await put_some(cluster, client, 100)
        node = cluster.nodes[5]
        node.settings.current = ClusterSettings(repair_rate=4000.0)  # two chunks a second
        cluster.publish(cluster.weights(n5=1.0))
        await trio.sleep(10)
        got = node.catch_up.meter.bytes
        assert 0 < got <= 4000 * 12
        assert node.catch_up.status()["bytes_per_s"] <= 4800
        assert node.status()["to_move"] > 0


@pytest.mark.full
async def test_a_copy_that_is_renewed_during_the_handover_stays():
    """A put renews the copy between the replicas' replies and the drop, so the copy stays."""
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client, 30)
        node = cluster.nodes[1]
        chunk_id = next(i for i in ids if 1 not in cluster.map.replicas(CHUNK, partition_of(i)))
        replicas = cluster.map.replicas(CHUNK, partition_of(chunk_id))
        _, raw = await cluster.nodes[replicas[0]].peers.call(
            replicas[1], "chunk.get", (chunk_id, 0, -1)
        )
        stamp = cluster.nodes[replicas[0]].store.index.get(chunk_id).stamp
        address = cluster.map.address(CHUNK, 1)
        rpc = cluster.network.endpoint("writer")
        await rpc.call(address, "chunk.put", (chunk_id, True, stamp), raw, timeout=5)
        push, renewed = node.hand_over._push, []

        async def slow_push(replica, entries, queue):
            left = await push(replica, entries, queue)
            await rpc.call(address, "chunk.put", (chunk_id, True, stamp), raw, timeout=5)
            renewed.append(node.store.index.get(chunk_id).stamp)
            return left

        node.hand_over._push = slow_push
        await node.hand_over.run_once()
        assert node.store.has(chunk_id)
        node.hand_over._push = push
        await node.hand_over.run_once()
        assert not node.store.has(chunk_id)
        for replica in replicas:  # and the stamp went with it
            assert cluster.nodes[replica].store.index.get(chunk_id).stamp == renewed[-1] > stamp


@pytest.mark.full
async def test_a_nearly_full_server_takes_clients_chunks_but_no_moved_ones():
    async with kept_cluster(capacity=400_000) as (cluster, client):
        cluster.nodes[5].store.disk_watch.limits = replace(
            cluster.nodes[5].store.disk_watch.limits, backfill=1, near=1
        )
        cluster.nodes[4].store.disk_watch.limits = replace(
            cluster.nodes[4].store.disk_watch.limits, backfill=1, near=1
        )
        ids = await put_some(cluster, client, 20)
        assert any(cluster.nodes[4].store.has(i) for i in ids)
        cluster.publish(cluster.weights(n5=1.0))
        await trio.sleep(60)
        assert cluster.nodes[5].status()["disk_level"] in ("ok", "backfill")
        taken = len(cluster.nodes[5].store.index)
        assert taken <= 3
        assert "no data from other nodes" in cluster.nodes[5].catch_up.last_error
        assert cluster.lacking()


@pytest.mark.full
@pytest.mark.parametrize("why", ["silent", "full"])
async def test_a_replica_that_refuses_chunks_delays_no_other(why):
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client, 150)
        cluster.publish(cluster.weights(n5=1.0, n1=0.0))
        await trio.sleep(60)
        assert not cluster.lacking()
        theirs = {i for i in ids if 3 in cluster.map.replicas(CHUNK, partition_of(i))}
        refused = cluster.nodes[3].store.disk_watch
        if why == "silent":
            cluster.network.isolate("n3")
        else:
            await cluster.nodes[3].store.drop(theirs)
            refused.limits = replace(refused.limits, backfill=1, near=1, floor=1 << 50)
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(30)
        left = set(cluster.nodes[1].store.index)
        assert left
        assert left <= theirs
        assert refused.refused <= 4 * IN_FLIGHT  # one window for each server that tried
        assert cluster.nodes[1].hand_over.last_error


@pytest.mark.full
async def test_a_server_marked_out_keeps_its_chunks_and_receives_only_new_ones():
    async with kept_cluster(6) as (cluster, client):
        ids = await put_some(cluster, client)
        node, before = cluster.nodes[2], cluster.map.tables
        held = len(node.store.index)
        assert held > 10
        cluster.publish(with_out(cluster, 2))
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(100)
        for chunk_id in ids:
            replicas = cluster.map.replicas(CHUNK, partition_of(chunk_id))
            assert 2 not in replicas
            assert all(cluster.nodes[replica].store.has(chunk_id) for replica in replicas)
        assert len(node.store.index) == held
        assert node.status()["to_move"] == 0
        ids |= await put_some(cluster, client, 20)
        cluster.publish(with_out(cluster))
        cluster.publish(cluster.map.finish_chunks())
        assert cluster.map.tables == before
        await trio.sleep(100)
        assert not cluster.misplaced(ids)
        pushed = sum(n.hand_over.pushed for n in cluster.nodes.values())
        assert node.catch_up.pulled + pushed <= 20


@pytest.mark.full
async def test_chunks_with_the_fewest_live_copies_are_pulled_first():
    async with kept_cluster(9) as (cluster, _client):
        node = cluster.nodes[4]
        node.catch_up.completeness.peer_status = lambda number: (
            "dead" if number in {1, 2} else "alive"
        )
        assert node.catch_up.stages() == [None]
        cluster.publish(with_out(cluster, 1, 2))
        first, last = node.catch_up.stages()
        assert last is None
        assert first == {
            p
            for p in cluster.map.changed(CHUNK)
            if 4 in cluster.map.replicas(CHUNK, p)
            and 4 not in cluster.map.old_replicas(CHUNK, p)
            and {1, 2} <= set(cluster.map.old_replicas(CHUNK, p))
        }
        await trio.sleep(60)
        assert node.catch_up.stages() == [None]


@pytest.mark.full
async def test_surviving_chunks_regain_all_copies_after_two_servers_die():
    async with kept_cluster(9) as (cluster, client):
        ids = await put_some(cluster, client, 150)
        single = [i for i in ids if {1, 2} <= set(cluster.map.replicas(CHUNK, partition_of(i)))]
        assert single  # of which one copy is left
        cluster.crash(1)
        cluster.crash(2)
        cluster.publish(with_out(cluster, 1, 2))
        cluster.publish(cluster.map.finish_chunks())  # as the driver does while a replica is down
        await trio.sleep(100)
        assert not cluster.misplaced(ids)


# Each threshold broken on purpose, with the test that finds it and the assertion that fails.
MUTANTS = [
    (
        ReplicaCompleteness,
        "fence_counts",
        lambda *_: True,
        test_a_move_is_incomplete_until_old_replicas_refuse_stale_writes,
        "assert not any(has(complete, p)",
    ),
    (
        ReplicaCompleteness,
        "sources_needed",
        lambda _, m: m.params.n,
        test_one_dead_old_replica_blocks_nothing,
        "assert not cluster.lacking()",
    ),
    (
        ReplicaCompleteness,
        "sources_needed",
        lambda _, m: m.params.n - m.params.w,
        test_a_move_is_incomplete_until_old_replicas_refuse_stale_writes,
        "assert not any(has(complete, p)",
    ),
    (
        HandOver,
        "_leave_to_others",
        lambda *_: False,
        test_a_new_replica_reports_completion_and_old_replicas_drop_their_chunks,
        "hand_over.foreign() == before",
    ),
    (
        ClusterMap,
        "out",
        lambda *_: (),
        test_a_server_marked_out_keeps_its_chunks_and_receives_only_new_ones,
        "assert len(node.store.index) == held",
    ),
    (
        HandOver,
        "unchanged",
        lambda *_: True,
        test_a_copy_that_is_renewed_during_the_handover_stays,
        "assert node.store.has(chunk_id)",
    ),
]


@pytest.mark.full
@pytest.mark.parametrize(("cls", "name", "broken", "check", "violation"), MUTANTS)
async def test_mutants_are_caught(monkeypatch, cls, name, broken, check, violation):
    assert hasattr(cls, name)
    monkeypatch.setattr(cls, name, broken)
    with violates(violation):
        await check()


@pytest.mark.full
async def test_gossip_spreads_the_map_and_the_membership():
    async with kept_cluster(gossip=True) as (cluster, _client):
        await trio.sleep(20)
        gossip = cluster.nodes[1].presence.gossip
        assert all(gossip.is_up(i, CHUNK) for i in (2, 3, 4, 5))
        new = cluster.weights(n5=1.0)
        cluster.publish(new, {3})  # one node has it
        await trio.sleep(10)
        assert [k.current.epoch for k in cluster.keepers.values()] == [2] * 5
        cluster.crash(2)
        await trio.sleep(60)
        assert not gossip.is_up(2, CHUNK)
        rounds = cluster.nodes[1].catch_up.rounds
        await cluster.start(2)  # with a higher boot number: believed at once
        await trio.sleep(20)
        assert gossip.is_up(2, CHUNK)
        assert cluster.nodes[1].catch_up.rounds > rounds


# ------------------------------------------------------------------------- chunks that are lost


async def spoil(cluster, chunk_id, numbers):
    """Flip a bit in the copies on some servers, and let the servers detect it."""
    for number in numbers:  # all of them, before one is repaired from another
        entry = cluster.nodes[number].store.index.get(chunk_id)
        cluster.disks[number].flip("segments/00000001.seg", entry.offset + 70)
    for number in numbers:
        with pytest.raises(Corrupt):
            await cluster.nodes[number].store.check(chunk_id)
        await cluster.nodes[number].repair.handle_corrupt(chunk_id, "spoilt")


def moving(cluster, ids, new):
    """Return a chunk that gets new replicas, and its old replicas."""
    chunk_id = next(i for i in ids if new.old_replicas(CHUNK, partition_of(i)))
    return chunk_id, cluster.map.replicas(CHUNK, partition_of(chunk_id))


@pytest.mark.full
async def test_a_lost_chunk_is_reported_and_blocks_no_map_change():
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client)
        new = cluster.weights(n5=1.0)
        chunk_id, replicas = moving(cluster, ids, new)
        await spoil(cluster, chunk_id, replicas)
        cluster.publish(new)
        await trio.sleep(60)
        assert not cluster.lacking()
        reporting = {number for number, node in cluster.nodes.items() if node.status()["lost"]}
        assert reporting == set(new.replicas(CHUNK, partition_of(chunk_id)))


@pytest.mark.full
async def test_a_change_waits_for_a_copy_that_leaves_with_its_server():
    """Its only good copy is on a server that is down and leaves for ever."""
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client)
        there = cluster.map
        chunk_id = ids and next(i for i in ids if 2 in there.replicas(CHUNK, partition_of(i)))
        cluster.crash(2)
        others = [n for n in there.replicas(CHUNK, partition_of(chunk_id)) if n != 2]
        await spoil(cluster, chunk_id, others)
        staying = (replace(n, chunk_weight=1.0) for n in there.nodes if n.number != 2)
        cluster.publish(there.begin(staying, leaving=[2]))
        await trio.sleep(300)
        assert cluster.lacking()
        texts = [text for text, _ in cluster.nodes[others[0]].status()["errors"]]
        assert "chunks with no good replica, unless n2 has one: bring n2 back" in texts
        await cluster.start(2)
        await trio.sleep(400)
        assert not cluster.lacking()
        assert any(n.store.has(chunk_id) for i, n in cluster.nodes.items() if i != 2)


@pytest.mark.full
async def test_an_unresponsive_removed_server_does_not_block_a_change_forever(monkeypatch):
    monkeypatch.setattr(lost_nodes, "LOST_AFTER", 200.0)  # an hour of retries takes half a minute
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client)
        there = cluster.map
        chunk_id = next(i for i in ids if 2 in there.replicas(CHUNK, partition_of(i)))
        cluster.crash(2)
        await spoil(
            cluster, chunk_id, [n for n in there.replicas(CHUNK, partition_of(chunk_id)) if n != 2]
        )
        staying = (replace(n, chunk_weight=1.0) for n in there.nodes if n.number != 2)
        cluster.publish(there.begin(staying, leaving=[2]))
        await trio.sleep(lost_nodes.LOST_AFTER + 200)
        assert not cluster.lacking()


@pytest.mark.full
async def test_a_server_that_is_down_and_stays_brings_its_copy_along_later():
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client)
        new = cluster.weights(n5=1.0, n1=0.0)
        chunk_id = next(
            i
            for i in ids
            if 1 in cluster.map.replicas(CHUNK, partition_of(i))
            and 5 in new.replicas(CHUNK, partition_of(i))
        )
        cluster.crash(1)
        others = [n for n in cluster.map.replicas(CHUNK, partition_of(chunk_id)) if n != 1]
        await spoil(cluster, chunk_id, others)
        cluster.publish(new)
        await trio.sleep(200)
        assert not cluster.lacking()
        cluster.publish(new.finish_chunks())
        await cluster.start(1)
        await trio.sleep(700)
        assert not cluster.misplaced([chunk_id])
        assert bytes(await client.read(chunk_id, 0, 2000)) == ids[chunk_id]


@pytest.mark.full
async def test_a_bad_copy_keeps_no_other_chunk_from_being_handed_over():
    async with kept_cluster() as (cluster, client):
        ids = await put_some(cluster, client)
        cluster.publish(cluster.weights(n5=1.0, n1=0.0))
        await trio.sleep(60)
        node = cluster.nodes[1]
        bad = next(iter(node.store.index))
        replicas = cluster.map.replicas(CHUNK, partition_of(bad))
        await cluster.nodes[replicas[0]].store.drop([bad])  # so that it is pushed
        cluster.disks[1].flip("segments/00000001.seg", node.store.index.get(bad).offset + 70)
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(60)
        assert node.store.quarantine.ids <= {bad}
        assert not len(node.store.index)
        assert not cluster.misplaced(ids)
