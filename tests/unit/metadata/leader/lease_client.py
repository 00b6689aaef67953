"""A minimal client that acquires and returns the write lease."""

import contextlib
from random import Random

import trio

from dfs.base.clock import SystemClock
from dfs.testing.clusters.metadata_cluster import MetadataCluster, nonce
from dfs.testing.simulator.network import SimNetwork
from tests.support.protocol import vol
from tests.support.protocol.vol import VOLUME, ScriptClient


@contextlib.asynccontextmanager
async def cluster():
    network = SimNetwork(Random(1), SystemClock())
    async with network, trio.open_nursery() as nursery:
        made = MetadataCluster(1, network, nursery)
        await made.start()
        await made.create(VOLUME)
        yield made
        nursery.cancel_scope.cancel()


class Client:
    """A session that sends requests to the leader or to another replica."""

    def __init__(self, cluster, name):
        self.cluster = cluster
        self.raw = ScriptClient(cluster, name)
        self.name = name
        self.no = 0

    async def open(self, mode="rw"):
        answer = await self.raw.send(vol.open_session(mode, nonce(self.name), name=self.name))
        self.sid = answer.sid
        self.seq = answer.seq
        return self

    async def ask(self, request, *, at=None):
        at = at or replicas_of(self.cluster)[0]
        return await self.raw.send_to(at, request, timeout=6.0)

    async def commit(self, *txns, epoch=0, again=False, at=None):
        """Send the next commit, or with `again` repeat the number of the last one."""
        self.no += not again
        request = vol.commit(self.sid, *txns, no=self.no, base=self.seq, epoch=epoch)
        return await self.ask(request, at=at)

    async def watch(self, wait=0.5, have=None):
        return await self.ask(
            vol.watch(self.sid, have=self.seq if have is None else have, wait=wait)
        )

    async def hold(self):
        """Request the write lease until it is granted; return the epoch and the elapsed seconds."""
        start = trio.current_time()
        while True:
            epoch, _, wait, _ = await self.ask(vol.request_lease(self.sid))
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
