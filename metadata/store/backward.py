"""Descending scans, made of short ascending ones.

Each step looks at the last few keys of every source below the position. The greatest of the lowest
among them begins a *window*, which thus has at most one block of each run. `iterate.stretches`
merges the window, and so decides about deletions, expiry and damage as for any other scan.
"""

from bisect import bisect_left
from collections.abc import Sequence

from dfs.errors import Corrupt
from dfs.metadata.store.iterate import Fetch
from dfs.metadata.store.memtable import Memtable
from dfs.metadata.store.tables.sorted_run import SortedRun


def window_start(
    memtables: Sequence[Memtable],
    runs: Sequence[SortedRun],
    start: bytes,
    end: bytes,
    *,
    fetch: Fetch,
    want: int,
) -> bytes:
    """The key in [start, end) from which on no source has more than `want` keys below `end`."""
    found = [start]
    for memtable in memtables:
        keys = memtable.sorted_keys()
        if (at := _count_below(keys, end) - want) >= 0:
            found.append(keys[at])
    found += (_in_run(run, start, end, fetch, want) for run in runs)
    return max(found)


def _count_below(keys: Sequence[bytes], end: bytes) -> int:
    return bisect_left(keys, end) if end else len(keys)


def _in_run(run: SortedRun, start: bytes, end: bytes, fetch: Fetch, want: int) -> bytes:
    """Damage stays inside the window, whose merge then reports it."""
    if not (count := _count_below(run.first_keys, end)):
        return start
    table = run.tables[count - 1]
    if table.meta.last < start:
        return start
    first = max(start, table.meta.first)
    try:
        blocks = table.load().blocks(first, end)
    except Corrupt:
        return first
    for i in reversed(blocks):
        try:
            keys, _ = fetch(table, i)
        except Corrupt:
            continue
        if below := _count_below(keys, end):
            return max(first, keys[max(0, below - want)])
    return first
