"""The programs of `scenario_sweep`, which write, delete and restore data, some very slowly.

They upload chunks with the product's client.  If a commit fails with `Outdated`, they upload or
touch the chunks again.  A program that `keeps` its data can upload it again.  The others rely on
the servers, as a lease holder does.
"""

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

from dfs.base.gc_epochs import CYCLE_BASE, gc_epoch_of
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.dedup import DedupChunkClient
from dfs.client.chunks.reader import ChunkReader
from dfs.client.chunks.renewal import renew_chunks
from dfs.client.connect import Cluster
from dfs.errors import DfsError, NotFound, Outdated
from dfs.testing.gc.model_clients import SweepBlobs, SweepReader
from dfs.testing.gc.model_cluster import SweepCluster, SweepNetwork
from dfs.testing.gc.model_leaders import SweepLeaders, SweepSession
from dfs.volume import items
from dfs.volume.effects import DELETE, PUT
from dfs.volume.items import EXTENT

FILES = 12
SALT = b"s" * 16  # shared by all volumes, as by clones
SLEEP = 22 * 3600.0  # seconds: a day, less the error of two clocks


class _Asking(DedupChunkClient):
    reader_class: type[ChunkReader] = SweepReader


class _Sending(ChunkClient):
    reader_class: type[ChunkReader] = SweepReader


async def _inline[*Ts, T](function: Callable[[*Ts], T], *args: *Ts) -> T:
    return function(*args)


class SweepProgram:
    """A program on one machine, with its clock and its connection to the cluster."""

    def __init__(self, cluster: SweepCluster, leaders: SweepLeaders) -> None:
        self.random = cluster.random
        self.rest = cluster.rest
        self.pause = cluster.pause
        self.leaders = leaders
        self.clock = cluster.clock()
        self.rpc = SweepNetwork(cluster)
        rpc: Any = self.rpc
        self.cluster = Cluster(
            rpc, lambda: cluster.map, SweepBlobs(cluster), self.clock, cluster.random
        )
        self.chunks: ChunkClient = cluster.random.choice((_Asking, _Sending))(
            rpc,
            lambda: cluster.map,
            self.clock,
            salt=SALT,
            compress=False,
            random=cluster.random,
            offload=_inline,
            machine=b"",
        )


class SweepWriter(SweepProgram):
    """A program that changes volumes in a loop."""

    def __init__(
        self,
        cluster: SweepCluster,
        leaders: SweepLeaders,
        payloads: list[bytes],
        slow: tuple[float, ...],
        found: list[str],
    ) -> None:
        """Each commit waits for a number of GC cycles that is drawn from `slow`."""
        super().__init__(cluster, leaders)
        self.payloads = payloads
        self.slow = slow
        self.found = found
        self.files = FILES if len(payloads) > 3 else FILES // 3
        self.writes = self.outdated = 0

    async def run(self) -> None:
        random = self.random
        volumes = self.leaders.volumes
        while True:
            await self.rest(0.5)
            volume = random.choice([*volumes])
            if volume == SYSTEM_VOLUME or volumes[volume].core.deletion:
                continue
            with suppress(DfsError):
                async with self.leaders.open_session(self.cluster, volume) as session:
                    while random.random() < 0.95:
                        await self.rest(0.5)
                        await self._step(session)

    async def _step(self, session: SweepSession) -> None:
        random = self.random
        key = items.extent_key(random.randrange(10, 10 + self.files), 0)
        luck = random.random()
        if luck < 0.3:
            await session.commit([(DELETE, key)], 0)
        elif luck < 0.35:
            files = [k for k in session.leader.state if k[8] == EXTENT]
            await session.commit([(DELETE, k) for k in files[::2] or [key]], 0)
        elif luck < 0.5:
            await self._bring_back(session, key)
        else:
            await self._write(session, key, random.choice(self.payloads))

    async def _bring_back(self, session: SweepSession, key: bytes) -> None:
        """Restore a file from a restore point, as `dfs restore` does."""
        known = self.leaders.kept(session.volume)
        then = self.leaders.holds(self.random.choice(known)) if known else {}
        value = next((v for k, v in then.items() if k[8] == EXTENT), None)
        if value is None:
            return
        extent = items.decode_extent(value)
        if extent[1] == 0:
            raise ValueError("the workload writes no inline extents")
        _, _, chunk_id, _, length = extent
        named = {chunk_id: length}
        least = 0
        while True:
            stamp = await renew_chunks(self.chunks, self.clock, named, least=least)
            await self.pause(self.random.choice(self.slow))
            try:
                await session.commit([(PUT, key, value)], self._reported_stamp(stamp))
            except Outdated as e:
                least = gc_epoch_of(e.details[0])
            else:
                return

    async def _write(self, session: SweepSession, key: bytes, data: bytes) -> None:
        random = self.random
        chunks = self.chunks
        keeps = random.random() < 0.5
        new = random.random() < 0.4
        if new:
            data = random.randbytes(20)
        if random.random() < 0.2:
            await self.leaders.cluster.bell.wait()
        prepared = await chunks.prepare(data)
        named = {prepared.chunk_id: prepared.length}
        value = items.encode_chunk(prepared.length, prepared.chunk_id, 0, prepared.length)
        durable = random.random() < 0.5
        least = 0
        began = self.clock.elapsed_ns()
        stamp = await chunks.put_prepared(prepared, durable=durable) or began
        await chunks.sync()
        put_at = self.clock.monotonic()
        hurried = self.leaders.cluster.hurried
        if not keeps:
            del prepared
        await self.pause(random.choice(self.slow))
        while True:
            try:
                await session.commit([(PUT, key, value)], self._reported_stamp(stamp))
                break
            except Outdated as e:
                least = gc_epoch_of(e.details[0])
            self.outdated += 1
            if keeps:
                stamp = await chunks.put_prepared(prepared, durable=True, least=least)
                continue
            try:
                stamp = await renew_chunks(chunks, self.clock, named, least=least)
            except NotFound:
                slept = self.clock.monotonic() - put_at
                if new and slept < SLEEP and hurried == self.leaders.cluster.hurried:
                    self.found.append(f"C7: a chunk that was put {slept:.0f} s ago is gone")
                raise
        self.writes += 1

    def _reported_stamp(self, stamp: int) -> int:
        """Convert a GC epoch to what a commit reports, as `Committer._chunk_age` does."""
        return stamp if stamp >= CYCLE_BASE else -max(1, self.clock.elapsed_ns() - stamp)


def payloads(random: Random, count: int) -> list[bytes]:
    """Return the payloads that programs write repeatedly."""
    return [random.randbytes(20) for _ in range(count)]
