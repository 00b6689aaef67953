"""The tiered compaction policy, as a pure function that selects the next runs to merge.

Runs are ordered newest first, and their levels normally rise in that order. The `fanout` runs of a
level become one run of the next, so a byte is rewritten about log_fanout(size / memtable) times.
Deleted data disappears only in a merge that includes the oldest run. All runs are therefore merged
when a quarter of the bytes are dead, which writes three bytes per freed byte. On a disk that has
passed its first fill level, the threshold is a tenth.

The size of a deleted value is unknown before the merge. Keys with the same first byte have similar
values, so the policy assumes that a deletion frees the average size of its kind.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

DEAD = 0.25  # of all bytes
DEAD_IN_NEED = 0.1  # the same when the disk is filling up
DEAD_WHEN_FULL = 0.01  # the same on a full disk, for dead bytes that are known exactly
DELETIONS = 0.5  # of all entries: reads of ranges have to pass them
MIN_DELETIONS = 1000  # deletions that are not worth a merge
MUCH = 16 << 20  # dead bytes that are worth one, however few the deletions are


class KeyShare(NamedTuple):
    """The entries of one kind: those whose keys begin with the same byte."""

    kind: int  # that byte; -1: of all kinds, where no more is known
    values: int
    bytes: int  # of these and their keys
    deletions: int


class Sized(Protocol):
    """The properties of a run that the policy uses."""

    level: int

    @property
    def shares(self) -> Sequence[KeyShare]:
        """The entries; what has expired counts as deletions."""


class MergePlan(NamedTuple):
    """Merge runs [start, end) of the list into one of `level`."""

    start: int
    end: int
    level: int


def everything(runs: Sequence[Sized]) -> MergePlan:
    """Merge all runs into one."""
    return MergePlan(0, len(runs), max(r.level for r in runs))


def add_up(shares: Iterable[KeyShare]) -> list[KeyShare]:
    """Sum the shares by kind."""
    sums: dict[int, KeyShare] = {}
    for kind, *numbers in shares:
        _, values, size, deletions = sums.get(kind, (kind, 0, 0, 0))
        sums[kind] = KeyShare(kind, values + numbers[0], size + numbers[1], deletions + numbers[2])
    return list(sums.values())


def dead_bytes(shares: Iterable[KeyShare]) -> int:
    """Estimate the bytes of the entries that deletions hide."""
    return sum(s.bytes * min(s.deletions, s.values) // max(1, s.values) for s in add_up(shares))


def is_wasteful(dead: int, held: int, *, need: bool) -> bool:
    """Whether `dead` of `held` bytes justify a merge of all runs."""
    return dead > (DEAD_IN_NEED if need else DEAD) * held


def pick(runs: Sequence[Sized], fanout: int, *, need: bool = False) -> MergePlan | None:
    """Return the next merge, or None. `need` means that the disk is filling up."""
    shares = add_up(s for r in runs for s in r.shares)
    deletions = sum(s.deletions for s in shares)
    dead = dead_bytes(shares)
    if (deletions > MIN_DELETIONS or dead > MUCH) and (
        is_wasteful(dead, sum(s.bytes for s in shares), need=need)
        or deletions > DELETIONS * (deletions + sum(s.values for s in shares))
    ):
        return everything(runs)
    return full_level([run.level for run in runs], fanout)


def full_level(levels: Sequence[int], fanout: int) -> MergePlan | None:
    """Return the merge of the newest level that has `fanout` runs, given each run's level.

    Runs that arrive during a long merge may outgrow older ones, which then count as of their level.
    """
    start = 0
    while start < len(levels):
        end = start
        while end < len(levels) and levels[end] <= levels[start]:
            end += 1
        if end - start >= fanout:
            return MergePlan(start, end, levels[start] + 1)
        start = end
    return None
