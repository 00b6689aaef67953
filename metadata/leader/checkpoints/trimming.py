"""Decides how much of a volume's journal a replica keeps.

Every replica keeps the entries that the second newest checkpoint does not cover, so that a lagging
session catches up from entries instead of comparing trees. For a watched volume, it also keeps
those after the checkpoint that was the newest one `KEPT_FOR_WATCHES` seconds ago.

Wall clocks may be wrong by an hour, so each replica measures ages with its own monotonic clock. A
restart begins them anew, which only keeps entries for longer.
"""

from collections import deque
from typing import NamedTuple

import trio

from dfs.base.clock import Clock
from dfs.errors import Corrupt
from dfs.metadata.journal.host import JournalHandle
from dfs.metadata.leader.view.tail import checkpoint_in
from dfs.volume.records.entry_types import CheckpointEntry
from dfs.volume.watching import KEPT_FOR_WATCHES, WATCHED

MAX_KEPT_BYTES = 1 << 30  # of one journal, beyond which its oldest entries go early
EARLY_SHARE = 8  # One such step drops an eighth of the checkpoints.
SEARCH_BYTES = 128 << 10  # of entries that a search reads without yielding to other tasks


class _SeenCheckpoint(NamedTuple):
    covered: int
    seen_at: float


class JournalRetention:
    """The checkpoints in the journal of one replica, from which its trim point follows."""

    def __init__(self, journal: JournalHandle, clock: Clock) -> None:
        self.watched = False  # according to the newest known checkpoint
        self._journal = journal
        self._clock = clock
        self._checkpoints: deque[_SeenCheckpoint] = deque()  # oldest first
        self._began = clock.monotonic()
        self._unsearched = journal.chosen  # `note` has not seen the entries up to this one

    @property
    def previous(self) -> int:
        """The last entry that the second newest checkpoint covers, or 0 if none is known."""
        return self._checkpoints[-2].covered if len(self._checkpoints) > 1 else 0

    @property
    def keeps_old_trees(self) -> bool:
        """Whether a valid cursor may need a tree that a checkpoint has replaced."""
        return self.watched and not self._is_old(self._checkpoints[-1].seen_at)

    def note(self, checkpoint: CheckpointEntry) -> None:
        """Record a CHECKPOINT entry that was just chosen."""
        self.watched = _is_watched(checkpoint)
        self._checkpoints.append(_SeenCheckpoint(checkpoint.covered, self._clock.monotonic()))

    def needs_search(self, *, short_of_space: bool) -> bool:
        """Whether the checkpoints from before the restart may now allow a trim."""
        due = self.watched or short_of_space or self._is_old(self._began)
        return bool(self._unsearched) and due

    async def search(self) -> None:
        """Find the newest checkpoint from before the restart, or two if the volume is watched.

        It reads backwards, so its cost does not depend on how many entries are kept for watches.
        Raises `DfsError` if the journal cannot be read.
        """
        journal = self._journal
        seq = self._unsearched
        size = 0
        found: list[_SeenCheckpoint] = []
        watched = False
        while seq > journal.base and len(found) < (2 if watched else 1):
            ((_, data),) = journal.entries(seq - 1, 1)
            if (entry := checkpoint_in(data)) is not None:
                watched = watched or _is_watched(entry)
                found.append(_SeenCheckpoint(entry.covered, self._began))
            seq = seq - 1
            size = size + len(data)
            if size > SEARCH_BYTES:
                size = 0
                await trio.lowlevel.checkpoint()
        if self._unsearched:  # Otherwise a concurrent search has ended first.
            self._unsearched = 0
            self.watched = self.watched if self._checkpoints else watched
            self._checkpoints.extendleft(found)

    def advance(self, *, short_of_space: bool) -> int:
        """Forget the checkpoints that are no longer needed; return the last entry to trim, or 0."""
        known = self._checkpoints
        if not self.watched or short_of_space:
            early = len(known)
        elif self._journal.stored_bytes > MAX_KEPT_BYTES:
            early = 1 + len(known) // EARLY_SHARE
        else:
            early = 0
        last = 0
        while len(known) > 1 and (early > 0 or self._is_old(known[0].seen_at)):
            last = known[0].covered
            early = early - 1
            if len(known) == 2:  # `previous` still needs it.
                break
            known.popleft()
        return last if last > self._journal.base else 0

    def _is_old(self, seen_at: float) -> bool:
        return self._clock.monotonic() - seen_at > KEPT_FOR_WATCHES


def _is_watched(checkpoint: CheckpointEntry) -> bool:
    try:
        params: object = checkpoint.read_control().params
    except Corrupt:  # The leader reports a control state that it cannot read.
        return False
    return isinstance(params, dict) and WATCHED in params
