"""Lost data in snapshots and in the history: how the checks report it, and how reads fail."""

import errno
from collections import Counter
from random import Random

import pytest
import trio

from dfs.client.check.losses import find_damage, lost_files
from dfs.client.diagnosis import silent_volume
from dfs.client.fsck import fsck
from dfs.client.history.timespec import utc_name
from dfs.client.registry import open_registry
from dfs.client.snapshots import delete_snapshot
from dfs.cluster.map import CHUNK
from dfs.errors import FsError, NoQuorum, NotFound, caused_by
from tests.unit.client.history.support import past
from tests.unit.client.lost_chunks import chunks_of, delete

pytestmark = pytest.mark.full

DATA = Random(1).randbytes(100_000)


async def write_file(p):
    """Write /d/file, and return the ID of its chunk."""
    async with p.open() as v:
        await v.mkdir("d")
        await v.write_bytes("d/file", DATA)
    await trio.sleep(1)
    return (await chunks_of(p.cluster, "v"))[0]


async def overwrite_file(p):
    async with p.open() as v:
        await v.write_bytes("d/file", b"new")


async def test_a_loss_is_reported_for_as_long_as_any_restore_point_has_the_file():
    async with past() as p:
        await p.keep("before")
        chunk = await write_file(p)
        await p.keep("year-end")
        point = await p.keep()
        await delete(p.cluster, chunk, 1, 2, 3)
        (file,) = await lost_files(p.cluster, "v")
        assert (file.path, file.current, file.snapshots) == ("/d/file", True, ("year-end",))

        await overwrite_file(p)
        await p.keep("after")
        (file,) = await lost_files(p.cluster, "v")
        assert (file.path, file.current) == ("/.snapshots/year-end/d/file", False)
        assert (file.ranges, file.history) == (((0, len(DATA)),), (point.time,))
        assert "only in snapshot year-end and 1 restore point of the history" in str(file)
        report = await fsck(p.cluster, "v")
        assert (report.ok, report.status) == (False, 4)
        assert [loss.path for loss in report.lost] == [file.path]

        async with open_registry(p.cluster) as volumes:
            await delete_snapshot(volumes, "v", "year-end")
        (file,) = await lost_files(p.cluster, "v")
        assert file.path == f"/.snapshots/{utc_name(point.time)}/d/file"
        report = await fsck(p.cluster, "v")
        assert (report.status, [loss.path for loss in report.expiring]) == (0, [file.path])
        assert (await fsck(p.cluster, "v", all_copies=True)).status == 4


async def test_a_missing_replica_of_snapshot_data_is_found_and_repaired():
    async with past() as p:
        chunk = await write_file(p)
        await p.keep("old")
        await overwrite_file(p)
        await p.world.nodes(CHUNK)[1].store.drop([chunk])
        report = await fsck(p.cluster, "v", all_copies=True)
        ((_, text),) = report.problems
        assert text.startswith(f"in snapshot old: chunk {chunk.hex()} has 2 of 3 good replicas")
        assert not report.lost
        assert (await fsck(p.cluster, "v", all_copies=True, repair=True)).ok


async def test_a_restore_point_that_expires_during_the_check_is_no_loss():
    async with past() as p:
        chunk = await write_file(p)
        point = await p.keep()
        await delete(p.cluster, chunk, 1, 2, 3)
        listings = iter([[point], [point], []])

        async def restore_points():
            return next(listings)

        assert await find_damage(p.cluster, "v", await p.session(), restore_points) == []


@pytest.mark.parametrize("check", [lost_files, fsck])
async def test_a_tree_node_that_snapshots_share_is_fetched_once(check, monkeypatch):
    async with past() as p:
        async with p.open() as v:
            for number in range(60):
                await v.write_bytes(f"file{number}", bytes([number]) * 2000)
                if number >= 55:
                    await p.keep(f"snapshot{number}")
        fetched, get_many = Counter(), p.cluster.blobs.get_many

        async def counting(hashes, **options):
            fetched.update(hashes)
            return await get_many(hashes, **options)

        monkeypatch.setattr(p.cluster.blobs, "get_many", counting)
        await check(p.cluster, "v")
        assert len(fetched) > 10
        assert set(fetched.values()) == {1}


async def test_reading_lost_snapshot_data_fails_with_its_real_cause():
    async with past() as p:
        chunk = await write_file(p)
        await p.keep("old")
        await delete(p.cluster, chunk, 1, 2, 3)
        async with p.open(at="old") as v:
            with pytest.raises(FsError, match="its data is lost") as caught:
                await v.read_bytes("d/file")
        assert caught.value.errno == errno.ESTALE
        assert caused_by(caught.value, NotFound)


def test_a_search_through_causes_ends_although_they_form_a_cycle():
    first, second = FsError("first", errno.EIO), FsError("second", errno.EIO)
    first.__cause__, second.__cause__ = second, first
    assert not caused_by(first, NoQuorum)
    assert silent_volume(first) == b""
