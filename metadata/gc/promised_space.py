"""Follows the space that an early expiry has promised to a disk, until the disk has it.

Deleted objects leave dead space, and both stores tolerate a share of that. Unless the collector has
it compacted, the disk would ask for the same space again, and more history would expire in vain.
"""

from collections.abc import Mapping

from dfs.metadata.gc.disk_survey import SECOND, DiskSurvey, GcDisk, note_name
from dfs.metadata.gc.object_ids import NODE
from dfs.metadata.gc.refcounts import RefCounts
from dfs.volume.watching import KEPT_FOR_WATCHES

SETTLE_SECONDS = 120  # in which a store frees deleted objects by itself, if it does so at all

# Notes
EXPIRED_AT = "history expired early at"  # ns
PROMISED = "bytes that expiries are to free"  # of a disk
OVERHEAD = "bytes beside live chunks at the expiry"  # of a disk
REQUESTED = "a compaction was requested"  # of a disk


class PromisedSpace:
    """The promises of the last early expiry, as one GC cycle sees them."""

    def __init__(self, counts: RefCounts, survey: DiskSurvey, now: int) -> None:
        """`now` is the time on the retention clock."""
        self._counts = counts
        self._survey = survey
        self._now = now

    def promise(self, freed: Mapping[GcDisk, int]) -> None:
        """Replace the promises by these bytes."""
        for disk in self._survey.outlooks:
            self._counts.put_note(note_name(disk, PROMISED), freed.get(disk, 0))
            self._counts.put_note(note_name(disk, OVERHEAD), self._overhead(disk))
            self._counts.put_note(note_name(disk, REQUESTED), 0)
        self._counts.put_note(EXPIRED_AT, self._now)

    def outstanding(self, disk: GcDisk) -> int:
        """Return the promised bytes that the file system of a disk can still expect."""
        users = self._survey.sharing(disk)
        gained = self._overhead(users[0]) - self._note(users[0], OVERHEAD)
        # Tree nodes were part of the overhead even while they were live.
        gained += sum(self._note(user, PROMISED) for user in users if user.kind == NODE)
        promised = sum(self._note(user, PROMISED) for user in users if not self._has_lapsed(user))
        return max(0, min(promised, gained))

    async def claim(self, disk: GcDisk) -> bool:
        """Request one compaction for an overdue promise, and return whether this call did so."""
        size = min(self._note(disk, PROMISED), self.outstanding(disk))
        if not size or not self._is_overdue(disk) or self._note(disk, REQUESTED):
            return False
        await self._survey.request_compaction(disk, size)
        self._counts.put_note(note_name(disk, REQUESTED), 1)
        return True

    def _is_overdue(self, disk: GcDisk) -> bool:
        seconds = SETTLE_SECONDS + (KEPT_FOR_WATCHES if disk.kind == NODE else 0)
        return not 0 <= self._now - self._counts.note(EXPIRED_AT) < seconds * SECOND

    def _has_lapsed(self, disk: GcDisk) -> bool:
        is_compacting = self._survey.outlooks[disk].space.get("compacting")
        return bool(self._note(disk, REQUESTED)) and not is_compacting

    def _overhead(self, disk: GcDisk) -> int:
        space = self._survey.outlooks[disk].space
        return int(space["disk_total"] - space["disk_free"] - space.get("used", 0))

    def _note(self, disk: GcDisk, what: str) -> int:
        return self._counts.note(note_name(disk, what))
