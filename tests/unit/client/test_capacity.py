"""Following the cluster's map and free space.

`Nodes` fakes three nodes, whose metadata daemons are "m1" to "m3" and whose chunkservers are "c1"
to "c3". Node 2 knows the map of epoch 2, and node 3 is dead. Each disk has 3000 MiB, of which 400
are free and clients may use 300. `capacity()` returns (total, free).

The callback of `tell` gets the reason why metadata does not fit, the reason why chunks do not (""
if they do), and `coming`: whether the garbage collector may still free space.
"""

import trio

from dfs.client.capacity import (
    MAP_INTERVAL,
    MIN_FREE_BYTES,
    NEAR_INTERVAL,
    SPACE_INTERVAL,
    ClusterWatch,
)
from dfs.cluster.map import ClusterMap
from tests.unit.client.fake_capacity import MIB, Map, Nodes, cluster_of


async def test_a_newer_map_is_found_and_space_is_added_up(monkeypatch):
    monkeypatch.setattr(ClusterMap, "decode", classmethod(lambda _cls, data: Map(data[0])))
    current = [Map(1)]
    cluster = cluster_of(Nodes(), current)
    watch = ClusterWatch(cluster)
    assert watch.capacity() == (0, 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        await trio.sleep(4 * MAP_INTERVAL)
        nursery.cancel_scope.cancel()
    assert current[0].epoch == 2
    # What two disks keep free for themselves is in neither number, divided by three copies.
    assert watch.capacity() == (2 * 2900 * MIB // 3, 2 * 300 * MIB // 3)


async def test_space_used_only_by_history_counts_as_free():
    nodes = Nodes()
    for status in nodes.status.values():
        status["used"] = 1200 * MIB
    nodes.status["m1"]["reclaimable"] = 3, 4  # Three quarters of the used bytes can be freed.
    watch = ClusterWatch(cluster_of(nodes, [Map(1)]))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert watch.capacity() == (2 * 2900 * MIB // 3, 2 * (300 + 900) * MIB // 3)


async def test_a_shortage_of_servers_with_space_is_reported_and_so_is_its_end():
    nodes, reported = Nodes(), []
    watch = ClusterWatch(cluster_of(nodes, [Map(1)]))
    watch.tell(b"v" * 16, lambda *why, coming: reported.append((*why, coming)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        await trio.sleep(1)
        nodes.status["c1"]["disk_room"] = MIN_FREE_BYTES - 1  # another and the silent one are left
        nodes.status["m1"]["disk_level"] = "full"
        await trio.sleep(SPACE_INTERVAL)
        assert reported == []
        nodes.status["c2"]["disk_room"] = MIN_FREE_BYTES - 1
        await trio.sleep(2 * NEAR_INTERVAL)
        (full, data, coming) = reported.pop()
        assert (full, coming, reported) == ("", False, [])
        assert "1 of 3 chunkservers have free space, but 2 must" in data
        assert "node1 /data, node2 /data" in data
        nodes.status["m2"]["disk_level"] = "full"
        await trio.sleep(2 * NEAR_INTERVAL)
        assert (
            "1 of 3 metadata nodes of the volume have free space, but 2 must" in reported.pop()[0]
        )
        nodes.status["c2"]["disk_room"] = MIN_FREE_BYTES
        nodes.status["m2"]["disk_level"] = "ok"
        await trio.sleep(2 * NEAR_INTERVAL)
        assert reported == [("", "", False)]
        nodes.status["m1"]["gives_back"] = True
        watch.look()
        await trio.sleep(0.1)
        assert reported.pop() == ("", "", True)
        for verdict, coming in ((False, False), (None, True)):  # None: a successor is yet to come
            nodes.status["m1"]["gives_back"] = verdict
            watch.look()
            await trio.sleep(0.1)
            assert reported.pop() == ("", "", coming)
        nursery.cancel_scope.cancel()


async def test_only_a_gc_cycle_started_after_the_shortage_can_declare_it_permanent():
    nodes, reported = Nodes(), [(False, False)]
    watch = ClusterWatch(cluster_of(nodes, [Map(1)]))
    watch.tell(b"v" * 16, lambda *why, coming: reported.append((any(why), coming)))

    async def look(node, begun, in_vain):
        """Let the collector report, and return (whether space is short, `coming`).

        `begun` counts its cycles. `in_vain` is the last cycle if it found nothing to free, else 0.
        """
        nodes.status[node] |= {"gives_back": not in_vain, "searched": (begun, in_vain)}
        watch.look()
        await trio.sleep(0.1)
        return reported[-1]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        assert await look("m1", 7, 7) == (False, False)
        for n in (1, 2):
            nodes.status[f"c{n}"]["disk_room"] = 0
        assert nodes.wanted == []
        assert await look("m1", 7, 7) == (True, True)
        assert await look("m1", 8, 7) == (True, True)
        assert nodes.wanted == ["m1", "m1"]
        assert await look("m1", 8, 8) == (True, False)
        assert nodes.wanted == ["m1", "m1"]
        watch.freed()
        assert reported[-1] == (True, True)
        assert await look("m1", 9, 8) == (True, True)
        assert await look("m1", 9, 9) == (True, True)  # may have begun before
        assert await look("m1", 10, 0) == (True, True)
        assert await look("m1", 11, 11) == (True, False)
        nodes.status["m1"] |= {"gives_back": None, "searched": (0, 0)}
        assert await look("m2", 1, 1) == (True, True)  # a successor
        assert await look("m2", 2, 2) == (True, False)
        watch.freed()
        assert await look("m2", 0, 0) == (True, True)  # just started
        nodes.status["m2"]["gives_back"] = False  # paused
        watch.look()
        await trio.sleep(0.1)
        assert reported[-1] == (True, False)
        nursery.cancel_scope.cancel()
