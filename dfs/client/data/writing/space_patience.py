"""Ends the attempts of a commit whose chunks never fit into the cluster at the same time.

The garbage collector deletes chunks that no commit references yet. If a commit's chunks exceed the
free space, the later ones therefore get the room of the earlier ones, and the commit must store
those again. Each single wait for space ends soon and each GC cycle frees something, so no other
limit would end this.
"""

import errno
from math import inf

import trio

from dfs.client.capacity import PATIENT_CYCLES
from dfs.client.data.quotas.quota import SPACE_TIMEOUT
from dfs.client.posix.attributes import fs_error


class SpacePatience:
    """Counts a client's attempts that have met full disks and then lost their chunks.

    The commits of a `write`, its `close` and the background share one count. Otherwise a program
    would wait for each of them in turn.
    """

    def __init__(self, *, hard: bool) -> None:
        """A `hard` client also waits for the GC cycles that real garbage can need."""
        self._least_attempts = PATIENT_CYCLES if hard else 2
        self._attempts = 0
        self._first = self._latest = -inf

    def note_failure(self) -> None:
        """Record such an attempt. Raises `FsError` ENOSPC if no further one is due."""
        now = trio.current_time()
        if now > self._latest + 2 * SPACE_TIMEOUT:  # The earlier shortage has ended.
            self._first = now
            self._attempts = 0
        self._latest = now
        self._attempts += 1
        if self._attempts >= self._least_attempts and now >= self._first + SPACE_TIMEOUT:
            raise fs_error(
                errno.ENOSPC,
                "the chunkservers have less free space than the unsynced writes of this file need:"
                " delete data or add capacity (`dfs cluster status`)",
            )
