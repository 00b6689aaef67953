"""Two ways to receive a single result: in a waiting task, or through a callback."""

from collections.abc import Callable
from typing import Any

import trio

from dfs.errors import DfsError

SyncCallback = Callable[[bool | DfsError], None]  # see `Committer.sync_with_callback`


class ResultWaiter[T]:
    """A future for exactly one waiting task; cheaper than a `trio.Event`."""

    __slots__ = ("_done", "_task", "_value")

    def __init__(self) -> None:
        self._task: trio.lowlevel.Task | None = None
        self._done = False
        self._value: Any = False

    def resolve(self, value: T | DfsError) -> None:
        """Set the result or the error, and wake the task, which sees the latest value."""
        self._value = value
        self._done = True
        task = self._task
        self._task = None
        if task is not None:
            trio.lowlevel.reschedule(task)

    def set(self, value: T | DfsError) -> None:
        """Like `resolve`, but only the first value counts."""
        if not self._done:
            self.resolve(value)

    async def wait(self) -> T:
        """Return the result, or raise the error."""
        if not self._done:
            self._task = trio.lowlevel.current_task()

            def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
                self._task = None
                return trio.lowlevel.Abort.SUCCEEDED

            await trio.lowlevel.wait_task_rescheduled(abort)
        value: T | DfsError = self._value
        if isinstance(value, DfsError):
            raise value
        return value

    @property
    def abandoned(self) -> bool:
        """Whether no task is waiting, as after a cancellation."""
        return self._task is None


class ResultCallback[T]:
    """Takes the place of a `ResultWaiter`, and calls a function directly with the result."""

    __slots__ = ("_done", "resolve")

    def __init__(self, then: Callable[[T | DfsError], None]) -> None:
        """`then` must not raise."""
        self.resolve = then
        self._done = False

    def set(self, value: T | DfsError) -> None:
        """Like `resolve`, but only the first value counts."""
        if not self._done:
            self._done, then = True, self.resolve
            del self.resolve  # it refers to the request, and that cycle would keep both in memory
            then(value)
