"""Erasure coding as a setting of volumes: conversion, history, collection and backups.

The volume starts with three `FILES` of one chunk each. "noise" (300,000 bytes) and "text" (200,000)
become stripes of four fragments, under both `WIDE` (3+1) and `NARROW` (2+2). "small" (30,000) is
below `MIN_STRIPE`, and gets three replicas instead.

`collect` runs the garbage collector and returns the number of fragments that are left. `classes`
returns the scheme or replication factor of each file, where 0 is the cluster's default.
`unconverted` returns the bytes that are not yet stored as the volume's setting asks.
"""

import pytest
import trio

from dfs.base import ids
from dfs.base.ids import ROOT_INO, Scheme
from dfs.client.backup.format import check_items
from dfs.client.data.replication import read_copies
from dfs.client.data.rewriting import recopy as conversion
from dfs.client.history.purge import purge
from dfs.client.paths import write_path
from dfs.client.rollback import roll_back
from dfs.client.snapshots import clone_volume, create_snapshot, delete_snapshot
from dfs.errors import DfsError, InvalidArgument, NotFound
from dfs.metadata.gc.sizes import measure
from dfs.system import scratch
from dfs.volume import items
from tests.support.clusters.redundancy import classes_of
from tests.unit.client.backup.streams import send, take
from tests.unit.client.coded_cluster import FILES, NARROW, WIDE, coded_cluster


@pytest.fixture(autouse=True)
def short_stripes(monkeypatch):
    monkeypatch.setattr(ids, "MIN_STRIPE", 100_000)


@pytest.mark.full
async def test_conversion_in_both_directions_frees_the_old_fragments():
    async with coded_cluster() as c:
        for scheme in (WIDE, NARROW):
            await c.convert(scheme.redundancy())
            assert await c.collect() == 2 * scheme.width
            assert await c.classes() == [str(scheme), str(scheme), 3]
        assert (await c.convert(NARROW.redundancy())).chunks == 0
        await c.convert(0)
        assert (await c.collect(), await c.classes()) == (0, [0, 0, 0])


@pytest.mark.full
async def test_an_interrupted_conversion_is_reported_and_continues(monkeypatch):
    monkeypatch.setattr(conversion, "BATCH", 1)
    async with coded_cluster() as c:
        with trio.CancelScope() as scope:
            await c.convert(WIDE.redundancy(), lambda size: size < 300_000 and scope.cancel())
        assert (await c.classes(), await c.unconverted()) == (["3+1", 0, 0], 230_000)
        assert (await c.convert(WIDE.redundancy())).bytes == 230_000
        assert (await c.classes(), await c.unconverted()) == (["3+1", "3+1", 3], 0)


@pytest.mark.full
async def test_data_written_while_a_server_is_down_is_converted_later():
    async with coded_cluster(erasure="3+1") as c:
        c.world.machines[0].crash()
        async with c.open() as fs:
            await write_path(fs, b"late", FILES["noise"][::-1])
            assert await classes_of(fs, "late") == {3}
        await c.world.machines[0].start()
        assert await c.unconverted() == 300_000
        assert (await c.convert(WIDE.redundancy())).bytes == 300_000
        assert await c.collect() == 3 * WIDE.width


@pytest.mark.full
async def test_snapshots_and_clones_keep_stripes_alive():
    async with coded_cluster(erasure="2+2") as c:
        await create_snapshot(c.volumes, "v", "coded")
        await c.convert(WIDE.redundancy())
        assert await c.collect() == 16
        await roll_back(c.volumes, "v", "coded")
        assert await c.unconverted() == 500_000
        await clone_volume(c.volumes, "v", "clone")
        await delete_snapshot(c.volumes, "v", "coded")
        await c.volumes.delete("v", force=True)
        assert (await c.collect(), await c.classes("clone")) == (8, ["2+2", "2+2", 3])
        async with c.open("clone") as fs:
            assert await read_copies(fs.session) == WIDE.redundancy()
            await fs.unlink(ROOT_INO, b"noise")
        assert await c.collect() == 4


@pytest.mark.full
async def test_a_purge_deletes_the_fragments_that_the_history_kept():
    async with coded_cluster(erasure="2+2", history="1m:1h") as c:
        await c.collect()
        await trio.sleep(70)
        async with c.open() as fs:
            await fs.unlink(ROOT_INO, b"noise")
        assert await c.collect() == 8
        await purge(c.volumes, await c.volumes.find("v"), b"/noise")
        assert await c.collect() == 4


@pytest.mark.full
async def test_a_stripe_that_was_never_committed_is_deleted_and_not_rebuilt():
    async with coded_cluster(erasure="2+2") as c:
        async with c.open() as fs:
            await c.world.make_chunk_client(fs.session).put(FILES["noise"][::-1], durable=True)
        assert (c.fragments(), await c.collect()) == (12, 8)
        for node in c.world.nodes("chunk"):
            await node.catch_up.run_once()
        assert c.fragments() == 8


@pytest.mark.full
async def test_a_stripe_is_measured_with_its_parity():
    async with coded_cluster(erasure="2+2") as c:
        state = await create_snapshot(c.volumes, "v", "now")

        async def fetch(names):
            return await c.cluster.blobs.get_many(names, timeout=5)

        assert (await measure(c.counts, fetch, state.root, 3)).stored == 2 * 500_000 + 3 * 30_000


@pytest.mark.full
async def test_a_backup_of_a_degraded_volume_has_its_data_and_its_scheme():
    async with coded_cluster(erasure="2+2") as c:
        c.world.machines[1].crash()
        stream = (await send(c.world, "v")).all()
    async with coded_cluster() as other:
        received = await take(other.world, "copy", stream)
        assert received.settings.copies == NARROW.redundancy()
        assert await other.classes("copy") == ["2+2", "2+2", 3]


async def test_bad_parameters_create_nothing():
    async with coded_cluster() as c:
        for params in ({"erasure": "2"}, {"erasure": 4}, {"erasure": "2+2", "copies": 2}):
            with pytest.raises(InvalidArgument, match="erasure"):
                await c.volumes.create("bad", params)
        assert [info.name for info in await c.volumes.list()] == ["v"]


@pytest.mark.parametrize("value", [16, -1, WIDE.redundancy(0), Scheme(99, 1).redundancy(), "4+2"])
def test_only_a_factor_or_a_whole_scheme_is_a_valid_setting(value):
    with pytest.raises(DfsError):
        check_items(((items.COPIES_KEY, items.encode_copies(value)),), b"")


async def test_a_conversion_counts_each_lost_chunk_once_beyond_its_memory(monkeypatch):
    async def lost(_client, chunk_id):
        raise NotFound(chunk_id.hex())

    monkeypatch.setattr(scratch, "IN_MEMORY", 2)
    async with coded_cluster() as c:
        async with c.open() as fs:
            await write_path(fs, b"twin", FILES["noise"])
        monkeypatch.setattr(conversion, "BATCH", 1)
        monkeypatch.setattr(conversion.ChunkClient, "read_encoded", lost)
        assert await c.convert(2) == conversion.RecopyResult(chunks=0, bytes=0, lost=len(FILES))
