"""The warnings that explain why a program could not open its database."""

import logging
import os

from dfs.base.clock import Clock

log = logging.getLogger(__name__)

LOG_INTERVAL = 60.0  # seconds between warnings about one file; SQLite tries a hundred times
OPEN_ELSEWHERE = (
    "another mount has this database open. Close it there first; `dfs locks` shows the host"
)
BESIDE_EXCLUSIVE = (
    "an exclusive mount can change this database at any time. Read it there, or in a snapshot"
)


class RefusalLog:
    """Limits the warnings about each file."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._quiet_until: dict[int, float] = {}  # by inode

    def is_due(self, ino: int) -> bool:
        """Whether `warn` would log a refusal of this file."""
        now = self._clock.monotonic()
        self._quiet_until = {each: end for each, end in self._quiet_until.items() if end > now}
        return ino not in self._quiet_until

    def warn(self, ino: int, path: bytes, need: str, cause: str) -> None:
        """Log a refusal, unless the file has had a recent one."""
        if not self.is_due(ino):
            return
        self._quiet_until[ino] = self._clock.monotonic() + LOG_INTERVAL
        log.warning("refused %r: %s, and %s", os.fsdecode(path), need, cause)
