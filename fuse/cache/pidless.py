"""The retry rules for callers outside the mount's PID namespace, which all have process ID 0.

An OPEN that finds a stale name or size gets ESTALE, and the kernel retries once (see
`dfs.fuse.cache.pages.stale_sizes`). Without thread IDs, a retry looks like another program's first
attempt. A second ESTALE would reach the program, and accepting the open could show it an old file.

For some seconds after such an ESTALE, the mount therefore avoids the need for retries. The kernel
may not cache file names, and each lookup of a file refreshes the view and pins the file. An OPEN of
a file that was looked up in this way is accepted, because its lookup has just happened. Any other
OPEN cannot be a retry, and may get ESTALE.
"""

from math import inf

from dfs.fuse.cache.retry_clock import RetryClock

CAREFUL = 10.0  # seconds after an ESTALE in which its retry is expected
TRUSTED = 2.0  # seconds in which a retry is expected whose lookup another process has answered


class PidlessCallers:
    """The files that such callers may open without ESTALE; use it only from the event loop."""

    __slots__ = ("_admitted", "_clock", "_trusted_until", "_until", "expected")

    def __init__(self, clock: RetryClock | None = None) -> None:
        self._clock = clock or RetryClock()
        self.expected = False  # whether a retry may come, as of the last `expire`
        self._until = self._trusted_until = -inf
        self._admitted: dict[int, int] = {}  # inode -> the last change that its lookup knew of

    def __bool__(self) -> bool:
        return self.expected

    def expire(self) -> bool:
        """Stop expecting retries if their time is over; returns whether it ended just now."""
        if not self.expected or self._clock.now() < self._until:
            return False
        self.expected = False
        self._admitted.clear()
        return True

    def expect_retry(self) -> None:
        """Note that a caller gets ESTALE."""
        self.expected = True
        self._until = self._clock.deadline(CAREFUL)

    def trust(self) -> None:
        """Accept all opens for a moment, because a previous process answered their lookups."""
        self._trusted_until = self._clock.deadline(TRUSTED)

    def admit(self, ino: int, change: int = 0) -> None:
        """Accept opens of a file whose size the kernel gets as of the change numbered `change`."""
        self._admitted[ino] = change

    def admitted(self, ino: int) -> int | None:
        """Return the `change` that a file was admitted with, or None if it may get ESTALE."""
        return self._admitted.get(ino, 0 if self._clock.now() < self._trusted_until else None)

    def forget(self, ino: int) -> None:
        """The kernel no longer holds the inode."""
        self._admitted.pop(ino, None)
