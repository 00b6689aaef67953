"""What an operator can see of doubtful values, and do with them."""

from random import Random

from dfs.base.ids import CLUSTER_SPACE, USER_SPACE
from dfs.cluster.map import METADATA
from dfs.metadata.kv.replica import row_of
from dfs.metadata.sync.doubtful import keep_ops
from dfs.testing.clusters.whole_cluster import make_whole_cluster

KEY = b"access-key/removed"


async def test_a_record_of_the_cluster_is_neither_shown_nor_restored():
    async with make_whole_cluster(Random(1)) as world:
        cluster, spaces = world.connect("operator"), (USER_SPACE, CLUSTER_SPACE)

        async def ask(method, *args):
            address = world.map.address(METADATA, 1)
            return (await cluster.rpc.call(address, method, args, timeout=10))[0][0]

        for node in world.nodes(METADATA):
            for space in spaces:
                await node.store.batch(keep_ops(row_of(space, KEY), [(b"a" * 8, 1, b"secret")], 2))
        listed = await ask("hints.doubtful", b"")
        assert {kept["type"]: kept["value"] for kept in listed} == {
            "plain": b"secret",
            "system": b"",
        }
        ids = tuple(kept["id"] for kept in listed)
        assert await ask("hints.resolve", ids, True) == 1
        assert sum(target["stored"] for target in await ask("hints.list")) == 1
        assert await ask("hints.resolve", ids, False) == 1
        assert await ask("hints.doubtful", b"") == ()
