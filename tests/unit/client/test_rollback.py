"""Rollback in a simulated cluster: its effect on mounts and restore points, and its refusals."""

import contextlib
import errno
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client import rollback
from dfs.client.data.quotas.quota import read_limits, set_limits
from dfs.client.registry import open_registry
from dfs.client.rollback import roll_back
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import open_session
from dfs.client.snapshots import create_snapshot, delete_snapshot, list_snapshots
from dfs.errors import Fenced, FsError, InUse, NotFound
from dfs.metadata.leader.view.watch_service import PACE
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.client.support import names
from tests.unit.client.volume_files import read, write


async def put(fs, name, data):
    await fs.release(await write(fs, name, data))


@pytest.mark.full
async def test_a_rollback_restores_the_volume_and_can_be_undone():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            async with world.filesystem(world.connect("a"), "v") as fs:
                await put(fs, b"one", b"1" * 70_000)
                await create_snapshot(volumes, "v", "s")
                await put(fs, b"two", b"2" * 70_000)
                await fs.unlink(ROOT_INO, b"one")
            before = await roll_back(volumes, "v", "s", by="me")
            assert before.name.startswith("before-rollback-20")
            assert [s.name for s in await list_snapshots(volumes, "v")] == ["s", before.name]
            async with world.filesystem(world.connect("a"), "v") as fs:
                assert await names(fs, ROOT_INO) == [b"one"]
                assert await read(fs, b"one") == b"1" * 70_000
                await put(fs, b"three", b"3")
            again = await roll_back(volumes, "v", before.name)
            async with world.filesystem(world.connect("a"), "v") as fs:
                assert await names(fs, ROOT_INO) == [b"two"]
                assert (await fs.statfs()).used == 70_000
            await roll_back(volumes, "v", again.name)
            async with world.filesystem(world.connect("a"), "v") as fs:
                assert sorted(await names(fs, ROOT_INO)) == [b"one", b"three"]


async def test_a_rollback_overtaken_by_a_forced_one_fails_with_advice(monkeypatch):
    async def overtaken(*_, **__):
        raise Fenced("session 1 is over")

    monkeypatch.setattr(rollback, "replace_tree", overtaken)
    async with make_whole_cluster(Random(5)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            await create_snapshot(volumes, "v", "s")
            with pytest.raises(Fenced, match="took over volume v by force"):
                await roll_back(volumes, "v", "s", force=True)


async def test_quotas_stay_as_they_were_set():
    async with make_whole_cluster(Random(4)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            volume = (await volumes.find("v")).volume_id
            await create_snapshot(volumes, "v", "s")
            async with open_session(world.connect("a"), volume) as session:
                await set_limits(session, 1 << 20, 100)
            await roll_back(volumes, "v", "s")
            async with open_session(world.connect("a"), volume) as session:
                assert await read_limits(session) == (1 << 20, 100)


@pytest.mark.parametrize("mode", ["rw", "ro"])
async def test_a_rollback_of_an_open_volume_names_its_clients_and_changes_nothing(mode):
    async with make_whole_cluster(Random(2)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            made = await create_snapshot(volumes, "v", "s")
            info = await volumes.find("v")
            async with world.filesystem(world.connect("b"), "v") as fs:
                await fs.mkdir(ROOT_INO, b"later", 0o755)
            async with open_session(world.connect("a"), info.volume_id, mode=mode, name="mount M"):
                with pytest.raises(InUse, match="mount M"):
                    await roll_back(volumes, "v", "s")
            assert await list_snapshots(volumes, "v") == [made]


@pytest.mark.full
async def test_mounts_that_are_rolled_back_by_force_show_no_mixture():
    """Two mounts write without a pause; one keeps data back when the volume is rolled back.

    If it did not notice, it would write that into the file as it was.
    """
    async with make_whole_cluster(Random(3)) as world:
        await world.create_volume("v")
        async with (
            open_registry(world.connect("c")) as volumes,
            world.filesystem(world.connect("a"), "v") as a,
            world.filesystem(world.connect("b"), "v") as b,
            trio.open_nursery() as nursery,
        ):
            await put(a, b"file", b"old" * 1000)
            await create_snapshot(volumes, "v", "s")
            changed = []
            a.session.on_change(changed.append)

            stop = trio.CancelScope()

            async def write_on():
                with stop:
                    for number in range(10_000):
                        with contextlib.suppress(FsError):  # one may be on its way then
                            await b.mkdir(ROOT_INO, b"d%d" % number, 0o755)

            attr = await a.lookup(ROOT_INO, b"file")
            handle = await a.open(attr.ino, writable=True)
            await a.write(handle, 0, b"new")
            nursery.start_soon(write_on)
            await trio.sleep(0.1)
            await a.write(handle, 3000, b"newer")  # it is not committed yet
            before = await roll_back(volumes, "v", "s", force=True)
            await trio.sleep(PACE + 0.1)  # The next watch tells the idle mount.
            stop.cancel()
            with pytest.raises(FsError) as lost:
                await a.fsync(handle)
            assert lost.value.errno == errno.EIO
            await a.release(handle)
            assert await read(a, b"file") == b"old" * 1000
            assert await read(a, b"file") == await read(b, b"file")
            there = await names(a, ROOT_INO)
            assert there == await names(b, ROOT_INO)
            assert len(there) > 1
            assert b"d0" not in there
            assert None in changed
            assert before.root
            with pytest.raises(FsError, match="changes were lost in /file"):
                await a.shut_down()
            a.files.errors.losses.clear()  # The end of the block would report them again.


@pytest.mark.full
async def test_the_target_is_kept_during_a_slow_rollback_even_if_it_is_deleted(monkeypatch):
    async def slow(*args, **options):
        await delete_snapshot(volumes, "v", "s")
        pins.extend(s for s in await list_snapshots(volumes, "v") if s.root == target.root)
        await real(*args, **options)

    real, pins = rollback.replace_tree, []
    monkeypatch.setattr(rollback, "replace_tree", slow)
    async with make_whole_cluster(Random(4)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            target = await create_snapshot(volumes, "v", "s")
            async with world.filesystem(world.connect("a"), "v") as fs:
                await put(fs, b"later", b"1")
            before = await roll_back(volumes, "v", "s")
            assert [p.name for p in pins] == ["rollback-to-s"]
            assert await list_snapshots(volumes, "v") == [before]
            info = await volumes.find("v")
            assert (await force_checkpoint(world.connect("d"), info.volume_id)).root == target.root
            with pytest.raises(NotFound):
                await roll_back(volumes, "v", "s")


async def test_after_an_unknown_outcome_the_target_stays_listed(monkeypatch):
    async def silent(*_, **__):
        raise FsError("nobody answers", errno.EIO)

    async with make_whole_cluster(Random(5)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            target = await create_snapshot(volumes, "v", "s")
            monkeypatch.setattr(rollback, "replace_tree", silent)
            with pytest.raises(FsError, match="nobody answers"):
                await roll_back(volumes, "v", "s")
            kept = {s.name: s.root for s in await list_snapshots(volumes, "v")}
            assert kept["rollback-to-s"] == target.root
            assert len(kept) == 3
            monkeypatch.undo()
            await roll_back(volumes, "v", "s")
            assert len(await list_snapshots(volumes, "v")) == 3
