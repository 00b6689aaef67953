"""The volumes that a server has open share its memory limit."""

import contextlib
from random import Random

import trio

from dfs.client.caches.cache_budget import FLOOR, TICK, WEIGHT, OpenVolumeBudget
from tests.unit.client.support import filesystem, new_leader, write_file

DATA = Random(1).randbytes(3 * FLOOR)


async def read_all(fs):
    handle = await fs.open((await fs.lookup(1, b"file")).ino)
    assert await fs.read(handle, 0, len(DATA)) == DATA
    await fs.release(handle)
    return fs.files.cache.used


async def test_the_workers_of_a_server_share_a_fixed_size():
    budget = OpenVolumeBudget(lambda: 1 << 40, most=2 * WEIGHT * len(DATA), processes=2)
    async with filesystem(new_leader()) as fs:
        with budget.including(fs):
            assert fs.files.cache.allowance.limit == len(DATA)


async def test_caches_follow_the_number_of_volumes_and_the_limit():
    leader, limit = new_leader(), 2 * WEIGHT * len(DATA)
    budget = OpenVolumeBudget(lambda: limit)
    async with filesystem(leader) as writer:
        await write_file(writer, 1, b"file", DATA)
    async with filesystem(leader, seed=1) as first, filesystem(leader, seed=2) as second:
        with contextlib.ExitStack() as stack:
            stack.enter_context(budget.including(first))
            assert await read_all(first) == len(DATA)
            with budget.including(second):
                assert first.files.cache.used + await read_all(second) <= len(DATA)
            assert not second.files.cache.used
            limit = 1
            with trio.move_on_after(1.5 * TICK):
                await budget.run()
            assert 0 < first.files.cache.used <= FLOOR
            await write_file(first, 1, b"larger than its allowance", DATA)
