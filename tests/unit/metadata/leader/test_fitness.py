"""When a node considers itself starved."""

import pytest
import trio

from dfs.metadata.leader.dispatch.fitness import PROBATION, LeaderFitness


@pytest.mark.parametrize(
    ("delays", "share", "starved"),
    [
        pytest.param([0.2, 0, 0.3, 0.2], 0.03, True, id="starved"),
        pytest.param([0.2] * 9, 0.9, False, id="busy"),
        pytest.param([0.001] * 9, 0.001, False, id="idle"),
        pytest.param([0, 30, 0, 0, 5, 0, 0, 1], 0.001, False, id="paused"),
    ],
)
async def test_only_repeated_delays_without_work_impair_a_node_for_a_while(delays, share, starved):
    fitness = LeaderFitness(trio.current_time, lambda: "")
    for late in delays:
        await trio.sleep(1 + late)
        fitness.note_tick(late, cpu_seconds=share * trio.current_time())
    await trio.sleep(PROBATION - 1)
    assert bool(fitness.impairment()) == starved
    await trio.sleep(2)
    assert not fitness.impairment()
