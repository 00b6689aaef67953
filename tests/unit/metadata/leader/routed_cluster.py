"""Simulated metadata nodes with one volume, and a minimal session on it."""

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
async def cluster(nodes=3, seed=1, **kw):
    network = SimNetwork(Random(seed), SystemClock())
    async with network, trio.open_nursery() as nursery:
        made = MetadataCluster(seed, network, nursery, nodes=nodes, **kw)
        await made.start()
        await made.create(VOLUME)
        yield made
        nursery.cancel_scope.cancel()


def put(ino, mode=0):
    return (PUT, inode_key(ino), Inode(DIR, mode).encode())


def txn(effects=(), keys=(), groups=()):
    return (tuple(keys), tuple(groups), tuple(effects))


class Session:
    """A client with one open session that remembers its last number and seq."""

    def __init__(self, cluster, name="c"):
        self.client = RawVolumeClient(cluster, name)
        self.name = name
        self.no = 0

    async def open(self, mode="rw"):
        answer = await self.client.ask("vol.open", VOLUME, mode, nonce(self.name), self.name)
        self.sid, self.seq = answer[:2]
        return self

    async def commit(self, *txns, base=None, no=None, at=None, oldest=0):
        """(seq, verdicts) of a new request; or resend request `no`, to node `at`."""
        if no is None:
            self.no += 1
        base = self.seq if base is None else base
        args = (VOLUME, self.sid, no or self.no, base, base, txns, oldest)
        if at is None:
            answer = await self.client.ask("vol.commit", *args)
        else:
            answer = await self.client.call(at, "vol.commit", *args)
        return answer[1:3]

    async def watch(self, wait=0.5, have=None):
        have = self.seq if have is None else have
        return await self.client.ask("vol.watch", VOLUME, self.sid, have, wait)

    async def close(self):
        await self.client.ask("vol.close", VOLUME, self.sid)


async def opened(cluster, name="c", mode="rw"):
    return await Session(cluster, name).open(mode)


def replicas_of(cluster):
    return cluster.map().volume_replicas(VOLUME)
