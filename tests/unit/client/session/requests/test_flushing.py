"""All mounts of a volume commit their buffered writes on request, in a whole cluster."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.writing.writeback import MAX_AGE
from dfs.client.registry import open_registry
from dfs.client.session.requests import flushing
from dfs.client.session.session import Session, open_session
from dfs.client.snapshots import clone_volume, create_snapshot, flush_volume
from dfs.errors import FsError
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.client.support import names
from tests.unit.client.volume_files import read


@contextlib.asynccontextmanager
async def volume(seed):
    async with make_whole_cluster(Random(seed)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            yield world, volumes


async def write(fs, name, data):
    """Write without a flush."""
    _, handle = await fs.create(ROOT_INO, name, 0o644)
    await fs.write(handle, 0, data)
    return handle


@pytest.mark.parametrize("asked", [True, False])
async def test_a_snapshot_with_flush_includes_buffered_writes(asked):
    async with (
        volume(1) as (world, volumes),
        world.filesystem(world.connect("a"), "v") as a,
        world.filesystem(world.connect("b"), "v") as b,
    ):
        data = {b"a": b"small", b"b": b"b" * 100_000}
        for fs, name in ((a, b"a"), (b, b"b")):
            await write(fs, name, data[name])
        began = trio.current_time()
        if asked:
            assert await flush_volume(volumes, "v") == ()
        state = await create_snapshot(volumes, "v", "s")
        assert trio.current_time() < began + MAX_AGE / 2  # before they would have by themselves
        await clone_volume(volumes, "v", "then", state)
        async with world.filesystem(world.connect("d"), "then") as fs:
            found = {name: await read(fs, name) for name in await names(fs, ROOT_INO)}
        assert (found == data) is asked


async def test_the_lease_holder_commits_its_acknowledged_changes():
    async with volume(2) as (world, volumes), world.filesystem(world.connect("a"), "v") as fs:
        while not fs.session.rights().writable:
            await fs.mkdir(ROOT_INO, b"%f" % trio.current_time(), 0o755)
            await trio.sleep(0.1)
        await fs.mkdir(ROOT_INO, b"last", 0o755)
        assert fs.session.statistics()["pending"]
        assert await flush_volume(volumes, "v") == ()
        assert not fs.session.statistics()["pending"]
        assert fs.session.rights().writable


@pytest.mark.full
async def test_an_unresponsive_client_is_named_after_ten_seconds():
    async with volume(3) as (world, volumes):
        info = await volumes.find("v")
        dead = Session(world.connect("dead"), info.volume_id, name="mount that died")
        async with trio.open_nursery() as nursery:
            await nursery.start(dead.run)
            nursery.cancel_scope.cancel()
        async with (
            open_session(world.connect("r"), info.volume_id, mode="ro", name="reader"),
            world.filesystem(world.connect("a"), "v"),
        ):
            began = trio.current_time()
            assert await flush_volume(volumes, "v") == ("mount that died",)
            assert (
                flushing.FLUSH_TIMEOUT <= trio.current_time() - began < flushing.FLUSH_TIMEOUT + 1
            )
            await trio.sleep(45)
            assert await flush_volume(volumes, "v") == ()


async def test_an_error_is_left_for_the_program_that_wrote(monkeypatch):
    async with volume(4) as (world, volumes), world.filesystem(world.connect("a"), "v") as fs:
        handle = await write(fs, b"file", b"x" * 100_000)

        async def fail(*_):
            raise FsError("no room for chunks", 28)

        with monkeypatch.context() as patched:
            patched.setattr(fs.files.commits, "_store_chunks", fail)
            assert len(await flush_volume(volumes, "v")) == 1
            with pytest.raises(FsError, match="no room for chunks"):
                await fs.fsync(handle)
        await fs.fsync(handle)
        assert await flush_volume(volumes, "v") == ()
