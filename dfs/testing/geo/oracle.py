"""Judges the contents at a site by what users have called and seen. It knows nothing of dots.

Content may disappear only if a user who had seen it has removed or overwritten it. A user who
renames or links a file, or keeps it in a conflict, makes a *choice*. A removal of the file undoes
that choice only if the choice could have been visible at the time of the removal.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from dfs.testing.geo.memory_site import require

# A write: its content, and also its mtime if several writes have that content.
Write = tuple[bytes, int]
COMMON = b"common.."


def write_of(content: bytes, mtime: int) -> Write:
    return content, mtime if content == COMMON else 0


class UserChoice(NamedTuple):
    """A call that keeps `write`. If it is not `firm`, it only permits the write to stay."""

    time: int
    write: Write
    firm: bool
    seen: frozenset[Write]  # the contents that the volume showed


class UserRemoval(NamedTuple):
    """A call that removed or overwrote `write`, and the choices that its user had surely seen."""

    write: Write
    seen: frozenset[UserChoice]


@dataclass
class Hearsay:
    """The calls that a state has heard of."""

    made: set[Write] = field(default_factory=set)
    removals: set[UserRemoval] = field(default_factory=set)
    dropped: set[Write] = field(default_factory=set)  # by a merge, as equal or discarded
    choices: set[UserChoice] = field(default_factory=set)
    undone: set[UserChoice] = field(default_factory=set)
    labels: set[bytes] = field(default_factory=set)  # values of the root's label
    old_labels: set[bytes] = field(default_factory=set)

    @property
    def killed(self) -> set[Write]:
        return self.dropped | {removal.write for removal in self.removals}

    def __or__(self, other: Hearsay) -> Hearsay:
        return Hearsay(
            *(a | b for a, b in zip(vars(self).values(), vars(other).values(), strict=True))
        )


class ContentOracle:
    """The history of all sites' writes. Without `strict`, it demands only what release 0.3 does."""

    def __init__(self, *, strict: bool) -> None:
        self._strict = strict
        self._history: dict[Write, tuple[Write, ...]] = {}  # of the file, up to this write
        self._authors: dict[Write, str] = {}
        self._united: set[Write] = set()  # the first writes of files that have had `COMMON`

    def note_write(self, site: str, write: Write, overwritten: Write | None) -> None:
        self._history[write] = (*(self._history[overwritten] if overwritten else ()), write)
        self._authors[write] = site
        if write[0] == COMMON:
            self._united.add(self._history[write][0])

    def _file(self, write: Write) -> Write | None:
        """Identifies the file. All that may have been united with an equal one count as None."""
        first = self._history[write][0]
        return None if first in self._united else first

    def check_removals(self, heard: Hearsay, held: Counter[Write]) -> None:
        """What a user has removed is gone, unless another user has concurrently kept the file."""
        require(held.keys() <= heard.made, "resurrection: content that nobody wrote")
        for write, count in held.items():
            choices = {c for c in heard.choices if self._file(c.write) == self._file(write)}
            require(choices or (count == 1 and write not in heard.dropped), "resurrection")
            removals = (removal for removal in heard.removals if removal.write == write)
            require(all(choices - removal.seen for removal in removals), "resurrection")

    def kept(self, heard: Hearsay) -> set[Write]:
        """The writes that users have chosen to keep, unless their file was written meanwhile."""
        found = set()
        for choice in heard.choices - heard.undone if self._strict else ():
            if choice.firm and (file := self._file(choice.write)):
                known = {earlier for write in choice.seen for earlier in self._history[write]}
                if all(self._file(write) != file for write in heard.made - known):
                    found.add(choice.write)
        return found - heard.dropped

    def check_update(self, site: str, old: Write, new: Write) -> None:
        """The worker has changed an inode in place. The writer of `old` may still have it open.

        That is allowed only after a user has overwritten `old` in place, as between two mounts.
        """
        if self._strict and old != new and self._authors[old] == site and self._file(old):
            require(any(old in writes[:-1] for writes in self._history.values()), "mixed versions")
