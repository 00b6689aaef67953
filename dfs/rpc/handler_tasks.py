"""The tasks that run a server's coroutine handlers.

Starting and ending a trio task takes about three times as many calls as waking one. A few tasks
therefore stay after their request, and wait for the next.
"""

from collections.abc import Awaitable, Callable

import trio
from trio.lowlevel import Abort, Task, current_task, reschedule, wait_task_rescheduled

MAX_IDLE = 16

_Job = Callable[[], Awaitable[None]]


class HandlerTasks:
    """Runs jobs concurrently in a nursery that ends only by cancellation.

    Consecutive jobs may share a task, so a job must reset any context variable that it sets.
    """

    __slots__ = ("_idle", "_nursery")

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._idle: dict[Task, list[_Job]] = {}  # each with the empty inbox for its next job

    def start_soon(self, job: _Job) -> None:
        """Start a job on the next scheduler pass."""
        if self._idle:
            task, inbox = self._idle.popitem()
            inbox.append(job)
            reschedule(task)
        else:
            self._nursery.start_soon(self._work, [job])

    async def _work(self, inbox: list[_Job]) -> None:
        """Take each job out of `inbox`, so that an idle task keeps no request in memory."""
        task = current_task()

        def leave(_raise_cancel: object) -> Abort:
            del self._idle[task]
            return Abort.SUCCEEDED

        while True:
            await inbox.pop()()
            if len(self._idle) >= MAX_IDLE:
                return
            self._idle[task] = inbox
            await wait_task_rescheduled(leave)
