"""Disk usage thresholds for both daemons, like Ceph's nearfull, backfillfull and full ratios.

- At `near`, operators get a warning. The key-value store may still write its *allowance*, and then
  refuses the values of users until the disk has left that level.
- At `backfill`, the node refuses data that another node could store: moved partitions, hints and
  hand-offs.
- At `full`, client writes fail with `DiskFull`. The remaining space is reserved for work that frees
  or protects space: deletion, compaction and the journals' own entries. Clients may use a quarter
  of it to free dead space, and up to half for writes that they have already accepted.

Each threshold is a percentage or a number of free bytes, whichever is reached first, so that a
small disk keeps enough space. A hysteresis of one per cent prevents flapping.

The allowance bridges the time that history and garbage need to give way to a fast writer. It does
not depend on the garbage collector, which learns of such a writer only in its next cycle. A daemon
that starts at `near` has no allowance, so restarts cannot let keys fill a disk.

Querying the kernel is the most expensive part of admitting a small write. Below `near`, it is done
only once per `UNCHECKED_BYTES` or `UNCHECKED_WRITES`, which is far less than the distance to
`full`.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import IntEnum

from dfs.errors import ConfigError, DiskFull

UNCHECKED_BYTES = 1 << 20  # bytes of client writes between two queries below `near`
UNCHECKED_WRITES = 64
REFUSAL_MEMORY = 600.0  # seconds for which a level counts as refusing data
# Per cent of the reserve. Cleaning frees nothing under a snapshot, so it must not get all of it.
CLEANING_SHARE, LAST_WRITES_SHARE = 25, 50
RETAINED_SHARE = 40  # the same for accepted writes that were collected, or that others wait for
IMAGE_SHARE = 15  # the same for block volumes, whose file systems must write in order to delete
KEYS_SHARE = 10  # the same for the allowance of keys, if file data has taken the disk to `full`


class DiskLevel(IntEnum):
    """The highest usage threshold that a disk has reached."""

    OK = 0
    NEAR = 1
    BACKFILL = 2
    FULL = 3

    @property
    def label(self) -> str:
        """The name in status output and metrics."""
        return self.name.lower()


@dataclass(frozen=True, slots=True)
class DiskLimits:
    """The thresholds in per cent used, and the bytes (`floor`) that stay free at `full`.

    `backfill` keeps twice and `near` three times `floor` free.
    """

    near: float = 85.0
    backfill: float = 90.0
    full: float = 95.0
    floor: int = 256 << 20
    hysteresis: float = 1.0  # per cent

    def __post_init__(self) -> None:
        """Refuse limits that contradict each other; raises `ConfigError`."""
        if not (0 < self.near <= self.backfill <= self.full <= 100 and self.floor >= 0):
            raise ConfigError(
                "disk limits must be 0 < near <= backfill <= full <= 100 per cent and a floor of "
                f"0 or more bytes, not {self.near:g}, {self.backfill:g}, {self.full:g} and "
                f"{self.floor}"
            )

    def level(self, total: int, free: int, before: DiskLevel = DiskLevel.OK) -> DiskLevel:
        """The level of a disk with these byte counts, whose previous level was `before`."""
        if total <= 0:
            return DiskLevel.OK
        used = 100.0 * (total - free) / total
        for level, percent, floors in (
            (DiskLevel.FULL, self.full, 1),
            (DiskLevel.BACKFILL, self.backfill, 2),
            (DiskLevel.NEAR, self.near, 3),
        ):
            floor = self.floor * floors
            if before >= level:  # reached before: leave it only with some distance
                percent -= self.hysteresis
                floor += min(floor, int(total * self.hysteresis / 100))
            if used >= percent or free < floor:
                return level
        return DiskLevel.OK

    def free_to_leave(self, level: DiskLevel, total: int) -> int:
        """The fewest free bytes with which a disk at `level` gets a lower one."""
        sizes = range(max(total, 6 * self.floor) + 1)
        return bisect_left(sizes, True, key=lambda free: self.level(total, free, level) < level)

    def room(self, total: int, free: int) -> int:
        """Bytes that clients may write before the disk is `full`."""
        kept = max(self.floor, int(total * (100.0 - self.full) / 100.0))
        return max(0, free - kept)

    def move_room(self, total: int, free: int) -> int:
        """Bytes that may move here from other nodes before the disk reaches `backfill`."""
        kept = max(2 * self.floor, int(total * (100.0 - self.backfill) / 100.0))
        return max(0, free - kept)

    def key_allowance(self, total: int) -> int:
        """Bytes that keys may write from `near` on: a quarter of the distance to `backfill`."""
        return max(self.floor, int(total * (self.backfill - self.near) / 100.0)) // 4


class DiskWatch:
    """Tracks the level of one disk and refuses the writes that the level forbids."""

    def __init__(
        self,
        limits: DiskLimits,
        usage: Callable[[], tuple[int, int]],
        path: str,
        *,
        credit: bool = False,
        monotonic: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`usage` returns the total and free bytes; `path` names the disk in messages.

        With `credit`, small writes skip the query while the level is OK.
        `monotonic` is the clock by which refusals are forgotten.
        """
        self._credit = credit
        self.limits = limits
        self._usage = usage
        self._path = path
        self._level = DiskLevel.OK
        self._unseen = 0  # bytes that may be written before the next query
        self._unseen_writes = 0
        self._key_allowance = 0  # the bytes that are left of it
        self._key_bytes = 0  # that were stored since the level was last OK
        self._monotonic = monotonic
        self._refused_at: dict[DiskLevel, float] = {}
        self.refused = 0

    def level(self) -> DiskLevel:
        """The level now."""
        total, free = self._usage()
        level = self._update_level(total, free)
        if level is DiskLevel.OK:
            self._key_allowance = self.limits.key_allowance(total)
            self._key_bytes = 0
        else:
            self._unseen = self._unseen_writes = 0
        return level

    def _update_level(self, total: int, free: int) -> DiskLevel:
        level = self.limits.level(total, free, self._level)
        if level < self._level:
            self._refused_at = {x: at for x, at in self._refused_at.items() if x <= level}
        self._level = level
        return level

    def refusing_levels(self) -> list[DiskLevel]:
        """The levels that have lately refused data. A level that no data meets is harmless."""
        self.level()
        since = self._monotonic() - REFUSAL_MEMORY
        return sorted(level for level, at in self._refused_at.items() if at > since)

    def note_refused_keys(self) -> None:
        """Count `near` as refusing, because keys fail elsewhere for it, or soon will."""
        self._refused_at[DiskLevel.NEAR] = self._monotonic()

    def room(self) -> int:
        """Bytes that clients may still write; none while the disk counts as full."""
        total, free = self._usage()
        return 0 if self.level() is DiskLevel.FULL else self.limits.room(total, free)

    def move_room(self) -> int:
        """Bytes that may still move here; none while the disk counts as at `backfill`."""
        return 0 if self.level() >= DiskLevel.BACKFILL else self.limits.move_room(*self._usage())

    def check_write(self, size: int = 0) -> None:
        """Raise `DiskFull` if a client's `size` bytes must not be written any more."""
        if self._unseen_writes > 0 and self._unseen >= size:
            self._unseen -= size
            self._unseen_writes -= 1
            return
        self._check(DiskLevel.FULL, size, "delete data or add capacity")
        may_skip = self._credit and self._level is DiskLevel.OK
        self._unseen = UNCHECKED_BYTES if may_skip else 0
        self._unseen_writes = UNCHECKED_WRITES if may_skip else 0

    def check_write_to_reserve(self, size: int, share: int) -> None:
        """`check_write` for data that may take `share` per cent of the space kept at `full`."""
        if not self._fits_in_reserve(size, share):
            self.check_write(size)

    def _fits_in_reserve(self, size: int, share: int) -> bool:
        total, free = self._usage()
        reserve = total - self.limits.room(total, total)
        return free - size >= reserve - reserve * min(share, LAST_WRITES_SHARE) // 100

    def check_keys(self, size: int) -> None:
        """Raise `DiskFull` if the remaining space is kept from the key-value entries of users."""
        is_known_ok = self._unseen_writes > 0 and self._unseen >= size
        if is_known_ok or self.level() is DiskLevel.OK:
            self.check_write(size)
        elif self._key_allowance > 0:
            self.check_write_to_reserve(size, KEYS_SHARE)
        else:
            self.check_write(size)
            advice = "the rest is kept for volumes; delete keys or add capacity"
            self._check(DiskLevel.NEAR, size, advice)

    def refuses_keys(self) -> bool:
        """Whether `check_keys` would refuse even the smallest value."""
        if self.level() is DiskLevel.OK:
            return False
        return self._key_allowance <= 0 or not self._fits_in_reserve(0, KEYS_SHARE)

    def charge_keys(self, sizes: Iterable[int]) -> None:
        """Take stored key-value rows from the allowance. Below `near`, `sizes` is not read."""
        if self._level is not DiskLevel.OK:
            size = sum(sizes)
            self._key_allowance -= size
            self._key_bytes += size
            if 0 < self._key_allowance < self._key_bytes:  # Half of the allowance is spent.
                self.note_refused_keys()

    def check_move(self, size: int = 0) -> None:
        """Raise `DiskFull` if the disk no longer accepts data that another node could store."""
        self._check(
            DiskLevel.BACKFILL,
            size,
            "it accepts no data from other nodes; delete data or add capacity",
        )

    def _check(self, limit: DiskLevel, size: int, advice: str) -> None:
        total, free = self._usage()
        level = self._update_level(total, free)
        # The check includes the new data, but the stored level follows the real usage.
        if self.limits.level(total, max(0, free - size), level) >= limit:
            self.refused += 1
            self._refused_at[limit] = self._monotonic()
            raise DiskFull(
                f"{self._path}: {free} of {total} bytes free, which is below the threshold for the"
                f' disk level "{limit.label}"; {advice}'
            )
