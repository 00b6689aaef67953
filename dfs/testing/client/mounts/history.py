"""The calls that programs have made, and their results. The oracle gets nothing else.

A volume is a set of *places* that each hold one value: the names in a directory, the cells of a
file, and the records of a log. Every write stores a token that no other write has.
"""

from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from typing import NamedTuple

import trio

TICK = 1e-8  # seconds between two events at the same virtual time


class Place(NamedTuple):
    """A name in a directory, the number of a cell in a file, or the token of a record in a log."""

    ino: int
    key: bytes | int

    def __str__(self) -> str:
        return f"{self.key!r} of inode {self.ino:x}"


class Vague(Enum):
    """An inode whose number the call has not returned."""

    SOME_INODE = auto()  # A call has failed with EEXIST.
    NEW_INODE = auto()  # A failed call may have created it.


Value = int | bytes | Vague | None  # an inode, a token, or nothing


class CallKind(Enum):
    """The calls that programs make."""

    LOOKUP = auto()
    LIST = auto()
    CREATE = auto()
    MKDIR = auto()
    LINK = auto()
    RENAME = auto()
    UNLINK = auto()
    OPEN = auto()
    READ = auto()
    WRITE = auto()
    APPEND = auto()
    TRUNCATE = auto()
    FSYNC = auto()
    FSYNCDIR = auto()
    SYNCFS = auto()
    CLOSE = auto()
    RELEASE = auto()  # The last descriptor is gone, which ends its `flock`. It returns no error.
    LOCK = auto()
    UNLOCK = auto()


class CallResult(Enum):
    """How a call has ended."""

    DONE = auto()
    REFUSED = auto()  # It has returned an answer such as ENOENT, and has had no effect.
    FAILED = auto()
    INTERRUPTED = auto()  # Its caller was cancelled, or its mount process was killed.


@dataclass(eq=False, slots=True)
class LockHold:
    """The time for which a program has had an exclusive lock."""

    lock: Place
    mount: str
    granted: float
    released: float = inf  # when the first call began that ends the lock
    unlock_failed: bool = False


@dataclass(eq=False, slots=True)
class MountCall:
    """One call. Times are unique, so they also order the calls of one instant."""

    kind: CallKind
    mount: str  # A machine that mounts again gets a new name. A successor process does not.
    start: float
    end: float = inf
    result: CallResult = CallResult.INTERRUPTED
    error: str = ""
    ino: int = 0
    descriptor: int = 0  # unique in a run
    hold: LockHold | None = None  # the lock that the program had
    current_at: float = 0.0  # The call must see what other mounts had published by then.
    changes: dict[Place, Value] = field(default_factory=dict)
    saw: dict[Place, Value] = field(default_factory=dict)
    listed: bool = False  # The other names or records of `ino` did not exist.
    records: dict[int, bytes] = field(default_factory=dict)  # what it read of a log, by position
    in_snapshot: bool = False  # Its times are those of the call that made the snapshot.

    def __str__(self) -> str:
        span = f"{self.start:.4f}..{self.end:.4f}"
        return f"{self.kind.name.lower()} of {self.mount} ({span}, {self.result.name.lower()})"


class MountHistory:
    """All calls of one run, in the order in which they began."""

    def __init__(self, cell_size: int) -> None:
        self.cell_size = cell_size  # bytes of a cell or record; a multiple of a token's length
        self.calls: list[MountCall] = []
        self.holds: list[LockHold] = []
        self._last_time = 0.0
        self._last_number = 0

    def now(self) -> float:
        self._last_time = max(trio.current_time(), self._last_time + TICK)
        return self._last_time

    def new_number(self) -> int:
        self._last_number += 1
        return self._last_number

    def new_token(self) -> bytes:
        return b"<%06d>" % self.new_number()

    def encode(self, token: bytes) -> bytes:
        return token * (self.cell_size // len(token))

    def decode(self, data: bytes) -> list[bytes | None]:
        """The token in each cell. A hole has none, and damaged data has one that no write has."""
        found: list[bytes | None] = []
        for at in range(0, len(data), self.cell_size):
            cell = data[at : at + self.cell_size]
            token = cell[:8]
            if cell != self.encode(token):
                found.append(b"torn " + token)
            else:
                found.append(token if any(token) else None)
        return found
