"""A volume with history, in a whole simulated cluster."""

import contextlib
from functools import partial
from random import Random

import trio

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client import opening, states
from dfs.client.chunks.client import ChunkClient
from dfs.client.history.restore_points import current_state
from dfs.client.registry import create_volume, open_volume_by_name
from dfs.client.session.session import open_session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.states import State
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import items

ONLY_OURS = {"history": "none"}  # parameters of a volume of which only tests keep states
CHUNKS = partial(ChunkClient, offload=inline, machine=b"")


async def keep(cluster, volume, name="", *, made_by=()):
    """Create a restore point: an automatic one, or a snapshot if it has a name."""
    info = await open_volume_by_name(cluster, volume)
    now = await current_state(cluster, info.volume_id)
    state = State(now.seq, cluster.clock.time_ns(), now.root, name, made_by)
    put = states.put_snapshot if name else states.put_history
    async with open_session(cluster, SYSTEM_VOLUME) as session:
        await session.transact(lambda txn: put(txn, info.volume_id, state))
    return state


class Past:
    """The volume `v`, and its states."""

    def __init__(self, world):
        self.world = world
        self.cluster = world.connect("test")

    def open(self, volume="v", **options):
        return opening.open_volume(self.cluster, volume, chunks=CHUNKS, **options)

    async def keep(self, name="", *, made_by=()):
        """See `keep`; a second passes before and after."""
        await trio.sleep(1)
        state = await keep(self.cluster, "v", name, made_by=made_by)
        await trio.sleep(1)
        return state

    async def session(self):
        """A session that reads any restore point."""
        info = await open_volume_by_name(self.cluster, "v")
        return FixedSession(self.cluster, info.volume_id, info.params, b"", 0)

    async def names(self, root):
        """Names of all entries in a tree."""
        found = await (await self.session()).read_tree(root, lambda txn: list(txn.view.scan()))
        return {
            name
            for key, value in found
            if items.split_key(key)[1] == items.ENTRY
            for name, *_ in items.decode_entries(value)
        }


@contextlib.asynccontextmanager
async def past(seed=1):
    async with make_whole_cluster(Random(seed)) as world:
        await create_volume(world.connect("operator"), "v", ONLY_OURS)
        yield Past(world)
