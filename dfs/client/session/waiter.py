"""How one answer that other code will give is waited for: by a task, or by a function."""

from collections.abc import Callable
from typing import Any

import trio

from dfs.errors import DfsError


class ResultWaiter:
    """Somebody who waits for one answer; cheaper than an event, for exactly one task."""

    __slots__ = ("_done", "_task", "_value")

    def __init__(self) -> None:
        """Nobody waits yet."""
        self._task: trio.lowlevel.Task | None = None
        self._done = False
        self._value: bool | DfsError = False

    def resolve(self, value: bool | DfsError) -> None:
        """Wake who waits with a value, or an error to raise."""
        self._value = value
        self._done = True
        task, self._task = self._task, None
        if task is not None:
            trio.lowlevel.reschedule(task)

    async def wait(self) -> bool:
        """The value; raises the error."""
        if not self._done:
            self._task = trio.lowlevel.current_task()

            def abort(_raise_cancel: Any) -> trio.lowlevel.Abort:
                self._task = None
                return trio.lowlevel.Abort.SUCCEEDED

            await trio.lowlevel.wait_task_rescheduled(abort)
        if isinstance(self._value, DfsError):
            raise self._value
        return self._value

    @property
    def abandoned(self) -> bool:
        """Whether nobody waits any more: the operation was cancelled."""
        return self._task is None


class ResultCallback:
    """A function that is called with the answer, in the very step in which it is given."""

    __slots__ = ("resolve",)

    def __init__(self, then: Callable[[bool | DfsError], None]) -> None:
        """`then`: called once; it must not raise."""
        self.resolve = then
