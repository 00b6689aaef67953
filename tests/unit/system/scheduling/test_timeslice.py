"""Serving processes request short CPU time slices, and their worker processes do not."""

import subprocess
import sys

import pytest

from dfs.daemon.job_pool import WorkerProcesses
from dfs.system.scheduling import timeslice

pytestmark = pytest.mark.needs("Linux 6.12")


def of(program):
    """Return the output of a new process."""
    program = f"from dfs.system.scheduling import timeslice as t; {program}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    return done.stdout.split()


@pytest.mark.realtime
async def test_a_worker_process_does_not_inherit_the_time_slice_of_its_daemon():
    # earlier mount tests may have changed the time slice
    timeslice.set_timeslice(timeslice.DEFAULT)
    usual = timeslice.get_timeslice()
    assert timeslice.set_timeslice(timeslice.SHORT)
    try:
        async with WorkerProcesses() as processes:
            assert (
                await processes.run("dfs.system.scheduling.timeslice:get_timeslice")
                == usual
                != timeslice.SHORT
            )
    finally:
        timeslice.set_timeslice(timeslice.DEFAULT)


def test_a_time_slice_applies_to_threads_and_children_until_it_is_reset():
    shown = (
        "import threading; x = threading.Thread(target=lambda: print(t.get_timeslice())); x.start()"
    )
    assert of(f"assert t.set_timeslice(t.SHORT); {shown}") == [b"%d" % timeslice.SHORT]
    before, after = of("import os; print(os.nice(3)); t.set_timeslice(t.SHORT); print(os.nice(0))")
    assert before == after
    usual = of("print(t.get_timeslice())")
    assert usual != [b"%d" % timeslice.SHORT]
    assert (
        of("t.set_timeslice(t.SHORT); t.set_timeslice(t.DEFAULT); print(t.get_timeslice())")
        == usual
    )
