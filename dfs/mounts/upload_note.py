"""How a mount process shows that it is still sending data, to those that wait for its exit.

The process keeps touching a memory file, which others find through /proc. A process that hangs
stops doing so, and those of release 0.5 and older have no such file.
"""

import os
import time
from collections.abc import Iterable

from dfs.mounts.mount_outcome import open_outcomes
from dfs.system import linux

NAME = "dfs-uploading"
RENEW_INTERVAL = 1.0  # seconds
LIFETIME = 3.0  # seconds for which one touch counts


class UploadNote:
    """The memory file of this process."""

    def __init__(self) -> None:
        self._file = linux.memfd_create(NAME)
        os.utime(self._file, (0, 0))

    def renew(self) -> None:
        """State that data is moving now."""
        now = time.monotonic()  # All processes of a machine share this clock.
        os.utime(self._file, (now, now))

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


def is_uploading(pids: Iterable[int]) -> bool:
    """Whether one of these processes has just renewed its note."""
    with open_outcomes(pids, NAME) as notes:
        renewals = [os.fstat(note.fileno()).st_mtime for note in notes]
    return any(abs(time.monotonic() - renewed) < LIFETIME for renewed in renewals)


def is_self_uploading() -> bool:
    """Whether this process has just renewed one of its notes."""
    return is_uploading([os.getpid()])
