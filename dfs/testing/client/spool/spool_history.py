"""Records what programs called and saw in shared directories, and checks it.

    D1  The calls on names are linearizable: a name has one creator, a rename is atomic, and a
        lookup or listing shows every change that had returned before it.
    D2  A read or a stat shows every record that was closed before it, or that a session other than
        the writer's had read. No record appears twice.
    D3  The size and mtime of a directory include every change that had returned before the stat.
    D4  A new file inherits the group that its directory had when the call began, or a later one.

A call is *certain* if a sync followed it, or if its session was never lost. Any other change may
take effect once, at any later time, or never. The checks use nothing that a program cannot see,
apart from the number of its session.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import trio

from dfs.testing.client.linearizability import OK, UNKNOWN, RecordedCall, What, check

TICK = 1e-9  # seconds; it orders the calls that take no virtual time


@dataclass(slots=True)
class SpoolCall:
    """One call of a program."""

    client: str
    session: int
    called: float
    time_ns: int  # the wall clock at its start
    returned: float = math.inf
    synced: bool = False
    result: Any = UNKNOWN


class SpoolRecord(NamedTuple):
    """A line that a program wrote to a file before it closed the file."""

    call: SpoolCall
    line: bytes
    end: int  # the file has at least this size afterwards


@dataclass
class SpoolFile:
    """The writes and reads of one file."""

    records: list[SpoolRecord] = field(default_factory=list)
    reads: list[tuple[SpoolCall, list[bytes]]] = field(default_factory=list)
    sizes: list[tuple[SpoolCall, int]] = field(default_factory=list)


@dataclass
class SpoolDirectory:
    """The changes of one directory, and the attributes that programs saw."""

    changes: list[tuple[SpoolCall, int]] = field(default_factory=list)  # with the entries added
    stats: list[tuple[SpoolCall, int, int]] = field(default_factory=list)  # size, mtime
    groups: list[tuple[SpoolCall, int]] = field(default_factory=list)  # in ascending order
    inherited: list[tuple[SpoolCall, int]] = field(default_factory=list)


class SpoolHistory:
    """The calls of all programs in one run."""

    def __init__(self) -> None:
        self.names: list[tuple[SpoolCall, What]] = []
        self.lookups: list[tuple[SpoolCall, bytes, int | str]] = []  # a token, or "ENOENT"
        self.files: dict[int, SpoolFile] = defaultdict(SpoolFile)  # by token
        self.directories: dict[int, SpoolDirectory] = defaultdict(SpoolDirectory)
        self._last = 0.0
        self._alive: Collection[int] = ()

    def now(self) -> float:
        """The virtual time, which is later at every call."""
        self._last = max(self._last + TICK, trio.current_time())
        return self._last

    def violations(self, alive: Collection[int]) -> Iterator[str]:
        """Check the history. `alive` are the sessions that were never lost."""
        self._alive = alive
        verdict = check(self._calls_on_names())
        yield from (f"D1: {text}" for text in verdict.violations)
        if verdict.undecided:
            yield f"D1: {verdict.undecided} histories are undecided"
        for token, file in self.files.items():
            yield from (f"D2: file {token}: {text}" for text in self._check_file(file))
        for directory in self.directories.values():
            yield from self._check_attributes(directory)
            for call, gid in directory.inherited:
                if any(new > gid and self._precedes(by, call) for by, new in directory.groups):
                    yield f"D4: {_describe(call)} created a file with the old group {gid}"

    def _is_certain(self, call: SpoolCall) -> bool:
        return call.result is not UNKNOWN and (call.synced or call.session in self._alive)

    def _precedes(self, change: SpoolCall, read: SpoolCall) -> bool:
        return change.returned < read.called and change.result == OK and self._is_certain(change)

    def _calls_on_names(self) -> Iterator[RecordedCall]:
        for call, what in self.names:
            if self._is_certain(call):
                yield RecordedCall(call.client, what, call.result, call.called, call.returned)
            elif call.result in (OK, UNKNOWN):
                yield RecordedCall(call.client, what, UNKNOWN, call.called, call.returned)
        for call, name, found in self.lookups:
            if self._is_certain(call):
                yield RecordedCall(call.client, ("lookup", name), found, call.called, call.returned)

    def _check_file(self, file: SpoolFile) -> Iterator[str]:
        for call, lines in file.reads:
            if len({*lines}) < len(lines) or {*lines} - {each.line for each in file.records}:
                yield f"{_describe(call)} read a record twice, or one that no program wrote"
        for write, line, end in file.records:
            seen = [c for c, lines in file.reads if line in lines and c.client != write.client]
            since = min((call.returned for call in seen), default=math.inf)
            lacking = [call for call, lines in file.reads if line not in lines]
            for call in lacking + [call for call, size in file.sizes if size < end]:
                if since < call.called or self._precedes(write, call):
                    yield f"{_describe(call)} missed the record of {_describe(write)}"

    def _check_attributes(self, directory: SpoolDirectory) -> Iterator[str]:
        for stat, size, mtime in directory.stats:
            begun = [each for each in directory.changes if each[0].called < stat.returned]
            if not all(self._is_certain(call) for call, _ in begun):
                continue  # A reintegration may add copies, and changes with their old times.
            begun = [each for each in begun if each[0].result == OK]
            done = [each for each in begun if each[0].returned < stat.called]
            running = [added for call, added in begun if call.returned > stat.called]
            low = sum(added for _, added in done) - running.count(-1)
            if not low <= size <= low + running.count(-1) + running.count(1):
                yield f"D3: {_describe(stat)} saw the size {size}, and expected about {low}"
            # Of changes that overlap, any may be the last to set the time.
            latest = max((call.called for call, _ in done), default=math.inf)
            if mtime < min((c.time_ns for c, _ in begun if c.returned > latest), default=0):
                yield f"D3: {_describe(stat)} saw an mtime from before the change at {latest:.3f}"


def _describe(call: SpoolCall) -> str:
    return f"{call.client} [{call.called:.3f}-{call.returned:.3f}]"
