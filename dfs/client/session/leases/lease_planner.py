"""Decides which lease a session requests, from the round trips that it has needed lately.

The session wants the highest ancestor of its work that no other session uses, because one grant
then serves a whole tree. It learns what others use from the table of leases, from their commits in
the journal, and from their recalls. A wrong guess costs a recall, but never a wrong answer.

This module does no I/O and reads no clock.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from dfs.base.ids import ROOT_INO, Ino, SessionId
from dfs.client.session.leases.name_changes import NameChanges
from dfs.volume import items
from dfs.volume.effects import OMITTED, Effect
from dfs.volume.grants.coverage import ancestry, is_directory
from dfs.volume.grants.leases import MAX_LEASES, LeaseTable
from dfs.volume.grants.sharing import covering_directory
from dfs.volume.trees.tree import Missing
from dfs.volume.view import View

WRITE_AFTER = 3  # round trips in a directory, one of them a write, after which it is requested
FILE_AFTER = 8  # the same for a single file; creating, writing and closing one takes fewer
READ_AFTER = 8  # reads within `BUSY`; a program that polls gets no lease that writers must recall
TOUR = 3  # different inodes after whose reads the steps on their paths count as reads too
PASSES = 32  # steps through directories in quick succession that are no longer part of one path
PASS_GAP = 0.5  # seconds without such a step after which they are counted anew
BUSY = 2.0  # seconds
ACTIVITY_WINDOW = 12.0  # seconds for which a round trip counts towards a write lease
FOREIGN = 1.0  # seconds for which a commit of another session keeps its directories from leases
FOREIGN_READ = 0.25  # the same for read leases, since readers often start when a writer has ended
SAMPLE = 4  # inodes that are looked at in each such commit
SCANNED = 32  # effects among which they are sought
PAUSE_MIN, PAUSE_MAX = 1.0, 60.0  # seconds for which a contended inode is not requested
MAX_DEPTH = 1024  # of a root


class Wish(NamedTuple):
    """A lease to request."""

    root: Ino
    write: bool


class SharedWish(NamedTuple):
    """A shared lease to request."""

    root: Ino


AnyWish = Wish | SharedWish


class _Demand(NamedTuple):
    at: float
    ancestry: tuple[Ino, ...]  # that all inodes of the operation have in common
    wrote: bool
    steps: int  # round trips for the directories on the way to it


class LeasePlanner:
    """The recent activity of one session and of its peers."""

    def __init__(self, table: LeaseTable) -> None:
        self.name_changes = NameChanges()
        self.file_leases = 0  # the session's leases that have a limit of their own
        self._lease_table = table
        self._demands: deque[_Demand] = deque(maxlen=32)
        self._foreign: deque[tuple[float, Sequence[Effect]]] = deque(maxlen=8)
        self._contended: dict[AnyWish, tuple[float, float]] = {}  # -> (until when, pause)
        self._passes = 0
        self._passed_at = float("-inf")
        self._steps = 0  # of the path that has led to the last read

    def is_demand(self, now: float, *, passing: bool) -> bool:
        """Whether a read counts towards a lease. `passing` marks the lookup of a directory.

        That is usually a step on the way to the real work, unless no other read follows.
        """
        follows = now < self._passed_at + PASS_GAP
        self._steps = self._passes if follows and not passing else 0
        self._passes = self._passes + 1 if follows and passing else 0
        self._passed_at = now
        return not passing or self._passes > PASSES

    @property
    def last_path(self) -> tuple[Ino, ...]:
        """The inode of the last operation that needed the leader, and its ancestors."""
        return self._demands[-1].ancestry if self._demands else ()

    def note_demand(self, view: View, inos: Iterable[Ino], now: float, *, wrote: bool) -> None:
        """Record an operation on these inodes that needed the leader."""
        with suppress(Missing):  # The next operation will do as well.
            found = [path for ino in islice(inos, SAMPLE * 2) if (path := ancestry(view, ino))]
            if found and len(found[0]) <= MAX_DEPTH:
                others = [set(path) for path in found[1:]]
                common = tuple(ino for ino in found[0] if all(ino in path for path in others))
                self._demands.append(_Demand(now, common, wrote, self._steps))

    def note_foreign(self, effects: Sequence[Effect], now: float) -> None:
        """Record a commit of another session outside its write leases."""
        self._foreign.append((now, effects[:SCANNED]))

    def forget_foreign(self) -> None:
        """Forget the commits so far, because they were replayed and may be of any age."""
        self._foreign.clear()
        self.name_changes.clear()

    def note_contended(self, inos: Iterable[Ino], now: float, *modes: bool) -> None:
        """Request no lease on these inodes for a while; a mode is True for write leases.

        The pause doubles if it happens again, so that a lease does not pass back and forth.
        """
        self.pause([Wish(ino, write) for ino in inos for write in modes], now)

    def is_paused(self, wish: AnyWish, now: float) -> bool:
        """Whether this lease was recalled or refused a short time ago."""
        return self._contended.get(wish, (now, 0.0))[0] > now

    def pause(self, wishes: Iterable[AnyWish], now: float) -> None:
        """`note_contended`, for leases of any kind."""
        marks = {wish: mark for wish, mark in self._contended.items() if now < mark[0] + PAUSE_MAX}
        for wish in wishes:
            until, pause = marks.get(wish, (now, PAUSE_MIN / 2))
            if until <= now:
                pause = min(2 * pause, PAUSE_MAX)
                marks[wish] = now + pause, pause
        self._contended = marks

    def postpone(self, wish: AnyWish, until: float) -> None:
        """Do not repeat a request that the leader has refused before this time."""
        self._contended[wish] = until, self._contended.get(wish, (0.0, PAUSE_MIN / 2))[1]

    def reads_busily(self, now: float, window: float) -> bool:
        """Whether the last `READ_AFTER` round trips were reads within `window` seconds."""
        last = [*islice(reversed(self._demands), READ_AFTER)]
        recent = len(last) == READ_AFTER and last[-1].at >= now - window
        return recent and not any(demand.wrote for demand in last)

    def choose(self, view: View, sid: SessionId, now: float, window: float) -> Wish | None:
        """The lease that would have served the last operation, if it is worth a request.

        `window` is `BUSY`, or more if the leader is far away. Raises `Missing`.
        """
        held = len(self._lease_table.of(sid)) - self.file_leases
        if len(self._demands) < WRITE_AFTER or held >= MAX_LEASES:
            return None
        path = self._demands[-1].ancestry
        recent = [
            demand for demand in self._demands if demand.at >= now - max(ACTIVITY_WINDOW, window)
        ]
        for write in (True, False):
            if write and not any(demand.wrote for demand in recent):
                continue
            root = self._highest_free(view, sid, path, now, write=write)
            served = [demand for demand in recent if root in demand.ancestry]
            if any(demand.wrote for demand in served) != write:
                continue
            if write:
                enough = len(served) >= (WRITE_AFTER if is_directory(view, root) else FILE_AFTER)
            else:
                enough = _count_reads(served, since=now - window) >= READ_AFTER
            if enough:
                return Wish(root, write)
        return None

    def is_volume_free(self, view: View, sid: SessionId, now: float) -> bool:
        """Whether the write lease on `/` would disturb no other session. Raises `Missing`."""
        return self._highest_free(view, sid, (ROOT_INO,), now, write=True) == ROOT_INO

    def forget_demands(self) -> None:
        """Start counting anew, after a request."""
        self._demands.clear()

    def _highest_free(
        self, view: View, sid: SessionId, path: Sequence[Ino], now: float, *, write: bool
    ) -> Ino:
        """The highest inode of `path` on which a lease would disturb no other session, or 0."""
        rivals = rival_roots(self._lease_table, sid, write=write)
        if not set(rivals).isdisjoint(path):
            return 0
        if not write:  # Own write leases are worth more.
            rivals += [row.root for row in self._lease_table.of(sid) if row.write]
        rivals += [
            root
            for root, rows in self._lease_table.shared.items()
            if rows.keys() != {sid} or self.name_changes.has_rival(root, sid, now)
        ]
        rivals += self.written_by_others(now, FOREIGN if write else FOREIGN_READ)
        used = {ino for root in rivals for ino in ancestry(view, root)}
        best = 0
        for ino in path:
            if ino in used:
                break
            if not (
                self.is_paused(Wish(ino, write), now)
                or is_shared_file(self._lease_table, view, ino)
            ):
                best = ino
        return best

    def written_by_others(self, now: float, seconds: float = FOREIGN) -> set[Ino]:
        """Some directories and files that other sessions have changed within `seconds`."""
        found: set[Ino] = set()
        for at, effects in self._foreign:
            if at >= now - seconds:
                keys = (key for e in effects for key in (e[3] if e[0] == OMITTED else e[1:2]))
                changed = (key for key in keys if key[8] in (items.ENTRY, items.EXTENT))
                found.update(int.from_bytes(key[:8]) for key in islice(changed, SAMPLE))
                found.add(ROOT_INO)
        return found


def _count_reads(demands: Sequence[_Demand], since: float) -> int:
    """The round trips that count towards a read lease.

    A program that polls one file gets no lease, however long the path is. A program that moves on
    from file to file pays for the whole path each time, and should not do so for eight reads.
    """
    reads = [demand for demand in demands if demand.at >= since]
    if len({demand.ancestry for demand in reads}) < TOUR:
        return len(reads)
    return len(reads) + sum(demand.steps for demand in reads)


def is_shared_file(table: LeaseTable, view: View, ino: Ino) -> bool:
    """Whether shared leases cover the inode, which then gets no lease. Raises `Missing`."""
    return bool(table.shared and covering_directory(table, view, ino))


def rival_roots(table: LeaseTable, sid: SessionId, *, write: bool) -> list[Ino]:
    """The roots of the other sessions' leases that a lease of this mode must not overlap."""
    return [
        root
        for root, rows in table.by_root.items()
        if any(row.sid != sid and (write or row.write) for row in rows.values())
    ]
