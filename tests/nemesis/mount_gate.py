"""Lets the programs that outlive a mount leave it before it is replaced.

The operator and the programs are separate processes. They share a file in the client's home, which
holds the state. A program has a shared lock on that file while it uses the mount.
"""

import contextlib
import fcntl
import time
from collections.abc import Iterator
from enum import Enum
from pathlib import Path

from tests.support.waiting import wait_until

LEAVING_TIMEOUT = 60  # seconds


class MountState(Enum):
    UP = b"u"
    POWERED_OFF = b"k"  # or about to be
    UNMOUNTING = b"m"
    ENDING = b"e"  # for the last time


class MountGate:
    def __init__(self, home: Path) -> None:
        self._file = home / "gate"

    def create(self) -> None:
        self._file.write_bytes(MountState.UNMOUNTING.value)

    def state(self) -> MountState:
        return MountState(self._file.read_bytes())

    def announce(self, state: MountState) -> None:
        with open(self._file, "r+b") as file:
            file.write(state.value)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Wait until the mount is up. No other mount replaces it during the block."""
        while True:
            with open(self._file) as file:
                fcntl.flock(file, fcntl.LOCK_SH)
                if self.state() is MountState.UP:
                    yield
                    return
            time.sleep(0.05)

    def wait_until_left(self) -> None:
        """Raise `AssertionError` if a program stays, although the state is no longer `UP`."""
        wait_until(self._is_empty, LEAVING_TIMEOUT, "the programs leave the mount")

    def _is_empty(self) -> bool:
        with open(self._file) as file, contextlib.suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        return False
