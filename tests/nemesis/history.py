"""The history of a run: what each program called, and what it saw.

Each process appends to a ledger outside dfs, with one line before an operation and one after it.
All machines share the host's monotonic clock.
"""

import contextlib
import itertools
import json
import logging
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum, auto
from math import inf
from pathlib import Path
from typing import NamedTuple

log = logging.getLogger(__name__)

Value = str | int | list[str] | dict[str, int] | None


class Kind(StrEnum):
    WRITE = auto()  # sets a register
    READ = auto()
    ADD = auto()  # adds a unique member to a set, or 1 to a counter
    LIST = auto()
    COUNT = auto()
    WIN = auto()  # claims a value that only one caller may get
    LOSE = auto()  # a claim that was refused, and so had no effect

    # The remaining kinds are observations of the test, and no calls of a program.
    ROUND = auto()  # a program has done each of its steps once more
    EXCLUSIVE = auto()  # a mount asks for its volume
    FENCE = auto()  # a mount was fenced, or has ended by itself
    FAULT = auto()
    CHANGE = auto()  # of the members
    COLLECT = auto()  # garbage collection has deleted `value` bytes of file data
    MEASURE = auto()  # `value` has the growth of a mount's counters during the operation
    STALL = auto()  # the system call in `value` was slow
    VIOLATION = auto()


UPDATES = {Kind.WRITE, Kind.ADD, Kind.WIN}
CALLS = {*UPDATES, Kind.READ, Kind.LIST, Kind.COUNT, Kind.LOSE}


class Period(NamedTuple):
    start: float
    end: float


@dataclass
class Operation:
    """A call or an observation. Without an acknowledgement, it may take effect at any later time."""

    id: str
    machine: str
    workload: str
    kind: Kind
    key: str
    value: Value
    start: float
    end: float = inf  # of the acknowledgement
    failed: float | None = None  # when the call returned `error`
    error: str = ""
    least: str = ""  # A limited listing omits the members below this one.

    @property
    def acknowledged(self) -> bool:
        return self.end < inf


class Ledger:
    """Records the operations of one process. Its threads may share it."""

    def __init__(self, directory: Path, machine: str, as_of: Period | None = None) -> None:
        """Reads of a snapshot pass its creation as `as_of`, and are judged as if they ran then."""
        self.directory = directory
        self.machine = machine
        self._as_of = as_of
        self._prefix = f"{machine}-{os.urandom(4).hex()}"
        self._numbers = itertools.count()

    def new_id(self) -> str:
        return f"{self._prefix}-{next(self._numbers)}"

    @contextlib.contextmanager
    def record(
        self, workload: str, kind: Kind, key: str = "", value: Value = None
    ) -> Iterator[Operation]:
        """Record the block as one operation. A read stores its result in the operation's `value`."""
        start = self._as_of.start if self._as_of else time.monotonic()
        operation = Operation(self.new_id(), self.machine, workload, kind, key, value, start)
        self._append(operation)
        try:
            yield operation
        except Exception as error:
            operation.failed = time.monotonic()
            operation.error = repr(error)[:400]
            raise
        else:
            operation.end = self._as_of.end if self._as_of else time.monotonic()
        finally:
            self._append(operation)

    def note(self, workload: str, kind: Kind, value: Value = None) -> None:
        with self.record(workload, kind, value=value):
            log.info("%s: %s (%s): %s", self.machine, kind, workload, value)

    def require(self, condition: bool, workload: str, violation: str) -> None:
        if not condition:
            self.note(workload, Kind.VIOLATION, violation)

    def _append(self, operation: Operation) -> None:
        with open(self.directory / f"{self._prefix}.ledger", "ab", buffering=0) as file:
            file.write(json.dumps(vars(operation)).encode() + b"\n")


def read_history(directory: Path) -> list[Operation]:
    """Return the operations of all ledgers, in the order in which they started."""
    operations = {}
    for file in directory.glob("*.ledger"):
        *lines, _unfinished = file.read_text().split("\n")
        for fields in map(json.loads, lines):
            operations[fields["id"]] = Operation(**fields | {"kind": Kind(fields["kind"])})
    return sorted(operations.values(), key=lambda operation: operation.start)


def select(history: list[Operation], kind: Kind) -> list[Operation]:
    return [operation for operation in history if operation.kind is kind]


def acknowledged(history: list[Operation], kind: Kind) -> list[Operation]:
    return [operation for operation in select(history, kind) if operation.acknowledged]
