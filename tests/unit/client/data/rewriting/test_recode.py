"""Chunks that were replicated during an outage become erasure-coded without an operator."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base import ids
from dfs.client.data.rewriting import recode
from dfs.client.paths import read_path, write_path
from dfs.client.session.session import open_session
from dfs.errors import InUse
from dfs.metadata.recode_job import ClusterRecoder
from dfs.testing.clusters.chunk_cluster import inline
from dfs.volume.records.session_kinds import WorkerName
from tests.support.clusters.redundancy import classes_of
from tests.unit.client.coded_cluster import coded_cluster

LATE = {name: Random(name).randbytes(110_000) for name in (b"a", b"b", b"c")}


@pytest.fixture(autouse=True)
def short_stripes(monkeypatch):
    monkeypatch.setattr(ids, "MIN_STRIPE", 100_000)


@contextlib.asynccontextmanager
async def written_in_outage():
    async with coded_cluster(erasure="3+1") as c:
        recoder = ClusterRecoder(c.cluster, inline)
        await recoder.step()
        c.world.machines[0].crash()
        async with c.open() as fs:
            for name, data in LATE.items():
                await write_path(fs, name, data)
        before = c.fragments()
        assert not await recoder.step()
        assert c.fragments() == before
        await c.world.machines[0].start()
        await trio.sleep(10)
        yield c, recoder


async def test_conversion_proceeds_in_steps_survives_a_restart_and_then_reads_nothing(monkeypatch):
    monkeypatch.setattr(recode, "STEP_EXTENTS", 2)
    async with written_in_outage() as (c, recoder):
        assert await recoder.step()
        assert await c.unconverted() == 110_000
        recoder = ClusterRecoder(c.cluster, inline)
        await recoder.step()
        assert await c.unconverted() == 0
        await recoder.step()
        monkeypatch.setattr(recode, "paged_diff", None)
        await recoder.step()


@pytest.mark.full
@pytest.mark.parametrize("seed", range(2))
async def test_conversion_keeps_concurrent_writes_through_crashes_and_collection(seed):
    random, expected = Random(seed), dict(LATE)
    async with written_in_outage() as (c, recoder), c.open() as fs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recoder.step)
            await trio.sleep(random.random() / 10)
            expected[b"b"] = random.randbytes(110_000)
            await write_path(fs, b"b", expected[b"b"])
            (machine := random.choice(c.world.machines)).crash()
            await trio.sleep(1)
            await machine.start()
        for _ in range(2):
            await c.collect()
            await recoder.step()
        assert await c.unconverted() == 0
        async with c.open() as fresh:
            assert {name: await read_path(fresh, name) for name in LATE} == expected


@pytest.mark.full
async def test_an_exclusive_client_converts_its_own_volume():
    async with (
        written_in_outage() as (c, recoder),
        c.world.filesystem(c.cluster, "v", mode="rwx") as fs,
    ):
        await recoder.step()
        assert await classes_of(fs, "a") == {3}
        async with recode.recoding(fs.session, fs.files, fs.chunk_store):
            await write_path(fs, b"b", b"newer than the checkpoint")
            await trio.sleep(5)
        assert await classes_of(fs, "a") == {"3+1"}
        assert await read_path(fs, b"b") == b"newer than the checkpoint"


@pytest.mark.full
async def test_the_conversion_neither_blocks_nor_ends_an_exclusive_session(monkeypatch):
    async with coded_cluster() as c:
        volume = (await c.volumes.find("v")).volume_id
        async with (
            open_session(c.cluster, volume, name=WorkerName.YIELDING),
            open_session(c.cluster, volume, mode="rwx"),
        ):
            monkeypatch.setattr("dfs.metadata.leader.service.SESSION_TIMEOUT", -1)
            with pytest.raises(InUse):
                async with open_session(c.cluster, volume, name=WorkerName.YIELDING):
                    pass
