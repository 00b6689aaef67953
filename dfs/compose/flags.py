"""Flags that containers share through file locks, so that a dead process leaves none raised."""

import fcntl
import os
import struct
from enum import IntEnum
from pathlib import Path

POLL = 0.2  # seconds between two looks at a flag
SETTLE = 2.0  # seconds within which the signals of one command reach all its containers

_F_OFD_GETLK, _F_OFD_SETLK = 36, 37  # <fcntl.h>; portable builds of Python lack the names
_FLOCK = struct.Struct("hhqqi4x")


class StopFlag(IntEnum):
    """The flags, with the offsets of their locks. Containers of two releases can share them."""

    DAEMON_RUNS = 0
    DAEMON_WAITS = 1  # a daemon has been asked to stop
    CLIENT_RUNS = 2
    HOLD_DAEMONS = 3
    END_CLIENTS = 4


class StopFlags:
    """One process's access to the flags. A flag is raised while any process raises it."""

    def __init__(self, directory: Path) -> None:
        """The locks are on the directory itself, so it can be read-only."""
        self._descriptor = os.open(directory, os.O_RDONLY)

    def add(self, flag: StopFlag) -> None:
        """Raise the flag."""
        self._call(_F_OFD_SETLK, fcntl.F_RDLCK, flag)

    def discard(self, flag: StopFlag) -> None:
        """Stop raising the flag."""
        self._call(_F_OFD_SETLK, fcntl.F_UNLCK, flag)

    def __contains__(self, flag: StopFlag) -> bool:
        """Whether another process raises the flag."""
        return self._call(_F_OFD_GETLK, fcntl.F_WRLCK, flag) != fcntl.F_UNLCK

    def close(self) -> None:
        """Stop raising all flags."""
        os.close(self._descriptor)

    def _call(self, command: int, kind: int, flag: StopFlag) -> int:
        reply = fcntl.fcntl(self._descriptor, command, _FLOCK.pack(kind, os.SEEK_SET, flag, 1, 0))
        return int(_FLOCK.unpack(reply)[0])
