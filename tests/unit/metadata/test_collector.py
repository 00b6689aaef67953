"""One metadata node collects garbage, even if no client uses the system volume."""

from random import Random

import pytest
import trio

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.registry import create_volume
from dfs.errors import NoQuorum
from dfs.metadata.collector import MAX_DEFERRAL
from dfs.metadata.gc.report import GcReport
from dfs.system.scheduling.deferral import are_jobs_deferred, note_job_pauses
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.history import small_node
from tests.support.waiting import wait_until_async


def searched(*, cycles, in_vain=0):
    """`in_vain` is the number of the last cycle if that found nothing to free."""
    return cycles, in_vain


def cycle_report(*, waiting=0, **fields):
    return GcReport(**fields, totals={"waiting": waiting}).as_dict()


def let_cycles_return(collector, report):
    async def collect(_urgent, _dry):
        return report

    collector._collect = collect


async def leading_collector(world):
    """Make the first node the leader of the system volume, and return its collector."""
    await create_volume(world.connect("operator"), "v")
    collector = world.machines[0].services["metadata"].collector
    await collector._volumes.find(SYSTEM_VOLUME).take_over()
    return collector


async def test_another_node_collects_after_the_collector_dies():
    async with make_whole_cluster(Random(3)) as world:
        await create_volume(world.connect("operator"), "v")
        rounds = []

        async def collecting_machine():
            """Run the periodic check of every node, and return the one that would collect."""
            rounds.clear()
            for machine in world.machines:
                if machine.up:

                    async def collect(_urgent, _dry, machine=machine):
                        rounds.append(machine)
                        return cycle_report()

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
            before = await collecting_machine()
            before.crash()
            await trio.sleep(5)
            assert await collecting_machine() is not before
            await before.start()
            await see_each_other()


async def test_empty_cycles_are_reported_and_a_paused_collector_promises_no_space():
    async with make_whole_cluster(Random(3)) as world:
        collector = await leading_collector(world)
        assert collector.can_free_space
        assert collector.searched == searched(cycles=0)
        for report, expected, can_free_space in (
            (cycle_report(), searched(cycles=1), True),  # deletes nothing yet
            (cycle_report(swept=True), searched(cycles=2, in_vain=2), False),
            (cycle_report(swept=True, expiring=True), searched(cycles=3), True),
            (cycle_report(swept=True, waiting=1), searched(cycles=4), True),
            (cycle_report(swept=True), searched(cycles=5, in_vain=5), False),
        ):
            let_cycles_return(collector, report)
            await collector.run_once()
            assert collector.searched == expected
            assert collector.can_free_space is can_free_space
        collector.pause()
        assert not collector.can_free_space
        assert collector.searched == searched(cycles=0)


@pytest.mark.full
@pytest.mark.parametrize("dry", [False, True])
async def test_unfinished_work_continues_at_once_and_stays_urgent_unless_it_was_dry(dry):
    async with make_whole_cluster(Random(3)) as world:
        collector = await leading_collector(world)
        calls = []
        wakes = []

        async def collect(urgent, _dry):
            calls.append(urgent)
            return cycle_report(swept=True, unfinished=["work"])

        collector._collect = collect
        collector.wake = lambda: wakes.append(len(calls))
        collector.run_urgently(dry=dry)
        for _ in range(6):
            await collector.run_once()
        assert calls == [True] + [not dry] * 5  # whether each cycle was urgent
        assert wakes == [*range(7)]  # one for the request, and one after each cycle
        assert collector.can_free_space


@pytest.mark.full
async def test_a_client_that_waits_for_space_starts_the_next_cycle_after_a_pause():
    async with make_whole_cluster(Random(3)) as world:
        collector = await leading_collector(world)
        report = cycle_report(swept=True, took=3.0)
        let_cycles_return(collector, report)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(collector.run)
            await trio.sleep(0.1)
            for seconds, cycles in ((0.1, 1), (2, 1), (2, 1), (1, 2)):
                collector.request_space()
                await trio.sleep(seconds)
                assert collector.searched == searched(cycles=cycles, in_vain=cycles)
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("dry", [False, True])
async def test_a_requested_cycle_that_fails_is_soon_repeated_in_the_same_mode(dry):
    async with make_whole_cluster(Random(3)) as world:
        collector = await leading_collector(world)
        calls = []

        async def collect(urgent, dry):
            calls.append({"urgent": urgent, "dry": dry})
            if len(calls) == 1:
                raise NoQuorum("the system volume does not answer")
            return cycle_report(swept=True)

        collector._collect = collect
        collector.run_urgently(dry=dry)
        with trio.move_on_after(10):
            await collector.run()
        assert calls[:2] == [{"urgent": True, "dry": dry}] * 2


async def test_held_up_cycles_and_traces_of_garbage_are_no_progress():
    async with make_whole_cluster(Random(3)) as world:
        collector = await leading_collector(world)
        for report, freed_in in (
            (cycle_report(unfinished=["counting"]), 1),
            (cycle_report(swept=True, expiring=True), 2),
            (cycle_report(swept=True, deleted=1, deleted_bytes=4 << 20), 3),
            (cycle_report(held_up=["an older client"]), 3),
            (cycle_report(swept=True, waiting=9), 3),
            (cycle_report(swept=True, dropped=1, deleted=3, deleted_bytes=9000), 3),
        ):
            let_cycles_return(collector, report)
            await collector.run_once()
            assert collector.can_free_space
            assert collector.freed_in == freed_in


async def test_a_cycle_is_deferred_until_it_is_needed_or_late():
    async with make_whole_cluster(Random(3)) as world:
        collector = await leading_collector(world)

        async def is_deferred(meanwhile=lambda: None, seconds=0, **fields):
            seen = []

            async def collect(_urgent, _dry):
                meanwhile()
                await trio.sleep(seconds)
                seen.append(are_jobs_deferred())
                return cycle_report(**fields)

            collector._collect = collect
            await collector.run_once()
            return seen[0]

        assert not await is_deferred(collector.request_space)
        assert not await is_deferred(seconds=MAX_DEFERRAL + 1)
        for fields in ({"unfinished": ["deleting"]}, {"pressing": True}, {"level": 1}):
            assert await is_deferred(**fields)
            assert not await is_deferred()
        assert not await is_deferred(collector.run_urgently)


@pytest.mark.parametrize("need", ["writer", "disk"])
async def test_a_deferred_cycle_does_not_delay_the_one_that_frees_space(monkeypatch, need):
    collect = small_node.SmallNode.collect
    begun = []
    ended = []

    async def collect_with_pauses(node, urgent, dry):
        begun.append(trio.current_time())
        report = await collect(node, urgent, dry)
        while are_jobs_deferred():
            await trio.sleep(0.5)
            note_job_pauses(0.5)
        ended.append(trio.current_time())
        return {**report, "took": ended[-1] - begun[-1]}

    monkeypatch.setattr(small_node.SmallNode, "collect", collect_with_pauses)
    monkeypatch.setattr(small_node, "FOREIGN", 40 << 20)
    async with small_node.small_node(Random(1)) as node:
        await create_volume(node.cluster, "v")
        cycles = ended if need == "writer" else begun
        await wait_until_async(lambda: len(cycles) == 2, timeout=600, interval=0.5)
        await trio.sleep(1)
        if need == "writer":
            node.collector.request_space()
        else:
            monkeypatch.setattr(small_node, "FOREIGN", 110 << 20)
        await trio.sleep(8)
        assert len(begun) > 2
