"""Callbacks that run once after a batch of messages that arrived together.

Such a callback runs after the batch's replies are sent, but without the scheduler pass of a task.
"""

from collections.abc import Callable


class MessageBatch:
    """Collects callbacks while a batch is handled, and calls them at its end."""

    __slots__ = ("_fns", "_open")

    def __init__(self) -> None:
        self._open = False
        self._fns: list[Callable[[], None]] = []

    def begin(self) -> None:
        """Start a batch; the caller must not await before `end`."""
        self._open = True

    def later(self, fn: Callable[[], None]) -> bool:
        """Call `fn`, which must not raise, once at the end; return False outside a batch."""
        if self._open and fn not in self._fns:
            self._fns.append(fn)
        return self._open

    def end(self) -> None:
        """End the batch after its replies are sent, and run the callbacks."""
        self._open = False
        while self._fns:
            self._fns.pop(0)()
