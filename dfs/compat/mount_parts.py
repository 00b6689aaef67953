"""COMPAT(0.1), COMPAT(0.2), COMPAT(0.3): released parts of the mount that it no longer uses."""

import signal
from pathlib import Path
from types import FrameType
from typing import Protocol, Self

_ALARM_PERIOD = 0.02  # seconds
_FIRST_PID_NAMESPACE = 0xEFFFFFFC  # its inode number, PROC_PID_INIT_INO


def sees_every_process() -> bool:
    """Whether this process is in the machine's first PID namespace, and has a /proc."""
    try:
        return Path("/proc/self/ns/pid").stat().st_ino == _FIRST_PID_NAMESPACE
    except OSError:
        return False


class BareEntryForm(Protocol):
    """A reusable directory entry without attributes."""

    def fill(self, ino: int, kind: int) -> object:
        """Return the entry for an inode; `kind` is its `S_IFMT >> 12`."""


class KernelBareEntry:
    """The `BareEntryForm` of the kernel transport."""

    __slots__ = ("ino", "kind")

    def __init__(self) -> None:
        self.ino = 0
        self.kind = 0

    def fill(self, ino: int, kind: int) -> Self:
        """See `BareEntryForm.fill`."""
        self.ino = ino
        self.kind = kind
        return self


class ReadAlarm:
    """Like `dfs.fuse.pyfuse.alarm.read_alarm`, but the timer stops while the reader is `asleep`."""

    def __init__(self) -> None:
        self.asleep = True
        self._is_on = False

    def __enter__(self) -> Self:
        self._previous = signal.signal(signal.SIGALRM, self._on_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGALRM})  # A blocked mask is inherited.
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()
        signal.signal(signal.SIGALRM, self._previous)

    def before_read(self) -> None:
        """Make sure that a signal interrupts the next read if it blocks."""
        self.asleep = False
        if not self._is_on:
            self._is_on = True
            signal.setitimer(signal.ITIMER_REAL, _ALARM_PERIOD, _ALARM_PERIOD)

    def _on_signal(self, _number: int, _frame: FrameType | None) -> None:
        if self.asleep:
            self._stop()

    def _stop(self) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)
        self._is_on = False
