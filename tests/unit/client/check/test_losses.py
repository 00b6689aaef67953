"""`dfs fsck --lost` in a whole simulated cluster: which files lack bytes, and what may bring them back."""

import contextlib
import os
from functools import partial
from random import Random

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client import opening
from dfs.client.check import losses
from dfs.client.check.losses import lost_files
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.replica_check import find_missing
from dfs.client.registry import create_volume
from dfs.monitor.poller import ClusterMonitor
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.client.lost_chunks import chunks_of, delete

pytestmark = pytest.mark.full

MIB = 1 << 20
NAME = b"a/b/big\xff"
BIG = Random(5).randbytes(5 * MIB)  # a chunk of 4 MiB and one of 1 MiB


@contextlib.asynccontextmanager
async def filled():
    async with make_whole_cluster(Random(3)) as world:
        cluster = world.connect("test")
        await create_volume(cluster, "v")
        chunks = partial(ChunkClient, offload=inline, machine=b"")
        async with opening.open_volume(cluster, "v", chunks=chunks) as v:
            await v.mkdir("a/b", parents=True)
            await v.write_bytes(NAME, BIG)
            for i in range(30):
                await v.write_bytes(f"a/small{i}", b"%d" % i)
        yield world, cluster


@pytest.mark.parametrize("page", [7, losses.PAGE])
async def test_files_are_listed_with_their_lost_ranges(monkeypatch, page):
    monkeypatch.setattr(losses, "PAGE", page)
    async with filled() as (_, cluster):
        assert await lost_files(cluster, "v") == []
        chunks = await chunks_of(cluster, "v")
        await delete(cluster, chunks[4 * MIB], 1, 2)
        assert await lost_files(cluster, "v") == []  # one copy is enough
        await delete(cluster, chunks[4 * MIB], 3)
        (lost,) = await lost_files(cluster, "v")
        path = f"/{os.fsdecode(NAME)}"  # as programs can open it
        assert (lost.path, lost.ranges, lost.silent) == (path, ((4 * MIB, MIB),), ())
        assert str(lost) == (
            f"v:{path}: 1.0 MiB lost in 1 place; restore it from a backup, or write it again"
        )


async def test_health_advises_a_repair_if_only_deleted_files_have_lost_data():
    async with filled() as (world, cluster):
        chunks = await chunks_of(cluster, "v")
        await delete(cluster, chunks[4 * MIB], 1, 2, 3)
        async with world.filesystem(world.connect("holder"), "v") as fs:
            directory = await fs.lookup((await fs.lookup(ROOT_INO, b"a")).ino, b"b")
            name = NAME.removeprefix(b"a/b/")
            handle = await fs.open((await fs.lookup(directory.ino, name)).ino)
            await fs.unlink(directory.ino, name)
            await fs.session.commit_pending()
            report = await ClusterMonitor(cluster).poll()
            await fs.release(handle)
        (check,) = (check for check in report.checks if check.code == "DATA_LOST")
        assert ("dfs", "fsck", "--repair", "v") in [advice.argv for advice in check.commands]


async def test_an_unresponsive_server_may_still_have_a_missing_chunk():
    async with filled() as (world, cluster):
        chunks = await chunks_of(cluster, "v")
        await delete(cluster, chunks[0], 1, 3)
        world.network.endpoint("c2").close()
        assert await find_missing(cluster, chunks.values()) == {chunks[0]: (2,)}
        (lost,) = await lost_files(cluster, "v")
        assert (lost.ranges, lost.silent) == (((0, 4 * MIB),), ("n2",))
        assert str(lost).endswith("bring back n2")
        assert lost.as_dict()["bytes"] == 4 * MIB
