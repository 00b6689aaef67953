"""Opens by callers that the mount cannot tell apart, because they all have the process ID 0.

That is every caller outside the mount's PID namespace. An `open` that finds the kernel's name or
size outdated answers ESTALE, and the kernel then looks the path up again and retries, once
(`dfs.fuse.cache.stale_sizes`). Without thread IDs a retry looks like another program's first attempt: a second
ESTALE would reach the program, and letting the caller in could show it an old file.

So for some seconds after such an ESTALE the mount does without it. The kernel may not cache names
of files then, each lookup of a file brings the view up to date, and the file is held for its open.
An open of a file that was looked up in this way is let in, since its own lookup has come just
before it. Any other open cannot be a retry, and may be sent back.
"""

from math import inf

import trio

CAREFUL = 10.0  # seconds after an ESTALE in which its retry is expected
TRUSTED = 2.0  # seconds in which a retry is expected whose lookup another process has answered


class PidlessCallers:
    """The files that such callers may open without being sent back; call from the loop."""

    __slots__ = ("_admitted", "_trusted_until", "_until")

    def __init__(self) -> None:
        """No caller has been sent back."""
        self._until = self._trusted_until = -inf
        self._admitted: dict[int, int] = {}  # inode -> the last change that its lookup knew of

    def __bool__(self) -> bool:
        """Whether a retry may come, as of the last `expire`."""
        return self._until > -inf

    def expire(self) -> bool:
        """Stop expecting retries if their time is over; returns whether it ended just now."""
        if not self or trio.current_time() < self._until:
            return False
        self._until = -inf
        self._admitted.clear()
        return True

    def expect_retry(self) -> None:
        """A caller gets ESTALE."""
        self._until = trio.current_time() + CAREFUL

    def trust(self) -> None:
        """Let every open in for a moment: the lookups before them are not known here."""
        self._trusted_until = trio.current_time() + TRUSTED

    def admit(self, ino: int, change: int = 0) -> None:
        """Let opens of a file in; the kernel gets its size as of the change with that number."""
        self._admitted[ino] = change

    def admitted(self, ino: int) -> int | None:
        """The number that a file was admitted with; None if its open may be sent back."""
        return self._admitted.get(ino, 0 if trio.current_time() < self._trusted_until else None)

    def forget(self, ino: int) -> None:
        """The kernel no longer holds the inode."""
        self._admitted.pop(ino, None)
