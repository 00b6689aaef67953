"""The state before a runaway job outlasts the default budget, whatever else happens meanwhile."""

from random import Random

import pytest
import trio

from dfs.base.hashing import digest
from dfs.client import encryption
from dfs.client.opening import find_history
from dfs.client.registry import SEALED_KEY, create_volume, delete_volume, open_registry
from dfs.client.rollback import roll_back
from dfs.client.snapshots import clone_volume, create_snapshot, delete_snapshot
from dfs.client.volumes.usage import change_limits
from dfs.errors import NoQuorum
from dfs.metadata.gc import history
from dfs.metadata.gc.anchors import PERIOD
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.history.small_node import small_node

pytestmark = pytest.mark.full

SIZE = 200 << 10
HOUR = 3600 * 10**9


class Accident:
    """The volume `name`, whose only file a job overwrites. Its methods are the events."""

    def __init__(self, node, monkeypatch):
        self.node, self.monkeypatch, self.name = node, monkeypatch, "v"
        self._random = Random(1)

    async def overwrite(self, hours):
        data = self._random.randbytes(SIZE)
        async with self.node.open(self.name) as volume, volume.open("table", "wb") as file:
            await file.write(data)
        await self.node.skip(1)
        await self.node.skip(hours * HOUR)
        return data

    async def points(self):
        _, points = await find_history(self.node.cluster, self.name)
        return points.history

    async def lower_quota(self, volumes):
        await change_limits(volumes, "v", SIZE + 8192)

    async def clone(self, volumes):
        await clone_volume(volumes, "v", "clone")

    async def clone_and_delete_it(self, volumes):
        await self.clone(volumes)
        await self.overwrite(1)
        await delete_volume(self.node.cluster, "clone", force=True)

    async def move_to_a_clone(self, volumes):
        await self.clone(volumes)
        self.name = "clone"

    async def roll_back(self, volumes):
        await create_snapshot(volumes, "v", "first", state=(await self.points())[0])
        before = await roll_back(volumes, "v", "first", force=True)
        for name in "first", before.name:
            await delete_snapshot(volumes, "v", name)

    async def rekey(self, _volumes):
        async with self.node.open("v") as volume:
            await encryption.change_secret(volume.fs.session, b"new")
        self.monkeypatch.setattr(encryption, "read_secret", lambda: b"new")

    async def replace_collector(self, _volumes):
        await self.node.replace_collector()

    async def interrupt_cycle(self, _volumes):
        """The leader of the system volume changes between the commits of the next upkeep."""
        note = history.note_ended_states

        async def fail_once(session, ended, now):
            if ended:
                self.monkeypatch.setattr(history, "note_ended_states", note)
                self.node.collector.wake()
                raise NoQuorum("the leader has changed")
            await note(session, ended, now)

        self.monkeypatch.setattr(history, "note_ended_states", fail_once)


@pytest.mark.parametrize(
    ("event", "step"),
    [
        (Accident.lower_quota, "during"),
        (Accident.clone, "first"),
        (Accident.clone_and_delete_it, "during"),
        (Accident.move_to_a_clone, "before"),
        (Accident.roll_back, "during"),
        (Accident.rekey, "during"),
        (Accident.replace_collector, "during"),
        (Accident.interrupt_cycle, "first"),
    ],
    ids=lambda value: getattr(value, "__name__", value),
)
async def test_the_longest_lived_state_stays_readable(monkeypatch, event, step):
    async def reach(now):
        if now == step:
            async with open_registry(node.cluster) as volumes:
                await event(accident, volumes)

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    monkeypatch.setattr(encryption, "read_secret", lambda: b"old")
    monkeypatch.setattr(encryption, "_stretch", lambda secret, salt, _: digest(secret + salt))
    async with small_node(Random(1)) as node:
        accident = Accident(node, monkeypatch)
        key = {SEALED_KEY: encryption.new_key(b"old")} if event is Accident.rekey else {}
        await create_volume(node.cluster, "v", {"quota_bytes": SIZE * 5 // 4, **key})
        await node.skip(PERIOD - node.clock.time_ns() % PERIOD + HOUR)
        await reach("before")
        for _ in range(2):
            await accident.overwrite(2)
        good = await accident.overwrite(9)
        state = (await accident.points())[-1]
        await reach("first")
        for run in range(9):
            await accident.overwrite(2)
            await reach("during" if run == 2 else "")
        points = await accident.points()
        assert state.root in [point.root for point in points]
        assert len(points) < 9, "the budget has thinned the history"
        async with open_registry(node.cluster) as volumes:
            await create_snapshot(volumes, accident.name, "good", state=state)
        async with node.open(accident.name, mode="ro", at="good") as volume:
            assert await volume.read_bytes("table") == good


@pytest.mark.parametrize(
    ("policy", "stays"), [("1m:1h 1h:1d 1d:30d", True), ("1d:30d", True), ("1m:1h 1h:1d", False)]
)
async def test_a_policy_spares_the_longest_lived_state_within_its_span(monkeypatch, policy, stays):
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    async with small_node(Random(1)) as node:
        accident = Accident(node, monkeypatch)
        await create_volume(node.cluster, "v", {"history": policy})
        await node.skip(PERIOD - node.clock.time_ns() % PERIOD + HOUR)
        for hours in 2, 2, 9:
            await accident.overwrite(hours)
        good = (await accident.points())[-1]
        for _ in range(12):
            await accident.overwrite(4)
        assert (good.root in [point.root for point in await accident.points()]) == stays
