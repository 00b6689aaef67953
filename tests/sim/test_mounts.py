"""Programs on several mounts meet only the failures of a local disk, with any mechanisms."""

import functools
from unittest import mock

import pytest
import trio

from dfs.client.session.view.omissions import Omissions
from dfs.testing.client import scenario_mounts
from dfs.testing.client.mounts.mechanisms import Mechanism
from dfs.testing.client.mounts.mutants import broken
from dfs.testing.client.mounts.programs import WORKLOADS
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.fanout_steps import give_back
from tests.sim.lease_stories import lease, lingering, mkdir, stall, two_directories
from tests.sim.surviving_mounts import surviving
from tests.support.plugins.pinned import expect_case, violates
from tests.unit.client.support import read_file, write_file

FAULTS = (
    "a call fails",
    "a call is interrupted",
    "a cut within the lease",
    "a cut beyond the lease",
    "a partition",
    "lost replies",
    "a pause",
    "a process is killed",
    "a machine crashes",
    "the leader fails",
    "a session is replaced",
    "a mount is fenced",
)


@functools.cache
def checked_events(seed):
    trace = scenario_mounts.trace(seed)
    assert trace.violations == [], f"seed {seed}"
    return trace.events


@pytest.mark.full
@pytest.mark.parametrize("case", range(3 * len(WORKLOADS)))
def test_programs_meet_only_the_failures_of_a_local_disk(case):
    checked_events(case)


@pytest.mark.full
@pytest.mark.parametrize("event", [*(mechanism.value for mechanism in Mechanism), *FAULTS])
def test_each_mechanism_and_fault_occurs(event):
    expect_case(lambda seed: checked_events(seed)[event], 0, event)


async def append_waits_for_omitted_changes_and_dies():
    async with two_directories() as (world, a, _b, first, _), surviving(world, "mount") as (mount,):
        logs = await mkdir(first, b"logs", a)
        ino = await write_file(first, logs, b"log", b"old")
        await lease(first, a)
        await first.mknod(logs, b"unrelated", 0o644)
        await give_back(first, a)
        await lease(mount.fs, a)
        handle = await mount.open(ino)
        with lingering(), mock.patch.object(Omissions, "_request", stall):
            await mount.fs.append(handle, b"+new")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(mount.fs.flush, handle)
                await trio.sleep(0.01)
                await mount.fs.mknod(a, b"meanwhile", 0o644)
                nursery.cancel_scope.cancel()
                mount.kill()
        await mount.start()
        await mount.restore()
        await trio.sleep(3)
        assert await read_file(first, ino) == b"old+new", "the append is lost"


@pytest.mark.full
@pytest.mark.mutant
def test_an_append_that_is_recorded_too_early_is_lost_with_its_process():
    """The process must die while it fetches a thin entry, which random schedules rarely arrange."""
    with broken("early_record"), violates("the append is lost"):
        run_seeded(append_waits_for_omitted_changes_and_dies, seed=1)


@pytest.mark.full
def test_an_append_that_waits_for_omitted_changes_is_kept():
    run_seeded(append_waits_for_omitted_changes_and_dies, seed=1)
