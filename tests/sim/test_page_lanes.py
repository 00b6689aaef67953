"""A mount's small reads return the file's bytes, whichever path they take and whatever fails."""

import os
from contextlib import asynccontextmanager
from math import inf
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.base.ids import ROOT_INO, Scheme
from dfs.chunkserver.page_lanes import PageService
from dfs.client.chunks import page_fetcher, page_lanes
from dfs.client.chunks.waiting import without_waiting
from dfs.client.paths import write_path
from dfs.client.registry import create_volume
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.cluster.map import CHUNK
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.support.costs.model_kernel import model_mount
from tests.unit.chunks.fragment_samples import SEALER

SIZE = 6 << 20
PAGE = 4096
SCHEME = Scheme(k=4, m=2)


class ReadScene:
    def __init__(self, world, kernel, random):
        self.world = world
        self.fs = kernel.fs
        self.random = random
        self.content = bytearray(random.randbytes(SIZE))
        self.reads = 0

    def counter(self, name):
        return self.fs.chunk_store.statistics()[name]

    def next_offset(self):
        """Jump between the ends of the file, so that no read looks sequential."""
        self.reads += 1
        return self.reads % 2 * (SIZE - (1 << 20)) + self.random.randrange(0, 1 << 20, PAGE)

    async def check(self, offset, length=PAGE):
        self.fs.files.cache.shrink(0)
        is_right = await self.file.read(offset, length) == self.content[offset : offset + length]
        assert is_right, f"wrong bytes at {offset}"

    async def overwrite(self, offset, length):
        self.content[offset : offset + length] = data = self.random.randbytes(length)
        await self.file.write(offset, data)

    async def share_of_lanes(self, count=30):
        await trio.sleep(1)
        before = self.counter("lane_reads")
        for _ in range(count):
            await self.check(self.next_offset())
        await trio.sleep(1)
        return (self.counter("lane_reads") - before) / count


@asynccontextmanager
async def scene(seed=1, *, mode="rwx", encrypted=False, striped=False, **options):
    random = Random(seed)
    layout = {"machines": 6, "schemes": [SCHEME]} if striped else {}
    async with make_whole_cluster(random, **layout) as world:
        params = {"copies": SCHEME.redundancy()} if striped else {}
        await create_volume(world.connect("operator"), "v", params)
        async with model_mount(world, "client", "v", mode=mode, **options) as kernel:
            if encrypted:
                without_waiting(kernel.fs.chunk_store).encrypt(SEALER)
            s = ReadScene(world, kernel, random)
            await write_path(kernel.fs, b"f", bytes(s.content))
            await kernel.fs.session.sync()
            s.file = await kernel.open("f", os.O_RDWR)
            yield s


@pytest.mark.parametrize(
    "options",
    [{}, {"mode": "rw"}, {"encrypted": True}, {"striped": True}, {"deadline": inf}],
    ids=["exclusive", "shared", "encrypted", "striped", "hard"],
)
async def test_random_reads_take_lanes(options):
    async with scene(**options) as s:
        assert await s.share_of_lanes() > 0.7
        assert not s.counter("lane_failures")


async def test_a_python_program_reads_through_a_lane_but_a_background_job_does_not():
    async def read_in_task(offset, length):
        return await s.fs.read(handle, offset, length)

    async with scene() as s:
        handle = await s.fs.open((await s.fs.lookup(ROOT_INO, b"f")).ino)
        s.file = SimpleNamespace(read=read_in_task)
        assert await s.share_of_lanes() > 0.7
        with transferring(Urgency.BACKGROUND):
            assert await s.share_of_lanes() == 0


async def test_a_read_shows_buffered_and_committed_overwrites():
    async with scene() as s:
        for _ in range(10):
            offset = s.next_offset()
            await s.overwrite(offset + 100, s.random.choice((1, PAGE, 3 * PAGE)))
            for step in s.file.sync, s.fs.session.sync:
                await s.check(offset, 4 * PAGE)
                await s.check(SIZE // 2)
                await step()
        # The simulated network can reorder the pieces of one read, which closes their lane.
        await trio.sleep(max(page_fetcher.PAUSE, page_fetcher.ROUTE_LIFETIME))
        assert await s.share_of_lanes() > 0.7


async def read_under_faults(s):
    network = s.world.network
    for _ in range(12):
        machine = s.random.choice(s.world.machines)
        disk = machine.disks[CHUNK]
        fault = s.random.choice(("drop", "duplicate", "reorder", "garble", "hang", "crash"))
        await s.overwrite(s.next_offset(), PAGE)
        await s.file.sync()
        await s.share_of_lanes(4)
        if fault == "hang":
            disk.hang()
        elif fault == "crash":
            machine.crash()
        else:
            setattr(network, fault, 0.05 if fault == "drop" else 0.4)
        for _ in range(10):
            await s.check(s.next_offset(), s.random.choice((1, PAGE, 4 * PAGE)))
        network.drop = network.duplicate = network.reorder = network.garble = 0
        disk.resume()
        if not machine.up:
            await machine.start()


@pytest.mark.full
@pytest.mark.sweep(range(2))
async def test_reads_are_right_under_faults_and_return_to_lanes(seed):
    async with scene(seed, mode=("rwx", "rw")[seed % 2]) as s:
        await read_under_faults(s)
        await trio.sleep(10)
        # An idle lane to a machine that has crashed breaks only at its next read. That server then
        # gets no new lane for a while.
        await s.share_of_lanes()
        await trio.sleep(max(page_fetcher.PAUSE, page_fetcher.ROUTE_LIFETIME))
        assert await s.share_of_lanes() > 0.6


@pytest.mark.parametrize("verifies", [True, False])
async def test_garbled_records_give_wrong_bytes_only_without_verification(verifies, monkeypatch):
    if not verifies:
        monkeypatch.setattr(page_lanes, "decode_range", lambda data, _i, _o, n, _s: data[-n:])
    monkeypatch.setattr(page_fetcher, "PAUSE", 0)
    monkeypatch.setattr(page_fetcher, "ROUTE_LIFETIME", 0)
    async with scene() as s:
        await s.share_of_lanes()
        s.world.network.garble = 0.5
        if verifies:
            await s.share_of_lanes(100)
            assert s.counter("lane_failures") > 10
        else:
            with pytest.raises(AssertionError, match="wrong bytes"):
                await s.share_of_lanes(100)


async def test_a_hung_disk_delays_few_reads():
    async with scene() as s:
        await s.share_of_lanes()
        used = max(s.world.machines, key=lambda machine: machine.services[CHUNK].pages.reads)
        used.disks[CHUNK].hang()
        began = trio.current_time()
        for _ in range(30):
            await s.check(s.next_offset())
        assert trio.current_time() - began < 3 * page_lanes.TIMEOUT
        assert s.counter("lane_failures") == 1
        used.disks[CHUNK].resume()


async def test_a_slow_link_wastes_few_reads():
    async with scene(mode="rw") as s:
        await s.share_of_lanes()
        s.world.network.add_link(100_000, ["client"])
        await s.share_of_lanes(40)
        assert 0 < s.counter("lane_failures") <= 6


async def test_older_servers_get_lanes_after_their_upgrade(monkeypatch):
    handlers = PageService.handlers
    monkeypatch.setattr(PageService, "handlers", lambda _: {})
    async with scene() as s:
        assert await s.share_of_lanes() == 0
        monkeypatch.setattr(PageService, "handlers", handlers)
        for machine in s.world.machines:
            machine.crash()
            await machine.start()
            await trio.sleep(page_fetcher.REFUSED_PAUSE / 3)
        assert await s.share_of_lanes() > 0.7


async def test_background_work_sees_the_reads_of_lanes():
    async with scene() as s:
        await s.share_of_lanes()
        await trio.sleep(10)
        servers = s.world.nodes(CHUNK)
        assert not any(server.foreground.is_active() for server in servers)
        before = [server.pages.reads for server in servers]
        await s.share_of_lanes()
        used = [server for server, n in zip(servers, before, strict=True) if server.pages.reads > n]
        assert {server.foreground.is_active() for server in used} == {True}
