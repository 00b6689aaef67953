"""The queue of each file, through which its commits, truncations and other changes pass in order.

The file system runs each change in a task of its own, and the caller only waits. A transaction that
was sent to the leader takes effect whether or not its caller is still there. If the caller's task
ran it, a cancellation would leave the buffer, the cached size and the quota without the update that
belongs to that result. Here, every change that has started also ends.

A cancellation removes a change that has not started. A change that has started, and that only its
caller wants, calls `WaitingCaller.require_waiting` before each attempt. The change of a killed
program thus cannot wait out an outage and then undo the newer work of another client.
"""

from functools import partial

import trio

from dfs.client.data.file_table import FileTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.tasks import BackgroundTasks, Work
from dfs.client.scheduler.demand import as_one_call


async def wait_for_changes(file: OpenFile) -> None:
    """Wait until the changes that are queued now have ended."""
    async with file.turn:
        pass


class ChangeQueues:
    """Runs the changes of each file one at a time, in the order of their arrival."""

    def __init__(self, table: FileTable, tasks: BackgroundTasks) -> None:
        self._table = table
        self._tasks = tasks

    async def run[T](self, file: OpenFile, change: Work[T]) -> T:
        """Queue a change, and return its result or raise its error."""
        file.queued += 1
        with as_one_call():  # The changes ahead of this one may wait for the same outage.
            try:
                if file.turn.value:
                    file.turn.acquire_nowait()
                else:
                    await file.turn.acquire()
            except trio.Cancelled:
                self._leave(file)
                raise
            return await self._tasks.run_for_caller(change, partial(self._end_turn, file))

    def _end_turn(self, file: OpenFile) -> None:
        file.turn.release()
        self._leave(file)

    def _leave(self, file: OpenFile) -> None:
        file.queued -= 1
        self._table.remove_if_unused(file)
