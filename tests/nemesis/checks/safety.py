"""No acknowledged update is lost, and no read is stale or invented.

Each key of a workload is a register, a set or a counter, according to the kinds of its operations.
"""

import itertools
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import replace
from math import inf

from tests.nemesis.history import Kind, Operation, acknowledged, select

ABSENT = Operation("initial", "", "", Kind.WRITE, "", value=None, start=-inf, end=-inf)


def violations(history: list[Operation]) -> Iterator[str]:
    by_key = defaultdict(list)
    for operation in history:
        by_key[operation.workload, operation.key].append(operation)
    for (workload, key), operations in by_key.items():
        for check in (_check_register, _check_set, _check_counter, _check_winners):
            for problem in check(operations):
                yield f"{workload} {key}: {problem}"
    for reported in select(history, Kind.VIOLATION):
        yield f"{reported.workload}: {reported.value}"


def _check_register(history: list[Operation]) -> Iterator[str]:
    writes = [replace(write) for write in (ABSENT, *select(history, Kind.WRITE))]
    for read in acknowledged(history, Kind.READ):
        newest = max(write.start for write in writes if write.end < read.start)
        sources = [
            write
            for write in writes
            if write.value == read.value and write.start < read.end and write.end >= newest
        ]
        match sources:
            case []:
                yield f"{read.id} read the stale or unwritten value {read.value}"
            case [source]:  # This write has taken effect by now, even if its caller never knew.
                source.end = min(source.end, read.end)


def _check_set(history: list[Operation]) -> Iterator[str]:
    adds = select(history, Kind.ADD)
    for read in acknowledged(history, Kind.LIST):
        found = Counter(read.value)
        due = {add.value for add in adds if add.end < read.start and add.value >= read.least}
        possible = {add.value for add in adds if add.start < read.end}
        problems = {
            "misses": due - found.keys(),
            "invents": found.keys() - possible,
            "repeats": {member for member, times in found.items() if times > 1},
        }
        for verb, members in problems.items():
            if members:
                yield f"{read.id} {verb} {len(members)}, such as {sorted(members)[:3]}"


def _check_counter(history: list[Operation]) -> Iterator[str]:
    steps = select(history, Kind.ADD) or select(history, Kind.WIN)
    starts = sorted(step.start for step in steps)
    ends = sorted(step.end for step in steps)
    reads = sorted(acknowledged(history, Kind.COUNT), key=lambda read: read.end)
    highest = list(itertools.accumulate((read.value for read in reads), max, initial=0))
    for read in reads:
        earlier_reads = bisect_left(reads, read.start, key=lambda other: other.end)
        least = max(bisect_left(ends, read.start), highest[earlier_reads])
        most = bisect_left(starts, read.end)
        if not least <= read.value <= most:
            yield f"{read.id} counted {read.value}, not {least} to {most}"


def _check_winners(history: list[Operation]) -> Iterator[str]:
    for value, times in Counter(win.value for win in acknowledged(history, Kind.WIN)).items():
        if times > 1:
            yield f"{value} was won {times} times"
