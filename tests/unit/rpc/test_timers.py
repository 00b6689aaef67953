"""The timer heap."""

import random

import pytest
import trio
import trio.testing

from dfs.rpc.timers import Timers


async def test_order_and_time():
    timers = Timers()
    fired = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timers.run)
        delays = [random.Random(1).randrange(100) for _ in range(500)]
        for i, delay in enumerate(delays):
            timers.at(delay, lambda d, n: fired.append((trio.current_time(), d, n)), delay, i)
        await trio.sleep(50)
        assert len(fired) == sum(d <= 50 for d in delays)
        await trio.sleep(50)
        # The task sleeps without a deadline now; an earlier timer must wake it.
        early = []
        timers.at(200, early.append, 200)
        await trio.sleep(1)
        timers.at(150, early.append, 150)
        await trio.sleep(49)
        assert early == [150]
        nursery.cancel_scope.cancel()
    assert all(at == delay for at, delay, _ in fired)
    assert [f[1:] for f in fired] == sorted((d, n) for n, d in enumerate(delays))


async def test_cancelled_timers_do_not_fire_and_cost_no_memory():
    timers = Timers()
    fired = []
    kept = []
    for i in range(20_000):
        timer = timers.at(10.0 + i % 7, fired.append, i)
        if i % 100:
            timers.cancel(timer)
            timers.cancel(timer)  # twice is fine
        else:
            kept.append(i)
    assert len(timers) == len(kept)
    assert len(timers._heap) < 2000
    with trio.move_on_after(100):
        await timers.run()
    assert sorted(fired) == kept
    assert len(timers) == 0


async def test_soon_is_never_inline_and_starves_no_task():
    timers = Timers()
    fired = []

    def again(n):
        fired.append(n)
        if n < 1000:
            timers.soon(again, n + 1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(timers.run)
        await trio.testing.wait_all_tasks_blocked()
        timers.soon(again, 0)
        assert not fired
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        assert 0 < len(fired) < 1000
        await trio.sleep(1)
        assert fired == list(range(1001))
        nursery.cancel_scope.cancel()


async def test_a_function_may_cancel_and_add():
    timers = Timers()
    fired = []
    later = timers.at(1.0, fired.append, "never")
    timers.at(0.5, timers.cancel, later)
    timers.at(0.5, lambda: timers.at(0.1, fired.append, "past"))
    with trio.move_on_after(5):
        await timers.run()
    assert fired == ["past"]


class _Turns(trio.abc.Instrument):
    """Counts how often one task runs."""

    def __init__(self, name):
        self.name = name
        self.count = 0

    def before_task_step(self, task):
        self.count += task.name.endswith(self.name)


async def _turns_of_timers(requests, pause, timeout=3):
    """Turns of the timer task after so many requests, each answered at once, `pause` apart."""
    timers = Timers()
    turns = _Turns("Timers.run")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timers.run)
        await trio.testing.wait_all_tasks_blocked()
        trio.lowlevel.add_instrument(turns)
        for _ in range(requests):
            timer = timers.at(trio.current_time() + timeout, pytest.fail, "it was cancelled")
            await trio.sleep(pause / 2)
            timers.cancel(timer, trio.current_time())
            await trio.sleep(pause / 2)
        await trio.sleep(100)
        trio.lowlevel.remove_instrument(turns)
        nursery.cancel_scope.cancel()
    return turns.count


async def test_answered_requests_cause_no_later_wakeup():
    assert await _turns_of_timers(100, 1.0) == 0
    assert await _turns_of_timers(8, 0.0001) == 0


@pytest.mark.full
async def test_many_requests_in_one_second_share_one_alarm():
    assert await _turns_of_timers(300, 0.001) <= 1
    assert await _turns_of_timers(4000, 0.001) <= 2


async def test_a_stream_of_requests_with_short_timeouts_keeps_the_alarm_from_ringing():
    assert await _turns_of_timers(300, 0.001, timeout=0.02) <= 1


async def test_a_postponed_alarm_does_not_delay_a_live_timer():
    timers, fired = Timers(), []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timers.run)
        due = trio.current_time() + 0.0605
        timers.at(due, lambda: fired.append(trio.current_time()))
        for _ in range(100):
            timer = timers.at(trio.current_time() + 0.02, pytest.fail, "it was cancelled")
            await trio.sleep(0.001)
            timers.cancel(timer, trio.current_time())
        nursery.cancel_scope.cancel()
    assert fired == [pytest.approx(due, abs=1e-6)]
