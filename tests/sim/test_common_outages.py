"""Hard mounts that are cut off together do not take each other's locks when they return."""

import contextlib
import errno
from dataclasses import dataclass
from math import inf

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.errors import FsError
from dfs.metadata.leader import service
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from tests.sim.hard_scene import LOCK, cluster_with_volume, mount, put


@dataclass
class Client:
    fs: object
    handle: int

    async def lease(self, name):
        home = (await self.fs.mkdir(ROOT_INO, name, 0o755)).ino
        for number in range(40):
            await self.fs.mkdir(home, b"%d" % number, 0o755)
            await trio.sleep(0.1)

    async def read_under_lock(self):
        await self.fs.lock(self.handle, LOCK)
        data = bytes(await self.fs.read(self.handle, 0, 9))
        await self.fs.unlock(self.handle, LOCK)
        return data


def named_mount(world, name):
    return world.filesystem(world.connect(name), "v", deadline=inf, name=name)


@contextlib.asynccontextmanager
async def two_clients():
    async with cluster_with_volume() as world:
        with trio.CancelScope() as end:
            async with named_mount(world, "a") as a, named_mount(world, "b") as b:
                await put(a, b"f", b"old")
                ino = (await a.lookup(ROOT_INO, b"f")).ino
                clients = [Client(fs, await fs.open(ino, writable=True)) for fs in (a, b)]
                yield world, *clients
                end.cancel()


def cut_off(world, *names):
    servers = [name for machine in world.machines for name in machine.names()]
    world.network.heal()
    world.network.partition([names, servers])


async def end_sessions_by_reading(world, *homes):
    async with mount(world, "reader", mode="ro") as reader:
        for home in homes:
            await reader.lookup((await reader.lookup(ROOT_INO, home)).ino, b"1")


@pytest.mark.parametrize(
    "case", ["holder ends", "both end", "new leader", "expiry", "bystander", "flap"]
)
async def test_a_holder_keeps_its_lock_from_a_waiter_that_was_cut_off_with_it(case, monkeypatch):
    seen = []

    async def wait(client):
        seen.append(await client.read_under_lock())

    async with two_clients() as (world, a, b), contextlib.AsyncExitStack() as stack:
        if case == "bystander":  # The leader then sees no outage.
            await stack.enter_async_context(mount(world, "reader", mode="ro"))
        await a.fs.lock(a.handle, LOCK)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait, b)
            if case == "both end":
                nursery.start_soon(b.lease, b"b")
            await a.lease(b"a")
            await trio.sleep(2)
            await a.fs.write(a.handle, 0, b"new")
            leader = a.fs.session.statistics()["owner"]
            cut_off(world, "a", "b")
            if case == "expiry":
                monkeypatch.setattr(service, "SESSION_TTL", 25.0)
            elif case in ("holder ends", "new leader", "flap"):
                await end_sessions_by_reading(world, b"a")
            elif case == "both end":
                await end_sessions_by_reading(world, b"a", b"b")
            if case == "flap":
                cut_off(world, "a")
                await trio.sleep(4)
                cut_off(world, "a", "b")
            await trio.sleep(40)
            if case == "new leader":
                machine = next(each for each in world.machines if each.number == leader)
                machine.crash()
                await machine.start()
            cut_off(world, "a")
            await trio.sleep(6)
            world.network.heal()
            with trio.fail_after(30):
                await a.fs.fsync(a.handle)
            await a.fs.unlock(a.handle, LOCK)
            nursery.cancel_scope.relative_deadline = 30
        assert seen == [b"new"]
        assert a.fs.session.generation > 1
        assert (b.fs.session.generation > 1) == (case in ("both end", "expiry"))


async def test_a_dead_holder_delays_a_returning_client_only_once():
    async with two_clients() as (world, a, b):
        await a.fs.lock(a.handle, LOCK)
        await a.lease(b"a")
        cut_off(world, "a", "b")
        await end_sessions_by_reading(world, b"a")
        for limit in (SESSION_TIMEOUT + 3, 3):
            cut_off(world, "a")
            await b.fs.session.refresh()
            with trio.fail_after(limit):
                assert await b.read_under_lock() == b"old"
            cut_off(world, "a", "b")
            await trio.sleep(20)


async def test_a_returning_client_is_refused_only_the_lock_of_the_absent_one_and_at_once():
    async with two_clients() as (world, a, b):
        _, other = await b.fs.create(ROOT_INO, b"other", 0o644)
        await a.fs.lock(a.handle, LOCK)
        await a.lease(b"a")
        cut_off(world, "a", "b")
        await end_sessions_by_reading(world, b"a")
        cut_off(world, "a")
        await b.fs.session.refresh()
        with trio.fail_after(3):
            with pytest.raises(FsError) as refused:
                await b.fs.lock(b.handle, LOCK, wait=False)
            await b.fs.lock(other, LOCK, wait=False)
        assert refused.value.errno == errno.EAGAIN


async def test_no_client_waits_for_itself_and_a_connected_client_never_waits():
    async with two_clients() as (world, a, b):
        await a.read_under_lock()
        await a.lease(b"a")
        cut_off(world, "a")
        await end_sessions_by_reading(world, b"a")
        with trio.fail_after(3):
            await b.read_under_lock()
        world.network.heal()
        await a.fs.session.refresh()
        assert a.fs.session.generation > 1
        with trio.fail_after(3):
            await a.read_under_lock()
