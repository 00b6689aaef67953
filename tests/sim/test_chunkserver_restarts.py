"""A mount that is not hard waits for the chunkservers, but only until its deadline."""

import errno

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.hard.outages import DEADLINE, DeadlineRetrier
from dfs.errors import FsError, NoQuorum, NotFound
from tests.sim.hard_scene import cluster_with_volume, mount, put

DATA = bytes(range(256)) * 1024


class Servers:
    """They fail each request after `delay`, until the time `back_at`."""

    def __init__(self, back_at, delay=0.0):
        self.back_at = trio.current_time() + back_at
        self.delay = delay

    async def request(self):
        if trio.current_time() < self.back_at:
            await trio.sleep(self.delay)
            raise NoQuorum("no chunkserver answers")
        return b"data"


@pytest.mark.parametrize("delay", [0, 4, 26])
async def test_the_requests_of_one_call_share_the_deadline(delay):
    retrier = DeadlineRetrier(DEADLINE, lambda: None)
    began = trio.current_time()
    with pytest.raises(NoQuorum):
        await retrier.call(Servers(1000, delay).request)
    assert DEADLINE - 2 * delay - 2 <= trio.current_time() - began <= DEADLINE
    with pytest.raises(NoQuorum):
        await retrier.call(Servers(1000).request)
    assert trio.current_time() - began <= DEADLINE


async def test_a_later_outage_gets_its_own_deadline():
    retrier = DeadlineRetrier(DEADLINE, lambda: None)
    with pytest.raises(NoQuorum):
        await retrier.call(Servers(1000).request)
    await trio.sleep(60)
    for _ in range(2):
        assert await retrier.call(Servers(25).request) == b"data"


async def test_a_chunk_that_no_server_has_is_an_error_at_once():
    async def request():
        raise NotFound("no server has it")

    with trio.fail_after(0.001), pytest.raises(NotFound):
        await DeadlineRetrier(DEADLINE, lambda: None).call(request)


@pytest.mark.parametrize("seconds", [1, 20, 45])
async def test_a_read_waits_for_a_restart_of_all_machines(seconds):
    async with cluster_with_volume() as world:
        async with mount(world, "a") as fs:
            await put(fs, b"file", DATA)
        async with mount(world, "b", deadline=DEADLINE, retries_chunks=True) as fs:
            handle = await fs.open((await fs.lookup(ROOT_INO, b"file")).ino)

            async def restart():
                await trio.sleep(seconds)
                for machine in world.machines:
                    await machine.start()

            for machine in world.machines:
                machine.crash()
            began = trio.current_time()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(restart)
                if seconds < DEADLINE:
                    assert await fs.read(handle, 0, len(DATA)) == DATA
                else:
                    with pytest.raises(FsError) as caught:
                        await fs.read(handle, 0, len(DATA))
                    assert caught.value.errno == errno.EIO
                    assert trio.current_time() - began <= DEADLINE + 1
            await fs.release(handle)
