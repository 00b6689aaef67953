"""The usage of a keyspace on a node that is cut off from the replicas of most keys."""

import pytest
import trio

from dfs.errors import QuotaExceeded
from tests.unit.client.keys.world import running

VALUE = bytes(20_000)


@pytest.mark.full
async def test_a_lone_write_counts_once_and_unreachable_keys_still_count():
    async with running("lww", machines=5, level="one", quota=40 * len(VALUE)) as (world, keys):
        for number in range(10):
            await keys.put(b"lww/old%d" % number, VALUE, level="all")
        await trio.sleep(5)
        world.network.partition([["m1", "client"], ["m2", "m3", "m4", "m5"]])
        await trio.sleep(20)

        async def write(numbers):
            for number in numbers:
                await keys.put(b"lww/%d" % number, VALUE)
                await trio.sleep(0.5)

        await write(range(26))
        with pytest.raises(QuotaExceeded):
            await write(range(26, 34))
