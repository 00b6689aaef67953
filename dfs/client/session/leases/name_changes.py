"""Counts who has recently changed names in each directory, which decides about shared leases.

All sessions count the same journal. One that joins others therefore needs no history of its own.
This module does no I/O and reads no clock.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from dfs.base.ids import Ino, SessionId
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.effects import OP
from dfs.volume.grants.coverage import inodes_in

SHARE_AFTER = 4  # commits that change names in a directory, until a shared lease pays
SHARE_GAP = 3.0  # seconds for which such a commit counts
CONCURRENT = 1.0  # seconds for which it shows that its session is still at work
MAX_DIRECTORIES = 256  # that are remembered
MAX_CHANGES = 64  # that are remembered for each of them
SCANNED = 32  # effects of a commit in which the names are sought


class _NameChange(NamedTuple):
    at: float
    sid: SessionId


class NameChanges:
    """The latest commits that have changed names, by directory."""

    def __init__(self) -> None:
        self._changes: dict[Ino, deque[_NameChange]] = {}  # the least recently changed first

    def note_commit(self, sid: SessionId, effects: Sequence[fx.Effect], now: float) -> None:
        """Record a commit of any session, except a `mkdir`, which no shared lease makes local."""
        scanned = effects[:SCANNED]
        directories = with_changed_names(scanned)
        if not directories or _is_mkdir(scanned, directories):
            return
        for directory in directories:
            changes = self._changes.pop(directory, None) or deque(maxlen=MAX_CHANGES)
            while changes and _has_expired(changes[0], now):
                changes.popleft()
            changes.append(_NameChange(now, sid))
            self._changes[directory] = changes
        self._forget_directories(now)

    def _forget_directories(self, now: float) -> None:
        """Drop the directories without a recent change, and the oldest of too many."""
        while True:
            directory, changes = next(iter(self._changes.items()))
            if len(self._changes) <= MAX_DIRECTORIES and not _has_expired(changes[-1], now):
                return
            del self._changes[directory]

    def clear(self) -> None:
        """Forget all commits."""
        self._changes.clear()

    def is_changing(self, directory: Ino, now: float) -> bool:
        """Whether any session has recently changed a name there."""
        return bool(self._recent(directory, now))

    def has_rival(self, directory: Ino, sid: SessionId, now: float) -> bool:
        """Whether another session has just changed a name there."""
        changes = reversed(self._changes.get(directory, ()))
        return any(each.sid != sid and each.at >= now - CONCURRENT for each in changes)

    def is_contested(self, directory: Ino, sid: SessionId, now: float) -> bool:
        """Whether a session that is about to change a name there should share the directory.

        Some session must have come back. If each creates just one file, nobody needs a lease.
        """
        changes = [*self._recent(directory, now), _NameChange(now, sid)]
        has_repetition = len({each.sid for each in changes}) < len(changes)
        return (
            has_repetition and len(changes) >= SHARE_AFTER and self.has_rival(directory, sid, now)
        )

    def _recent(self, directory: Ino, now: float) -> list[_NameChange]:
        return [each for each in self._changes.get(directory, ()) if not _has_expired(each, now)]


def _has_expired(change: _NameChange, now: float) -> bool:
    return change.at <= now - SHARE_GAP


def with_changed_names(effects: Iterable[fx.Effect]) -> set[Ino]:
    """The directories in which these effects add, replace or remove a name."""
    return inodes_in(key for key in _keys_of(effects) if key[fx.TYPE_BYTE] == items.ENTRY)


def _is_mkdir(effects: Iterable[fx.Effect], parents: set[Ino]) -> bool:
    for effect in effects:
        if effect[OP] == fx.PUT and effect[fx.KEY][fx.TYPE_BYTE] == items.INODE:
            fields = items.inode_fields(effect[fx.VALUE])
            if fields[items.F_KIND] == items.DIR and parents == {fields[items.F_PARENT]}:
                return int.from_bytes(effect[fx.KEY][:8]) not in parents
    return False


def _keys_of(effects: Iterable[fx.Effect]) -> Iterator[bytes]:
    for effect in effects:
        if effect[OP] == fx.OMITTED:
            yield from effect[fx.OMITTED_GROUPS]
        else:
            yield effect[fx.KEY]
