"""A simulated cluster with keyspaces, and its clients."""

import contextlib
from random import Random

import trio

from dfs.client.keys.store import open_store
from dfs.cluster.map import METADATA
from dfs.metadata.kv.keyspaces.ledger import SPACE
from dfs.testing.clusters.whole_cluster import make_whole_cluster


@contextlib.asynccontextmanager
async def running(*types, machines=3, **settings):
    """Yield the cluster and a client. Each type gets a keyspace with its name, such as `set/`."""
    async with (
        make_whole_cluster(Random(1), machines=machines) as world,
        open_store(world.connect("client")) as keys,
    ):
        for kind in types:
            await keys.create_keyspace(f"{kind}/".encode(), kind, **settings)
        await trio.sleep(3)  # The nodes count their rows.
        yield world, keys


def stored(world):
    """The rows of keyspaces on each running node."""
    return [
        {row: data for row, data in node.store.scan(b"r") if row[3] == SPACE}
        for node in world.nodes(METADATA)
    ]


def before_request(keys, is_wanted, action, *arguments):
    """Await the action before the client's first request for which `is_wanted(method, args)`."""
    rpc, pending = keys.cluster.rpc, [action]
    send = rpc.call

    async def call(address, method, args=(), *rest, **options):
        if pending and is_wanted(method, args):
            await pending.pop()(*arguments)
        return await send(address, method, args, *rest, **options)

    rpc.call = call
