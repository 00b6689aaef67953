"""The recovery of `--survive` mounts while other sessions hold leases on their files."""

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.fuse.survive.supervisor import START_TIMEOUT
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import lease, two_directories
from tests.sim.shared_mounts import together
from tests.sim.surviving_mounts import surviving
from tests.unit.client.support import read_file, write_file


async def two_successors_with_writes_in_the_lease_of_the_other():
    async with (
        two_directories() as (world, a, b, other, _),
        surviving(world, "first", "second") as (first, second),
    ):
        in_a, in_b = [await write_file(other, parent, b"f", b"old") for parent in (a, b)]
        handles = await first.open(in_b), await second.open(in_a)
        await lease(first.fs, a)
        await lease(second.fs, b)
        for mount, handle, own in zip((first, second), handles, (a, b), strict=True):
            await mount.fs.mknod(own, b"acknowledged", 0o644)
            await mount.fs.write(handle, 0, b"new")
            mount.kill()
        await together(first.start(), second.start())
        with trio.move_on_after(0.5):  # No flush succeeds before the operations are redone.
            assert await other.find(a, b"acknowledged"), "stale"
        with trio.move_on_after(2) as waited:
            await together(first.restore(), second.restore())
        assert not waited.cancelled_caught, "deadlock"
        await together(first.fs.fsync(handles[0]), second.fs.fsync(handles[1]))
        for parent, ino in ((a, in_a), (b, in_b)):
            assert await other.find(parent, b"acknowledged")
            assert await read_file(other, ino) == b"new"


async def successor_with_an_open_orphan_beside_a_dead_holder():
    async with (
        two_directories() as (world, a, b, holder, other),
        surviving(world, "mount") as (mount,),
    ):
        await mount.open(await write_file(other, b, b"leased", b""))
        ino = await write_file(other, ROOT_INO, b"orphan", b"content")
        orphan, theirs = await mount.open(ino), await other.open(ino)
        await other.unlink(ROOT_INO, b"orphan")
        await lease(mount.fs, a)
        await lease(holder, b)
        await trio.sleep(2)
        world.network.isolate("client0")
        mount.kill()
        with trio.fail_after(START_TIMEOUT / 2):
            await mount.start()
            await together(mount.restore(), other.release(theirs))
        assert bytes(await mount.fs.read(orphan, 0, 7)) == b"content"


@pytest.mark.full
@pytest.mark.parametrize(
    "story",
    [
        two_successors_with_writes_in_the_lease_of_the_other,
        successor_with_an_open_orphan_beside_a_dead_holder,
    ],
)
def test_recovery_completes_and_loses_nothing(story):
    run_seeded(story, seed=1)
