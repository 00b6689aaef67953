"""Measures how long a thread has waited for a CPU, which tells a busy machine from a slow disk."""

import logging
import os
import threading

log = logging.getLogger(__name__)

SCHEDSTAT = "/proc/thread-self/schedstat"  # "ns on a CPU, ns in the run queue, time slices"


class _Schedstat:
    """The open statistics file of the thread that creates this object."""

    def __init__(self) -> None:
        self.fd = -1
        try:
            self.fd = os.open(SCHEDSTAT, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as e:
            log.debug("waits for a CPU will count as disk time: %s", e)

    def __del__(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)


class RunDelay(threading.local):
    """A clock that advances while the calling thread is runnable but has no CPU."""

    _file: _Schedstat | None = None

    def seconds(self) -> float:
        """Read the clock. It stays at 0 if the kernel keeps no such statistics."""
        if (file := self._file) is None:
            file = self._file = _Schedstat()
        return int(os.pread(file.fd, 64, 0).split()[1]) / 1e9 if file.fd >= 0 else 0.0
