"""The two receivers of a request's answer: a waiting task and a callback."""

from collections.abc import Callable
from typing import Any

import trio

from dfs.errors import DfsError


class AnswerWaiter:
    """Delivers an answer to a task. It is cheaper than a `trio.Event`, and safe to cancel."""

    __slots__ = ("_task", "outcome")

    def __init__(self) -> None:
        self._task: trio.lowlevel.Task | None = None
        self.outcome: Any = None

    def set(self, outcome: Any) -> None:
        """Deliver the outcome. Only the first call counts."""
        if self.outcome is None:
            self.outcome = outcome
            if self._task is not None:
                trio.lowlevel.reschedule(self._task)
                self._task = None

    async def wait(self) -> Any:
        """Return the outcome, or raise it if it is an error."""
        if self.outcome is None:
            self._task = trio.lowlevel.current_task()

            def abort(_: Any) -> trio.lowlevel.Abort:
                self._task = None
                return trio.lowlevel.Abort.SUCCEEDED

            await trio.lowlevel.wait_task_rescheduled(abort)
        if isinstance(self.outcome, DfsError):
            raise self.outcome
        return self.outcome


class AnswerCallback:
    """Delivers an answer to a function, synchronously and without a task."""

    __slots__ = ("_fn",)

    def __init__(self, fn: Callable[[Any], None]) -> None:
        """`fn` must not raise."""
        self._fn: Callable[[Any], None] | None = fn

    def set(self, outcome: Any) -> None:
        """Deliver the outcome. Only the first call counts."""
        fn, self._fn = self._fn, None
        if fn is not None:
            fn(outcome)
