"""The allocator applies its settings and releases free memory between live allocations."""

import gc
import subprocess
import sys
import weakref
from itertools import count

import pytest
import trio

from dfs.daemon import job_process
from dfs.system.memory import allocator
from dfs.system.memory.allocator import TRIM_INTERVAL, trim_heap_periodically

PROGRAM = """
from dfs.system.memory.allocator import tune_allocator
import resource
assert tune_allocator()
def faults():
    for _ in range(20):
        bytes(4 << 20)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(20):
        bytearray(b"x") * (4 << 20)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before
print(faults())
"""


@pytest.mark.full
def test_large_buffers_are_kept_for_reuse():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True
    )
    assert int(done.stdout) < 20 * 100  # a thousand each when they come from the kernel


HOLES = """
from pathlib import Path
from dfs.system.memory.allocator import trim_heap, tune_allocator
assert tune_allocator()
def resident():
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096
made = [bytes(4000 + n % 100) for n in range(40_000)]
full = resident()
made = made[::40]
kept = resident()
given = trim_heap()
print(given, full >> 20, kept >> 20, resident() >> 20)
"""


@pytest.mark.full
def test_free_memory_between_used_memory_is_given_back():
    done = subprocess.run([sys.executable, "-c", HOLES], capture_output=True, text=True, check=True)
    given, full, kept, after = done.stdout.split()
    assert given == "True"
    assert int(kept) > int(full) - 20  # the fragmentation under test
    assert int(after) < int(full) - 80


class Cycle:
    """An object that refers to itself, as the traceback of a task does."""

    def __init__(self):
        self.me = self


async def test_cycles_are_freed_every_minute():
    thresholds = gc.get_threshold()
    gc.set_threshold(10**9, 10**9, 10**9)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trim_heap_periodically)
            ended = weakref.ref(Cycle())
            await trio.sleep(TRIM_INTERVAL / 2)
            assert ended() is not None
            await trio.sleep(TRIM_INTERVAL)
            assert ended() is None
            nursery.cancel_scope.cancel()
    finally:
        gc.set_threshold(*thresholds)


@pytest.mark.parametrize(("cost", "minutes"), [(0.01, 1), (0.28, 5)])
async def test_old_cycles_are_freed_as_often_as_the_cost_allows(monkeypatch, cost, minutes):
    monkeypatch.setattr(allocator, "thread_time", count(0, cost).__next__)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trim_heap_periodically)
        session = Cycle()
        ended = weakref.ref(session)
        await trio.sleep(1.5 * TRIM_INTERVAL)
        del session
        await trio.sleep((minutes - 1) * TRIM_INTERVAL)
        assert ended() is not None
        await trio.sleep(TRIM_INTERVAL)
        assert ended() is None
        nursery.cancel_scope.cancel()


def test_a_job_that_keeps_running_trims_its_heap(monkeypatch):
    trimmed = trio.Event()

    async def job():
        with trio.fail_after(30):
            await trimmed.wait()

    monkeypatch.setattr(allocator, "TRIM_INTERVAL", 0)
    monkeypatch.setattr(allocator, "trim_heap", trimmed.set)
    monkeypatch.setattr(job_process, "job", job, raising=False)
    job_process._call("dfs.daemon.job_process:job", ())
