"""A daemon's record of the GC cycle, across restarts and outages."""

import random
from functools import partial

import pytest
import trio
import trio.testing

from dfs.daemon.gc_cycle import FILE, GcCycleKeeper
from dfs.errors import Corrupt
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimNetwork


async def test_the_cycle_survives_a_power_loss():
    disk = SimDisk(random.Random(1))
    keeper = GcCycleKeeper(disk, lambda: 0)
    await keeper.load()
    assert (keeper.now, await keeper.hear(3), await keeper.hear(4)) == (0, 0, 3)
    disk.crash()
    keeper = GcCycleKeeper(disk, lambda: 0)
    await keeper.load()
    assert (keeper.now, await keeper.hear(0), keeper.now) == (4, 4, 4)


async def test_a_cycle_learned_from_peers_does_not_count_as_announced_by_the_collector():
    async with SimNetwork(random.Random(1), SimClock()) as network, trio.open_nursery() as nursery:
        addresses = []
        for number in (0, 7, 6, 0):  # the first and the last have been away, too
            other = GcCycleKeeper(SimDisk(random.Random(number)), lambda: 0)
            await other.hear(number)
            address = f"tcp://n{len(addresses)}:1"
            endpoint = network.endpoint(f"n{len(addresses)}")
            serve = partial(endpoint.serve, address, other.handlers(), started=addresses.append)
            nursery.start_soon(serve)
        await trio.testing.wait_all_tasks_blocked()
        silent = [f"tcp://away{i}:1" for i in range(5)]
        disk = SimDisk(random.Random(9))
        keeper = GcCycleKeeper(disk, lambda: 0)
        own = network.endpoint("own")
        with trio.move_on_after(60) as waiting:  # too few answer to know that none is newer
            await keeper.ask(own, lambda: addresses + silent)
        assert waiting.cancelled_caught
        assert keeper.now == 7
        await keeper.ask(own, lambda: addresses)
        for _ in range(2):
            assert (keeper.now, await keeper.hear(0)) == (7, 0)
            disk.crash()
            keeper = GcCycleKeeper(disk, lambda: 0)
            await keeper.load()
        assert await keeper.hear(8) == 0
        assert await keeper.hear(9) == 8
        nursery.cancel_scope.cancel()


async def test_a_file_that_holds_no_cycle_is_named():
    disk = SimDisk(random.Random(1))
    disk.write_atomic(FILE, b"\x01\x02")
    with pytest.raises(
        Corrupt, match=r"round does not contain a valid GC cycle number.*remove the file"
    ):
        await GcCycleKeeper(disk, lambda: 0).load()


async def test_a_superseded_collector_may_not_delete():
    """A daemon that is notified of cycles 4 and 7 uses 4 in between.

    A late notification of cycle 6 does not change that.
    """
    keeper = GcCycleKeeper(SimDisk(random.Random(1)), lambda: 0)
    await keeper.load()
    assert [await keeper.hear(number) for number in (3, 4, 7, 6, 7, 8)] == [0, 3, 4, 0, 0, 7]
    assert (keeper.now, await keeper.hear(0)) == (8, 8)
