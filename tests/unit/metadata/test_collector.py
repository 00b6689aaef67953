"""One metadata node collects garbage, even if no client uses the system volume."""

from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.registry import create_volume
from dfs.errors import NoQuorum
from dfs.metadata.gc.report import GcReport
from dfs.testing.clusters.whole_cluster import make_whole_cluster


async def test_another_node_collects_after_the_collector_dies():
    async with make_whole_cluster(Random(3)) as world:
        await create_volume(world.connect("operator"), "v")
        rounds = []

        async def look():
            """Run the periodic check of every node, and return the nodes that would collect."""
            rounds.clear()
            for machine in world.machines:
                if machine.up:

                    async def collect(_urgent, _dry, machine=machine):
                        rounds.append(machine)
                        return GcReport(totals={"waiting": 0}).as_dict()

                    collector = machine.services["metadata"].collector
                    collector._collect = collect
                    await collector.run_once()
            (one,) = rounds
            return one

        async def see_each_other():
            """A starting node that is first in the map's order may take over, which the others notice."""
            for machine in world.machines:
                await machine.services["metadata"].homes.ensure_leader(SYSTEM_VOLUME)

        for _ in world.machines:  # the first node in the map's order dies too
            before = await look()
            before.crash()
            await trio.sleep(5)
            assert await look() is not before
            await before.start()
            await see_each_other()


async def test_empty_cycles_are_reported_and_a_paused_collector_promises_no_space():
    async with make_whole_cluster(Random(3)) as world:
        await create_volume(world.connect("operator"), "v")
        collector = world.machines[0].services["metadata"].collector
        await collector._volumes.find(SYSTEM_VOLUME).take_over()
        assert (collector.can_free_space, collector.searched) == (True, (0, 0))
        for found, waiting, reported in (
            ({}, 0, (1, 0)),  # deletes nothing yet
            ({"swept": True}, 0, (2, 2)),
            ({"swept": True, "expiring": True}, 0, (3, 0)),
            ({"swept": True}, 1, (4, 0)),
            ({"swept": True}, 0, (5, 5)),
        ):
            report = GcReport(**found, totals={"waiting": waiting}).as_dict()
            collector._collect = partial(answer, report)
            await collector.run_once()
            assert collector.searched == reported
            assert collector.can_free_space is (reported[1] == 0)
        collector.pause()
        assert (collector.can_free_space, collector.searched) == (False, (0, 0))


@pytest.mark.full
@pytest.mark.parametrize("dry", [False, True])
async def test_unfinished_work_continues_at_once_and_stays_urgent_unless_it_was_dry(dry):
    async with make_whole_cluster(Random(3)) as world:
        await create_volume(world.connect("operator"), "v")
        collector, calls, wakes = world.machines[0].services["metadata"].collector, [], []
        await collector._volumes.find(SYSTEM_VOLUME).take_over()

        async def collect(urgent, _dry):
            calls.append(urgent)
            return GcReport(swept=True, unfinished=["work"], totals={"waiting": 0}).as_dict()

        collector._collect, collector.wake = collect, lambda: wakes.append(len(calls))
        collector.run_urgently(dry=dry)
        for _ in range(6):
            await collector.run_once()
        assert (calls, wakes) == ([True] + [not dry] * 5, [*range(7)])
        assert collector.can_free_space


@pytest.mark.full
async def test_a_client_that_waits_for_space_starts_the_next_cycle_after_a_pause():
    async with make_whole_cluster(Random(3)) as world:
        await create_volume(world.connect("operator"), "v")
        collector = world.machines[0].services["metadata"].collector
        await collector._volumes.find(SYSTEM_VOLUME).take_over()
        report = GcReport(swept=True, took=3.0, totals={"waiting": 0}).as_dict()
        collector._collect = partial(answer, report)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(collector.run)
            await trio.sleep(0.1)
            for seconds, rounds in ((0.1, 1), (2, 1), (2, 1), (1, 2)):
                collector.request_space()
                await trio.sleep(seconds)
                assert collector.searched == (rounds, rounds)
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("dry", [False, True])
async def test_a_requested_cycle_that_fails_is_soon_repeated_in_the_same_mode(dry):
    async with make_whole_cluster(Random(3)) as world:
        await create_volume(world.connect("operator"), "v")
        collector, calls = world.machines[0].services["metadata"].collector, []
        await collector._volumes.find(SYSTEM_VOLUME).take_over()

        async def collect(*mode):
            calls.append(mode)
            if len(calls) == 1:
                raise NoQuorum("the system volume does not answer")
            return GcReport(swept=True, totals={"waiting": 0}).as_dict()

        collector._collect = collect
        collector.run_urgently(dry=dry)
        with trio.move_on_after(10):
            await collector.run()
        assert calls[:2] == [(True, dry), (True, dry)]


async def answer(report, _urgent, _dry):
    return report
