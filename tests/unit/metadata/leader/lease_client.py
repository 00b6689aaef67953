"""A minimal client that acquires and returns the write lease."""

import contextlib
from random import Random

import trio

from dfs.base.clock import SystemClock
from dfs.testing.clusters.metadata_cluster import MetadataCluster, RawVolumeClient, nonce
from dfs.testing.simulator.network import SimNetwork
from dfs.volume.effects import PUT
from dfs.volume.items import DIR, Inode, inode_key

VOLUME = b"v" * 16


@contextlib.asynccontextmanager
async def cluster():
    network = SimNetwork(Random(1), SystemClock())
    async with network, trio.open_nursery() as nursery:
        made = MetadataCluster(1, network, nursery)
        await made.start()
        await made.create(VOLUME)
        yield made
        nursery.cancel_scope.cancel()


def txn(ino=0, keys=()):
    effects = ((PUT, inode_key(ino), Inode(DIR, 0).encode()),) if ino else ()
    return (tuple(keys), (), effects)


class Client:
    """A session that sends requests to the leader or to another replica."""

    def __init__(self, cluster, name):
        self.cluster = cluster
        self.raw = RawVolumeClient(cluster, name)
        self.name = name
        self.no = 0

    async def open(self, mode="rw"):
        answer = await self.raw.ask("vol.open", VOLUME, mode, nonce(self.name), self.name)
        self.sid, self.seq = answer[:2]
        return self

    async def ask(self, method, *args, at=None):
        at = at or replicas_of(self.cluster)[0]
        return await self.raw.call(at, "vol." + method, VOLUME, *args, timeout=6.0)

    async def commit(self, *txns, epoch=0, again=False, at=None):
        self.no += not again
        args = (self.sid, self.no, self.seq, self.seq, txns, 0, epoch)
        return await self.ask("commit", *args, at=at)

    async def watch(self, wait=0.5, have=None):
        return await self.ask("watch", self.sid, self.seq if have is None else have, wait)

    async def hold(self):
        """Request the write lease until it is granted; return the epoch and the elapsed seconds."""
        start = trio.current_time()
        while True:
            epoch, _, wait, _ = await self.ask("delegate", self.sid)
            if epoch:
                return epoch, trio.current_time() - start
            await trio.sleep(wait)

    async def beat(self, seconds, commits=0):
        """Watch for a while, as a holder that does not return its lease."""
        end = trio.current_time() + seconds
        while trio.current_time() < end:
            self.seq, *_, state = await self.watch()
            await trio.sleep(0.2)
        return state


def replicas_of(c):
    return c.map().volume_replicas(VOLUME)
