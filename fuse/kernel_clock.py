"""The clock with which the kernel dates the writes into its writeback cache.

It lags behind the system's clock by up to a tick. A file that the mount has dated exactly would
therefore look newer than one that is written afterwards. From Linux 6.13 on, no `clock_gettime`
returns this time, but the kernel uses it for a pipe too.
"""

import os


class KernelClock:
    """Reads that clock. It keeps one descriptor for the life of the process."""

    def __init__(self) -> None:
        self._pipe, unused = os.pipe()
        os.close(unused)

    def time_ns(self) -> int:
        """Return the time that the kernel would give a file now."""
        os.utime(self._pipe)
        return os.fstat(self._pipe).st_mtime_ns
