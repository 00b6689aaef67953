"""Handlers share tasks, but never wait for each other."""

import weakref
from functools import partial

import trio
from trio.testing import wait_all_tasks_blocked

from dfs.rpc.handler_tasks import MAX_IDLE, HandlerTasks


async def test_consecutive_jobs_share_a_task_that_keeps_none_of_them():
    ran_in = []

    async def note():
        ran_in.append(trio.lowlevel.current_task())

    async with trio.open_nursery() as nursery:
        tasks = HandlerTasks(nursery)
        for _ in range(3):
            job = partial(note)
            reference = weakref.ref(job)
            tasks.start_soon(job)
            del job
            await wait_all_tasks_blocked()
            assert reference() is None
        nursery.cancel_scope.cancel()
    assert ran_in == [ran_in[0]] * 3


async def test_a_burst_runs_concurrently_and_leaves_few_tasks():
    async with trio.open_nursery() as nursery:
        tasks = HandlerTasks(nursery)
        for _ in range(2):
            done = trio.Event()
            for _ in range(3 * MAX_IDLE):
                tasks.start_soon(done.wait)
            await wait_all_tasks_blocked()
            assert done.statistics().tasks_waiting == 3 * MAX_IDLE
            done.set()
            await wait_all_tasks_blocked()
            assert len(nursery.child_tasks) == MAX_IDLE
        nursery.cancel_scope.cancel()


async def test_jobs_around_a_cancellation_still_start():
    started = []

    async def job():
        started.append(True)

    async with trio.open_nursery() as nursery:
        tasks = HandlerTasks(nursery)
        tasks.start_soon(job)
        tasks.start_soon(job)
        await wait_all_tasks_blocked()
        tasks.start_soon(job)
        nursery.cancel_scope.cancel()
        tasks.start_soon(job)
    assert len(started) == 4
