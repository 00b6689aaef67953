"""The rules for access times, and the tests for changes that consist of nothing else.

An access time is the only attribute that a reader changes. No guarantee depends on it, so such a
change ends no read lease, outdates no cached data, and does not count as a change of the file.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.effects import OP

DAY = 24 * 3600 * 10**9  # nanoseconds


def is_due(atime: int, changed_at: int, now: int) -> bool:
    """The rule of `relatime`. `changed_at` is the later one of mtime and ctime."""
    return atime <= changed_at or now - atime >= DAY


class InodeAccess(NamedTuple):
    """A read that has moved an access time, and that the volume may still lack."""

    time: int
    replaced: int  # the access time that the reader saw

    def supersedes(self, atime: int, ctime: int) -> bool:
        """Whether an inode with these times has neither a later read nor a later `utimes`."""
        return atime == self.replaced or (atime < self.time and ctime < self.time)


def only_sets_access_times(effects: Sequence[fx.Effect]) -> bool:
    """Whether these are the effects of a reader. `utimes` also sets the ctime."""
    for effect in effects:
        if effect[OP] != fx.PATCH or effect[fx.KEY][fx.TYPE_BYTE] != items.INODE:
            return False
        changes = effect[fx.CHANGES]
        if len(changes) != 1 or changes[0][0] != items.F_ATIME:
            return False
    return bool(effects)


def was_only_read(key: bytes, old: bytes | None, new: bytes | None) -> bool:
    """Whether two values of an item differ in nothing but an access time."""
    if key[fx.TYPE_BYTE] != items.INODE or old is None or new is None:
        return False
    before, after = items.Inode.decode(old), items.Inode.decode(new)
    before.atime = after.atime
    return before.fields() == after.fields()
