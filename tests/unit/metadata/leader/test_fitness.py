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
    assert bool(fitness.impairment()) == starved
    await trio.sleep(PROBATION - 1)
    assert not fitness.impairment()
    assert bool(fitness.objection()) == starved
    await trio.sleep(2)
    assert not fitness.objection()


async def test_the_probation_doubles_with_each_relapse_until_the_node_stays_healthy():
    fitness = LeaderFitness(trio.current_time, lambda: "")
    probations = []
    for healthy in (0, 10, 10, 300):
        await trio.sleep(healthy)
        for _ in range(10):
            await trio.sleep(1)
            fitness.note_tick(late=0.5, cpu_seconds=0.0)
        assert 5 < fitness.starved_for() < 10
        seconds = 0
        while fitness.objection():
            await trio.sleep(PROBATION)
            seconds += PROBATION
        assert not fitness.starved_for()
        probations.append(seconds)
    assert probations == [60, 120, 240, 60]
