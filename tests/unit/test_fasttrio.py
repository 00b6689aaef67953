"""The shortcuts of `tests.support.plugins.fasttrio` leave the schedule of a seed as it is."""

from random import Random

import pytest
import trio
from trio.testing import MockClock

from dfs.testing.simulator.seeded import run_seeded
from tests.support.plugins import fasttrio

DELAYS = (0, 1e-30, 0.1, 0.25, 0.5, 1)  # few values, so that many deadlines coincide


async def trace_of_tasks_that_cancel_each_other(seed):
    random, trace, scopes = Random(seed), [], {}

    async def work(number):
        for _ in range(50):
            with trio.move_on_after(random.choice(DELAYS)) as scopes[number]:
                with trio.CancelScope(shield=random.random() < 0.2):
                    await trio.sleep(random.choice(DELAYS))
                random.choice(list(scopes.values())).cancel()
            trace.append((number, trio.current_time(), scopes[number].cancelled_caught))

    async with trio.open_nursery() as nursery:
        for number in range(8):
            nursery.start_soon(work, number)
    return trace


@pytest.mark.parametrize("seed", range(5))
def test_a_seed_has_the_same_schedule_without_the_shortcuts(seed, monkeypatch):
    assert trio.sleep is fasttrio.sleep
    fast = run_seeded(trace_of_tasks_that_cancel_each_other, seed, seed=seed)
    monkeypatch.setattr(trio, "sleep", fasttrio._sleep)
    monkeypatch.setattr(MockClock, "start_clock", fasttrio._start_clock)
    assert run_seeded(trace_of_tasks_that_cancel_each_other, seed, seed=seed) == fast
