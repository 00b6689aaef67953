"""A volume's leader moves to its only writer, and otherwise stays where it is."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.errors import FsError
from dfs.testing.clusters.whole_cluster import make_whole_cluster


def owners(world, volume):
    """Machines that own the volume's ballot, as they believe."""
    return [
        machine.number
        for machine in world.machines
        if machine.up and machine.services["metadata"].homes.leads(volume)
    ]


@contextlib.asynccontextmanager
async def mounted(world, machine, name="mount", mode="rw"):
    """A file system on one of the machines, which has the volume to itself unless others use it."""
    cluster = world.connect(name)
    cluster.is_here = lambda node: node.number == machine
    async with world.filesystem(cluster, "v", mode=mode) as fs:
        yield fs


async def write(fs, name):
    """A file, synced; returns how long that took."""
    began = trio.current_time()
    await fs.mkdir(ROOT_INO, name, 0o755)
    await fs.session.commit_pending()
    return trio.current_time() - began


async def until(fs, what, seconds=30):
    """Write until the condition holds."""
    with trio.fail_after(seconds):
        i = 0
        while not what():
            await write(fs, b"%f" % trio.current_time())
            i += 1
            await trio.sleep(0.1)


@pytest.mark.full
@pytest.mark.parametrize(("machine", "mode"), [(1, "rw"), (2, "rw"), (3, "rw"), (3, "rwx")])
async def test_the_leader_moves_to_the_only_writer(machine, mode):
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with mounted(world, machine, mode=mode) as fs:
            await until(fs, lambda: fs.session.rights().writable)
            await until(fs, lambda: owners(world, fs.session.volume) == [machine], 5)
            took = [await write(fs, b"%d" % i) for i in range(50)]
            assert max(took) < 0.01  # no request is sent twice


@pytest.mark.full
async def test_the_death_of_another_machine_does_not_interrupt_the_writer():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with mounted(world, 3) as fs:
            await until(fs, lambda: fs.session.rights().writable)
            await until(fs, lambda: owners(world, fs.session.volume) == [3], 5)
            world.machines[0].crash()
            assert max([await write(fs, b"%d" % i) for i in range(50)]) < 0.1
            await world.machines[0].start()
            await trio.sleep(1)
            world.machines[1].crash()
            assert max([await write(fs, b"again %d" % i) for i in range(50)]) < 0.1


@pytest.mark.full
async def test_the_leader_comes_back_when_its_machine_does():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with mounted(world, 3) as fs:
            volume = fs.session.volume
            await until(fs, lambda: owners(world, volume) == [3])
            world.machines[2].crash()
            await until(fs, lambda: owners(world, volume) in ([1], [2]))
            await world.machines[2].start()
            await until(fs, lambda: owners(world, volume) == [3], 60)


@pytest.mark.full
async def test_the_leader_stays_while_several_clients_write():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with mounted(world, 2) as one, mounted(world, 3, "other") as other:
            volume = one.session.volume
            first = owners(world, volume)
            for i in range(100):
                for fs in (one, other):
                    with contextlib.suppress(FsError):
                        await write(fs, b"%d" % i)
                await trio.sleep(0.05)
            assert owners(world, volume) == first
