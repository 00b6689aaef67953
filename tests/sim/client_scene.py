"""A simulated volume whose clients have names, for the tests of `dfs.client.check.clients`."""

import contextlib
from random import Random
from unittest import mock

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.check.clients import list_clients, list_locks
from dfs.client.data.filelocks import LockSpec
from dfs.client.registry import open_volume_by_name
from dfs.client.session.naming import make_session_name
from dfs.cluster.map import METADATA
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import mkdir

FLOCK = LockSpec(1, flock=True)


def name_on(host, what):
    """The session name of a program on another host."""
    with mock.patch("dfs.client.session.naming.machine_name", return_value=host):
        return make_session_name(what, 10**18)


class Scene:
    """A volume, its mounts, and an operator who looks at them."""

    def __init__(self, world, info, stack):
        self.world, self.info, self._stack = world, info, stack
        self.operator = world.connect("operator")

    async def mount(self, name, /, **options):
        options.setdefault("name", make_session_name(name, self.world.clock.time_ns()))
        opening = self.world.filesystem(self.world.connect(name), "v", **options)
        return await self._stack.enter_async_context(opening)

    def leader(self):
        running = (machine for machine in self.world.machines if machine.up)
        return next(m for m in running if m.services[METADATA].homes.leads(self.info.volume_id))

    async def clients(self):
        found = await list_clients(self.operator, self.info, timeout=20)
        return {each.program: each for each in found}

    async def locks(self):
        """The locks as (program, state, pid), and the reasons of the programs that may have more."""
        programs = {each.id: program for program, each in (await self.clients()).items()}
        found, unreported = await list_locks(self.operator, self.info, timeout=20)
        shown = sorted((programs[lock.client], lock.state, lock.pid) for lock in found)
        return shown, {programs[each.client]: each.reason for each in unreported}


def play(story, seed=1, **network):
    """Run a story. Its mounts end as in a crash, since they may be cut off."""

    async def run():
        failure = None
        with trio.CancelScope() as scope:
            async with (
                make_whole_cluster(Random(seed), **network) as world,
                contextlib.AsyncExitStack() as stack,
            ):
                await world.create_volume("v")
                info = await open_volume_by_name(world.connect("operator"), "v")
                try:
                    await story(Scene(world, info, stack))
                except AssertionError as e:
                    failure = e
                scope.cancel()
                await trio.lowlevel.checkpoint()
        if failure is not None:
            raise failure

    run_seeded(run, seed=seed)


def simulated(story):
    """Make a test of a story."""
    return lambda: play(story)


async def locked_file(fs, name=b"file", directory=ROOT_INO, spec=FLOCK):
    attr, handle = await fs.create(directory, name, 0o644)
    await fs.lock(handle, spec)
    return attr.ino, handle


async def lease_whole_volume(fs):
    for n in range(40):
        await mkdir(fs, b"d%d" % n)
        if fs.session.rights().writable:
            return
        await trio.sleep(0.1)
    raise AssertionError("the lease was not granted")
