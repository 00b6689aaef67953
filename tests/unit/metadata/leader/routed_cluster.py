"""Simulated metadata nodes with one volume, and a minimal session on it."""

import contextlib
from random import Random

import trio

from dfs.base.clock import SystemClock
from dfs.testing.clusters.metadata_cluster import MetadataCluster, nonce
from dfs.testing.simulator.network import SimNetwork
from tests.support.protocol import vol
from tests.support.protocol.vol import VOLUME, Outcome, ScriptClient


@contextlib.asynccontextmanager
async def cluster(nodes=3, seed=1, **kw):
    network = SimNetwork(Random(seed), SystemClock())
    async with network, trio.open_nursery() as nursery:
        made = MetadataCluster(seed, network, nursery, nodes=nodes, **kw)
        await made.start()
        await made.create(VOLUME)
        yield made
        nursery.cancel_scope.cancel()


class Session:
    """A client with one open session that remembers its last number and seq."""

    def __init__(self, cluster, name="c"):
        self.client = ScriptClient(cluster, name)
        self.name = name
        self.no = 0

    async def open(self, mode="rw"):
        answer = await self.client.send(vol.open_session(mode, nonce(self.name), name=self.name))
        self.sid = answer.sid
        self.seq = answer.seq
        return self

    async def commit(self, *txns, base=None, no=None, at=None, oldest=0):
        """Send a new commit, or repeat commit `no`. With `at`, only that node is asked."""
        if no is None:
            self.no += 1
        base = self.seq if base is None else base
        request = vol.commit(self.sid, *txns, no=no or self.no, base=base, oldest=oldest)
        if at is None:
            answer = await self.client.send(request)
        else:
            answer = await self.client.send_to(at, request)
        return Outcome(answer.seq, answer.verdicts)

    async def watch(self, wait=0.5, have=None):
        have = self.seq if have is None else have
        return await self.client.send(vol.watch(self.sid, have=have, wait=wait))

    async def close(self):
        await self.client.send(vol.close(self.sid))


async def opened(cluster, name="c", mode="rw"):
    return await Session(cluster, name).open(mode)


async def settle_format(cluster):
    """Let the leader write the FORMAT entry that follows the open of a volume's first writer."""
    creator = await opened(cluster, "creator")
    await creator.close()


def replicas_of(cluster):
    return cluster.map().volume_replicas(VOLUME)
