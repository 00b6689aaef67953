"""A new volume is filled and soon damaged. Up to three days later, its good state is restored.

The seed chooses the time of the week, how long the volume stays empty, the pauses of the import,
how long the good state lives, and the kind of damage. All bad states live longer than the good one.
"""

from random import Random

import pytest

from dfs.client.history.restore_points import reference
from dfs.client.opening import find_history
from dfs.client.registry import create_volume
from dfs.metadata.gc import history_space
from dfs.metadata.gc.anchors import PERIOD
from dfs.testing.history.diary import DAY, HOUR, MINUTE, SECOND
from dfs.testing.history.small_node import small_node
from dfs.testing.simulator.seeded import run_judged
from dfs.testing.simulator.wrapping import wrapped
from tests.support.plugins.pinned import expect_violation

SIZE = 128 << 10
NAMES = [f"file{number}" for number in range(6)]


class NewVolume:
    """The users of the volume `v`. `files` is what they have written."""

    def __init__(self, node, random):
        self.node, self.random, self.files = node, random, {}

    async def write(self, names, size=SIZE):
        async with self.node.open("v") as volume:
            for name in names:
                self.files[name] = self.random.randbytes(size)
                await volume.write_bytes(name, self.files[name])
        await self.node.skip(MINUTE)

    async def remove(self, names):
        async with self.node.open("v") as volume:
            for name in names:
                del self.files[name]
                await volume.remove(name)

    async def fill(self):
        await self.node.skip(self.random.randrange(PERIOD))
        await create_volume(self.node.cluster, "v", {})
        await self.node.skip(MINUTE)
        if self.random.random() < 0.5:
            await self.write(["trial"], SIZE // 8)
            await self.node.skip(self.random.choice([HOUR, 20 * DAY]))
            await self.remove(["trial"])
        for at in range(0, len(NAMES), 2):
            await self.node.skip(self.random.choice([SECOND, SECOND, 2 * HOUR]))
            await self.write(NAMES[at : at + 2])

    async def overwrite(self):
        await self.write(NAMES, SIZE + 64)

    async def overwrite_slowly(self):
        for at in range(0, len(NAMES), 2):
            await self.write(NAMES[at : at + 2], SIZE + 64)

    async def delete_and_overwrite(self):
        await self.remove(NAMES)
        await self.node.skip(MINUTE)
        await self.overwrite()

    async def copy_from_a_larger_source(self):
        await self.write(NAMES, 5 * SIZE)

    async def overwrite_pages(self):
        async with self.node.open("v") as volume:
            for name in NAMES:
                async with volume.open(name, "r+b") as file:
                    await file.write(self.random.randbytes(SIZE // 2))
        await self.node.skip(MINUTE)


HARMS = (
    NewVolume.overwrite,
    NewVolume.overwrite_slowly,
    NewVolume.delete_and_overwrite,
    NewVolume.copy_from_a_larger_source,
    NewVolume.overwrite_pages,
)


async def fill_damage_and_restore(seed):
    random = Random(seed)
    async with small_node(random, has_kubelet=False) as node:
        users = NewVolume(node, Random(f"users {seed}"))
        await users.fill()
        await node.skip(users.random.randrange(5 * MINUTE, 50 * MINUTE))
        good, accident = dict(users.files), node.clock.time_ns()
        for run in range(7):
            await HARMS[seed % len(HARMS)](users)
            if run == seed % 11:
                await node.replace_collector()
            await node.skip(users.random.randrange(HOUR, 4 * HOUR))
        await node.skip(accident + 3 * DAY - HOUR - node.clock.time_ns())
        await node.skip(MINUTE)
        _, points = await find_history(node.cluster, "v")
        state = points.find(f"@{accident // SECOND}", node.clock.time_ns())
        async with node.open("v", at=reference(state)) as volume:
            restored = {name: await volume.read_bytes(name) for name in await volume.list()}
        if restored != good:
            raise AssertionError("the first good state is gone")


def violations(seed):
    async def main():
        await fill_damage_and_restore(seed)

    return run_judged(main, seed=seed, name="first states", wanted=(AssertionError,))


@pytest.mark.full
@pytest.mark.sweep(range(5))
def test_the_first_good_state_of_a_new_volume_can_be_restored(seed):
    assert violations(seed) == []


@pytest.mark.mutant
def test_the_other_anchors_do_not_keep_it():
    with wrapped([(history_space, "follow_filling", lambda *_: [])]):
        expect_violation(violations, 0, "the first good state is gone")
