"""Decides when a session *rests*: it sends long watches, and refreshes its view on demand."""

from typing import TYPE_CHECKING

from dfs.client.session.state import SessionState

if TYPE_CHECKING:
    from collections.abc import Callable

REST_AFTER = 5.0  # seconds without a change or a refresh


class RestTimer:
    """A resting session notices a failover later, so it must have nothing to lose by that."""

    def __init__(self, state: SessionState) -> None:
        self.has_open_files: Callable[[], bool] | None = None  # Without it, no session rests.
        self._state = state
        self._used_at = state.clock.monotonic()
        self._last_op = 0

    def note_use(self) -> None:
        """Record that an operation needs the leader."""
        self._used_at = self._state.clock.monotonic()

    def is_due(self) -> bool:
        """Whether the next watch may be a long one."""
        last_op = self._state.lease.last_op
        if last_op != self._last_op or self._holds_something():
            self._last_op = last_op
            self.note_use()
        return self._state.clock.monotonic() >= self._used_at + REST_AFTER

    def _holds_something(self) -> bool:
        lease, has_open_files = self._state.lease, self.has_open_files
        return bool(not has_open_files or has_open_files() or lease.batches or lease.holds_locks())
