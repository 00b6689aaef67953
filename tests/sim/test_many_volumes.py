"""The regular work of mounts and nodes does not grow with the number of volumes."""

from collections import Counter
from random import Random

import pytest
import trio

from dfs.base.codec import pack
from dfs.client.capacity import SPACE_INTERVAL, ClusterWatch, stalled_by_disks, watching
from dfs.client.registry import open_registry
from dfs.errors import UnknownMethod
from dfs.testing.clusters.whole_cluster import make_whole_cluster


async def add_volumes(world, numbers, **params):
    async with open_registry(world.connect("operator")) as registry:
        return [await registry.create(f"v{n:03}", params) for n in numbers]


def record_replies(cluster, *, unknown=()):
    """Return the bytes of each method's largest reply, updated as `cluster` gets replies."""
    sizes, call = Counter(), cluster.rpc.call

    async def recording(address, method, *args, **options):
        if method in unknown:
            raise UnknownMethod(method)
        reply = await call(address, method, *args, **options)
        sizes[method] = max(sizes[method], len(pack(reply[0])))
        return reply

    cluster.rpc.call = recording
    return sizes


async def test_the_replies_to_an_idle_mount_do_not_grow_with_the_number_of_volumes():
    async with make_whole_cluster(Random(1)) as world:
        (info,) = await add_volumes(world, [0])
        cluster = world.connect("mount")
        sizes, seen = record_replies(cluster), []
        async with world.filesystem(cluster, info.name), watching(cluster):
            for more in ((), range(1, 31)):
                await add_volumes(world, more)
                sizes.clear()
                await trio.sleep(SPACE_INTERVAL + 1)
                assert await stalled_by_disks(cluster, info.volume_id) == ""
                seen.append(sizes.copy())
        few, many = seen
        # A number may need a longer encoding, but a list of the volumes needs 16 bytes for each.
        assert max((many - few).values(), default=0) < 16, (few, many)
        assert 0 < many["node.space"] < 256


@pytest.mark.parametrize("unknown", [(), ("node.space",)], ids=["current", "older"])
async def test_daemons_of_both_releases_report_their_free_space(unknown):
    async with make_whole_cluster(Random(2)) as world, trio.open_nursery() as nursery:
        cluster = world.connect("mount")
        sizes, watch = record_replies(cluster, unknown=unknown), ClusterWatch(cluster)
        nursery.start_soon(watch.run)
        await watch.wait_looked()
        nursery.cancel_scope.cancel()
        rooms = [node.status()["disk_room"] for node in world.nodes("chunk")]
        assert watch.capacity()[1] == sum(rooms) // 3 > 0
        assert set(sizes) == {"node.status" if unknown else "node.space"}
