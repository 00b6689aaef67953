"""Decides when a session *rests*: it sends long watches, and refreshes its view on demand."""

from typing import TYPE_CHECKING

from dfs.client.session.state import SessionState

if TYPE_CHECKING:
    from collections.abc import Callable

REST_AFTER = 5.0  # seconds without a change or repeated refreshes


class RestTimer:
    """A resting session notices a failover later, so it must have nothing to lose by that."""

    def __init__(self, state: SessionState) -> None:
        self.has_open_files: Callable[[], bool] | None = None  # Without it, no session rests.
        self._state = state
        self._used_at = state.clock.monotonic()
        self._refreshed_at = float("-inf")
        self._last_op = 0

    def note_use(self) -> None:
        """Record a refresh. A single one, such as the scan for orphans, does not end the rest."""
        now = self._state.clock.monotonic()
        if now < self._refreshed_at + REST_AFTER:
            self._used_at = now
        self._refreshed_at = now

    def note_failure(self) -> None:
        """End the rest after a failed watch, so that an outage and its end are noticed soon."""
        self._used_at = self._state.clock.monotonic()

    def is_due(self) -> bool:
        """Whether the next watch may be a long one."""
        last_op = self._state.pending.last_op
        if last_op != self._last_op or self._holds_something():
            self._last_op = last_op
            self._used_at = self._state.clock.monotonic()
        return self._state.clock.monotonic() >= self._used_at + REST_AFTER

    def _holds_something(self) -> bool:
        pending = self._state.pending
        has_open_files = self.has_open_files
        if has_open_files is None or has_open_files():
            return True
        return bool(pending.batches) or self._state.hooks.holds_locks()
