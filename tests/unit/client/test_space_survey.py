"""Clients that learn the free space through metadata nodes, on a seeded, virtual network."""

from collections import Counter
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import trio

from dfs.base.codec import pack
from dfs.client.capacity import NEAR_INTERVAL, SPACE_INTERVAL, TIMEOUT, ClusterWatch
from dfs.errors import DeadlineExceeded, UnknownMethod, Unreachable
from dfs.metadata.space_survey import SpaceSurvey
from tests.unit.client.fake_capacity import MIB, Map, Node, cluster_of

TRIPS = 0.05  # seconds that cover the round trips of a poll


class SpaceNotice(NamedTuple):
    """What a `ClusterWatch` last reported to its mount."""

    full: bool
    coming: bool  # whether garbage collection may still free space


class Link:
    """The fake RPC endpoint of the process `name`."""

    def __init__(self, world, name):
        self.world, self.name = world, name

    async def call(self, to, method, args=(), _data=b"", *, timeout, **_):
        world = self.world
        world.calls[self.name, method] += 1
        await trio.sleep(world.rng.uniform(0.001, 0.005))
        if to in world.hung:
            await trio.sleep(timeout)
            raise DeadlineExceeded(to)
        if (self.name, to) in world.cut:
            raise Unreachable(to)
        if method == "node.survey":
            if to not in world.surveys:
                raise UnknownMethod(method)
            return await world.surveys[to].on_space(SimpleNamespace(grants=None), args, b"")
        return ((dict(world.space[to]),) if method == "node.space" else ("", 0, b"", 1)), b""


class World:
    """Metadata nodes m1 to m3, and chunkservers from c1 on. Only c2 reports `level`."""

    def __init__(self, nursery, seed, disks, level):
        self.nursery, self.rng, self.map = nursery, Random(seed), Map(1)
        self.map.nodes = [Node(n + 1) for n in range(disks)]
        for node in self.map.nodes[3:]:
            node.metadata_addr = ""
        self.calls, self.hung, self.cut, self.told = Counter(), set(), set(), {}
        self.surveys = {m: SpaceSurvey(Link(self, m), lambda: self.map) for m in ("m1", "m2", "m3")}
        self.disks = [node.chunk_addr for node in self.map.nodes]
        space = {"disk_total": 900 * MIB, "disk_free": 300 * MIB, "disk_room": 300 * MIB, "used": 0}
        space |= {"disk_level": "ok", "disk_path": "/data"}
        self.space = {name: dict(space) for name in (*self.disks, *self.surveys)}
        self.space["c2"]["disk_level"] = level

    async def mount(self):
        watch = ClusterWatch(cluster_of(Link(self, "client"), [self.map]))
        self.told[watch] = SpaceNotice(full=False, coming=False)

        def record(*reasons, coming):
            self.told[watch] = SpaceNotice(any(reasons), coming)

        watch.tell(b"v", record)
        self.nursery.start_soon(watch.run)
        await watch.wait_looked()
        return watch

    def set_room(self, room):
        for name in self.disks:
            self.space[name]["disk_room"] = room


@asynccontextmanager
async def running(seed=1, disks=5, level="near"):
    async with trio.open_nursery() as nursery:
        yield World(nursery, seed, disks, level)
        nursery.cancel_scope.cancel()


async def test_an_interval_costs_one_request_for_each_mount_and_one_for_each_daemon():
    async with running(disks=200) as world:
        for _ in range(5):
            watch = await world.mount()
        await trio.sleep(2.5 * NEAR_INTERVAL)
        world.calls.clear()
        await trio.sleep(3 * NEAR_INTERVAL)
        del world.calls["client", "ping"]
        assert world.calls == {("client", "node.survey"): 3 * 5, ("m1", "node.space"): 3 * 203}
        assert watch.capacity() == (200 * 300 * MIB, 200 * 100 * MIB)
        reply, _ = await Link(world, "").call("m1", "node.survey", (9999,), timeout=1)
        assert len(pack(reply)) < 512


@pytest.mark.parametrize("fault", ["", "old", "cut", "stale map", "c1 hangs", "m1 hangs"])
@pytest.mark.parametrize(("level", "interval"), [("ok", SPACE_INTERVAL), ("near", NEAR_INTERVAL)])
async def test_full_disks_are_known_as_early_as_by_asking_each_of_them(fault, level, interval):
    async with running(fault + level, level=level) as world:
        if fault == "old":
            del world.surveys["m1"]
        elif fault == "cut":
            world.cut = {("m1", disk) for disk in world.disks[:3]}
        elif fault == "stale map":
            world.surveys["m1"] = SpaceSurvey(Link(world, "m1"), lambda: Map(0))
        elif fault:
            world.hung.add(fault[:2])
        for room in (0, 300 * MIB) * 3:
            await world.mount()
            await trio.sleep(world.rng.uniform(0, interval / 2))
            world.set_room(room)
            await trio.sleep(interval + TRIPS + 2 * TIMEOUT * len(world.hung))
            assert set(world.told.values()) == {SpaceNotice(full=not room, coming=False)}


async def test_a_refused_write_never_gets_an_earlier_survey():
    async with running(level="ok") as world:
        watch = await world.mount()
        world.set_room(0)
        watch.look()
        await trio.sleep(TRIPS)
        assert world.told[watch] == SpaceNotice(full=True, coming=False)


async def test_a_gc_cycle_that_began_after_a_shared_survey_does_not_end_the_wait():
    """`searched` is (GC cycles begun, the last cycle that found nothing to free)."""
    async with running() as world:
        watch = await world.mount()
        await trio.sleep(0.7 * NEAR_INTERVAL)
        world.set_room(0)
        world.space["m2"] |= {"gives_back": False, "searched": (7, 7)}
        await world.mount()
        world.space["m2"]["searched"] = 8, 8  # The first client may delete a file after this.
        await trio.sleep(3 * NEAR_INTERVAL)
        assert world.told[watch] == SpaceNotice(full=True, coming=True)
        world.space["m2"]["searched"] = 9, 9
        await trio.sleep(NEAR_INTERVAL + TRIPS)
        assert world.told[watch] == SpaceNotice(full=True, coming=False)


async def test_a_restricted_user_sees_no_paths():
    async with running() as world:
        for grants in (None, object()):
            reply, _ = await world.surveys["m1"].on_space(
                SimpleNamespace(grants=grants), (99,), b""
            )
            assert (b"/data" in pack(reply)) == (grants is None)
