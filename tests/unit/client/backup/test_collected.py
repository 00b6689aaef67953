"""Sending and receiving during aggressive garbage collection."""

import contextlib
import errno
from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client import states
from dfs.client.backup import sending
from dfs.client.backup.format import Cut
from dfs.client.backup.source import source
from dfs.client.fsck import fsck
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import create_snapshot, delete_snapshot, list_snapshots
from dfs.errors import DfsError, FsError
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.client.backup.streams import Parts, fill, registry, send, take


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    monkeypatch.setattr(sending, "ITEMS", 20)
    monkeypatch.setattr(sending, "BATCH_ITEMS", 50)
    monkeypatch.setattr(sending, "PREFETCH_CHUNKS", 0)


@contextlib.asynccontextmanager
async def collecting(world, every=1):
    """Run GC cycles continuously, deleting everything that is unreferenced."""
    counts = RefCounts(":memory:")
    cluster = world.connect("collector")
    reports = []

    async def collect():
        while True:
            reports.append(await GcCycle(cluster, counts, urgent=True).run())
            await trio.sleep(every)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(collect)
        yield reports
        nursery.cancel_scope.cancel()


class Broken(Parts):
    """A sink whose reader is gone."""

    async def write(self, buffers):
        raise BrokenPipeError


class Slow(Parts):
    """A slow reader that takes several GC cycles for each piece."""

    async def write(self, buffers):
        await trio.sleep(12)
        await super().write(buffers)


async def sending_to(world, sink, pinned):
    if pinned:
        await send(world, "photos", sink)
    else:
        with pytest.raises(DfsError, match=r"is gone|cannot be read"):
            await send(world, "photos", sink)


async def unpin(world, volume):
    async with registry(world) as volumes:
        for state in await list_snapshots(volumes, volume):
            await delete_snapshot(volumes, volume, state.name)


async def without_history(world, volume):
    """Disable the history, so that only pins keep old data."""
    async with registry(world) as volumes:
        await volumes.create(volume, {"history": "none"})


@pytest.mark.full
@pytest.mark.parametrize("pinned", [True, False])
async def test_data_is_kept_until_it_has_been_sent(pinned):
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        await without_history(world, "photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=12)
            async with collecting(world, every=3) as reports, trio.open_nursery() as nursery:
                sink = Slow()
                nursery.start_soon(sending_to, world, sink, pinned)
                await trio.sleep(8)
                if not pinned:
                    await unpin(world, "photos")
                for number in range(12):
                    directory = await fs.lookup(ROOT_INO, b"d%d" % number)
                    await fs.unlink(directory.ino, b"file")
                    await fs.unlink(ROOT_INO, b"link%d" % number)
                await fs.session.commit_pending()
            assert len(reports) > 10
        if not pinned:
            return
        await take(other, "copy", sink.all())
        async with registry(other) as volumes:
            report = await fsck(volumes.cluster, "copy")
        assert report.ok
        assert report.chunks >= 3


@pytest.mark.full
async def test_received_data_is_kept_however_slowly_it_arrives():
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=12)
        stream = (await send(world, "photos")).all()
        async with collecting(other) as reports:
            with pytest.raises(Cut):
                await take(other, "copy", stream[: len(stream) * 2 // 3], pause=1)
            await trio.sleep(30)
            await take(other, "copy", stream, pause=1)
            await trio.sleep(10)
            assert len(reports) > 20
            assert not any(report.held_up for report in reports[-5:])
        async with registry(other) as volumes:
            report = await fsck(volumes.cluster, "copy", all_copies=True)
        assert report.ok
        assert report.chunks >= 3


@pytest.mark.full
async def test_a_send_that_fails_to_start_leaves_no_pin(monkeypatch):
    async def read(_session, _op):
        raise FsError("a part of the tree is lost", errno.EIO)

    monkeypatch.setattr(FixedSession, "read", read)
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("photos")
        async with registry(world) as volumes:
            with pytest.raises(FsError):
                async with source(volumes, "photos", lasting=lambda: False):
                    pass
            assert await list_snapshots(volumes, "photos") == []


@pytest.mark.full
async def test_pins_of_dead_senders_expire():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("photos")
        with pytest.raises(BrokenPipeError):
            await send(world, "photos", Broken())
        async with registry(world) as volumes:
            (pin,) = await list_snapshots(volumes, "photos")
            assert pin.name.startswith("sending-until-")
            info = await volumes.find("photos")
            old = pin._replace(name="sending-until-20200912T000000Z-5f2c")  # a day ago
            # snapshots that users have named are left alone
            other = pin._replace(name="sending-until-later")
            for state in (old, other):
                await volumes.session.transact(
                    partial(states.put_snapshot, volume_id=info.volume_id, state=state)
                )
            await GcCycle(world.connect("collector"), RefCounts(":memory:")).run()
            assert {s.name for s in await list_snapshots(volumes, "photos")} == {
                pin.name,
                other.name,
            }


@pytest.mark.full
async def test_deleted_files_that_were_open_are_no_change(monkeypatch):
    monkeypatch.setattr(sending, "ITEMS", 5)
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=6)
            attr, _ = await fs.create(ROOT_INO, b"log", 0o644)
            await fs.setxattr(attr.ino, b"user.a", b"b")
            await fs.unlink(ROOT_INO, b"log")
            await fs.session.commit_pending()
            async with registry(world) as volumes:
                await create_snapshot(volumes, "photos", "monday")
            await fs.mkdir(ROOT_INO, b"later", 0o755)
            await fs.session.commit_pending()
            async with registry(world) as volumes:
                await create_snapshot(volumes, "photos", "tuesday")
            monday = (await send(world, "photos", at="snapshot:monday")).all()
            changes = {"at": "snapshot:tuesday", "since": "snapshot:monday"}
            tuesday = (await send(world, "photos", **changes)).all()
        async with collecting(other) as reports:
            with pytest.raises(Cut):
                await take(other, "copy", monday[:-3000])
            await trio.sleep(20)
            received = await take(other, "copy", monday)
            assert received.resumed
            await trio.sleep(20)
            assert sum(report.purged for report in reports) == 1
            assert (await take(other, "copy", tuesday)).before == ""
