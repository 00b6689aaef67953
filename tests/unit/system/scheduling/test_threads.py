"""A pool's caller can lead the poller while it waits, and a busy loop lets the threads run."""

import socket
import threading
from itertools import count

import pytest
import trio

from dfs.system.scheduling import gil
from dfs.system.scheduling.threads import ThreadPool
from tests.unit.system.support import TIMEOUT, Passes, enabled

pytestmark = pytest.mark.realtime


@pytest.fixture
def pool():
    pool = ThreadPool(1, name="test")
    yield pool
    pool.close()


async def test_a_leading_caller_gets_results_and_errors_without_the_scheduler(pool):
    await enabled()
    trio.lowlevel.add_instrument(passes := Passes())
    assert [await pool.run(abs, -n, lead=True) for n in range(100)] == [*range(100)]
    with pytest.raises(ZeroDivisionError):
        await pool.run(divmod, 1, 0, lead=True)
    assert passes.count < 10
    assert pool.statistics()["busy"] == 0


async def test_readers_are_served_while_the_caller_leads(pool):
    poller, (ours, theirs) = await enabled(), socket.socketpair()
    theirs.settimeout(TIMEOUT)
    with ours, theirs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(poller.serve, ours.fileno(), lambda: ours.send(ours.recv(1)))
            await trio.sleep(0.01)
            assert await pool.run(lambda: theirs.send(b"x") and theirs.recv(1), lead=True) == b"x"
            nursery.cancel_scope.cancel()


async def test_a_cancelled_leader_lets_timers_fire_and_still_gets_its_result(pool):
    await enabled()
    released = threading.Event()

    async def release():
        await trio.sleep(0.03)
        released.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(release)
        await trio.sleep(0.001)
        with trio.move_on_after(0.01):
            result = await pool.run(released.wait, TIMEOUT, lead=True)
    assert result


async def test_a_leader_whose_condition_always_holds_gives_way_to_trio():
    poller = await enabled()
    trio.lowlevel.current_trio_token().run_sync_soon(int)
    assert not poller.lead_until(lambda: True)


@pytest.mark.parametrize(("cost_of_a_pass", "pauses"), [(gil.OVERDUE, True), (0.0, False)])
async def test_the_loop_pauses_only_while_it_is_busy_and_a_job_is_pending(
    pool, monkeypatch, cost_of_a_pass, pauses
):
    taken, released = [], threading.Event()
    monkeypatch.setattr(gil, "sleep", taken.append)
    monkeypatch.setattr(gil, "thread_time", count(1.0, cost_of_a_pass).__next__)

    async def spin():
        taken.clear()
        for _ in range(10):
            await trio.lowlevel.checkpoint()
        released.set()
        return bool(taken)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pool.run, released.wait, TIMEOUT)
        assert await spin() == pauses
    assert not await spin()
