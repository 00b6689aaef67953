"""Finds the programs of one mount that hold a `flock` on a directory.

Linux sends no request for such a lock. But the mount knows which process has opened each directory,
and /proc shows the locks of that process's descriptors. A *holder* is a process with such a
descriptor, or any of its descendants, as in `flock DIR COMMAND`.

Each request of a holder must find the lock, and other programs must not pay for that:

- While no directory is open, nothing is examined.
- The descriptor of a directory that has not been listed is read again for each request of its
  process. That is one `pread`. A thread that keeps sending requests, such as that of `tar -C`, has
  only one in each `CHECK_INTERVAL` checked, unless its directory is new or has ever had a lock.
- All else has a budget of CPU time for each process: searching for descriptors, and reading those
  of listed directories, which `find` and `rm -r` have by the thousand.

A descriptor can outlive its opener, as in a daemon. It is then *lost*, and keeps its last known
lock until it turns up in a process that sends a request or is newer, or its handle is released.
"""

import os
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import trio

from dfs.base.ids import ROOT_INO
from dfs.fuse.locking.descriptors import (
    DescriptorReader,
    FlockMode,
    ProcessDescriptor,
    process_and_parent,
    processes_started_within,
)

CPU_SHARE = 0.01  # of a process's lifetime that the mount spends on examining it
# Seconds of CPU time by which a process can be ahead of that share.
LISTED_CREDIT = 0.001
UNLISTED_CREDIT = 0.05
CHECK_INTERVAL = 0.002  # seconds
BURST = 100  # checks by which a thread can be ahead of that interval
FIRST_CHECKS = 16  # requests after an OPENDIR that are always checked, until the listing begins
MAX_WATCHED = 4  # unlocked directories that are read for each request of a process
INSTALLED = 1.0  # seconds after an OPENDIR by which its caller has the descriptor
ID_LIFETIME = 5.0  # seconds within which Linux does not reuse a process ID
MAX_LOCKED = 1024  # directories that are remembered to have had a lock


@dataclass(slots=True, eq=False)
class OpenDirectory:
    """The handles of one directory that one process has opened."""

    ino: int
    opener: int  # 0 if an earlier process of the mount has answered the OPENDIR
    opened_at: float = -INSTALLED
    handles: set[int] = field(default_factory=set)
    unlisted: set[int] = field(default_factory=set)  # of the handles
    has_new_handle: bool = True  # since the last search
    mode: FlockMode = FlockMode.NONE
    descriptors: list[ProcessDescriptor] = field(default_factory=list)
    processes: set[int] = field(default_factory=set)  # in which descriptors were or will be found
    searched: set[int] = field(default_factory=set)  # processes that lack further descriptors
    # For `DirectoryLocks`: the last change by another client that certainly preceded the lock, and
    # the changed files that the holder has since asked about.
    last_change: int = 0
    refreshed: set[int] = field(default_factory=set)

    @property
    def holder(self) -> int:
        """The process that was last known to have a descriptor."""
        return self.descriptors[0].process if self.descriptors else self.opener


@dataclass(slots=True)
class _Process:
    directories: dict[int, OpenDirectory] = field(default_factory=dict)  # by inode, oldest first
    paid_at: float = 0.0  # when its share will cover the CPU time spent on it
    numbers: list[int] = field(default_factory=list)  # its last descriptors of directories
    first_checks: int = 0  # that are left
    may_lock: bool = False  # It has had a directory open that has had a lock.


class DirectoryHolders:
    """The open directories of one mount, with their locks."""

    def __init__(
        self,
        root: int,
        last_change: Callable[[], int],
        on_mode: Callable[[OpenDirectory], None],
    ) -> None:
        """`root` is the mounted inode. `on_mode` is called when a lock is found to have changed."""
        self.by_handle: dict[int, OpenDirectory] = {}
        self.reader: DescriptorReader | None = None  # It needs the number of the mounted device.
        self._root = root
        self._last_change = last_change
        self._on_mode = on_mode
        self._processes: dict[int, _Process] = {}
        self._lost: set[OpenDirectory] = set()
        self._searched_threads: set[int] = set()  # whose families have none of those descriptors
        self._once_locked: set[int] = set()  # inodes
        self._families: dict[int, tuple[int, ...]] = {}  # thread -> its process and the ancestors
        self._families_until = 0.0
        self._next_search = 0.0  # for lost descriptors in all processes
        self._checked_until: dict[int, float] = {}  # by thread; each check adds `CHECK_INTERVAL`

    # ------------------------------------------------------------------ handles

    def opened(self, handle: int, ino: int, thread: int) -> bool:
        """Note an OPENDIR. Return whether it is the first of its process for some time."""
        now = trio.current_time()
        family = self._family(thread, now)
        if not family:
            return False
        is_first = family[0] not in self._processes
        directory = self._add(handle, ino, family[0])
        directory.opened_at = now
        return is_first

    def inherit(self, handle: int, ino: int, holder: int, mode: FlockMode) -> None:
        """Note a handle of the mount's previous process, which knew of that holder, or else 0."""
        directory = self._add(handle, ino, holder)
        if not holder:
            self._lost.add(directory)
        self._set_mode(directory, mode)

    def _add(self, handle: int, ino: int, opener: int) -> OpenDirectory:
        process = self._process(opener)
        directory = process.directories.get(ino)
        if directory is None:
            directory = OpenDirectory(ino, opener, last_change=self._last_change())
            if opener:
                process.directories[ino] = directory
                directory.processes.add(opener)
        process.first_checks = FIRST_CHECKS
        process.may_lock |= ino in self._once_locked
        directory.handles.add(handle)
        directory.unlisted.add(handle)
        directory.has_new_handle = True
        directory.searched.clear()
        self.by_handle[handle] = directory
        return directory

    def _process(self, pid: int) -> _Process:
        if (process := self._processes.get(pid)) is None:
            process = self._processes[pid] = _Process()
        return process

    def listed(self, handle: int) -> None:
        """Note that a directory is being listed, which its holders seldom do."""
        directory = self.by_handle.get(handle)
        if directory is not None and directory.ino not in self._once_locked:
            directory.unlisted.discard(handle)
            if (process := self._processes.get(directory.opener)) is not None:
                process.first_checks = 0

    def released(self, handle: int) -> None:
        """Note a RELEASEDIR."""
        directory = self.by_handle.pop(handle, None)
        if directory is None:
            return
        directory.handles.remove(handle)
        directory.unlisted.discard(handle)
        if directory.handles:
            directory.searched.clear()
            return
        self._keep_descriptors(directory, [])
        for pid in directory.processes:
            del self._processes[pid].directories[directory.ino]
        self._lost.discard(directory)
        self._set_mode(directory, FlockMode.NONE)

    # ------------------------------------------------------------------ processes

    def _family(self, thread: int, now: float) -> tuple[int, ...]:
        """A thread's process and its ancestors; none for a hidden thread or the mount's helpers."""
        if now > self._families_until:
            self._families_until = now + ID_LIFETIME
            self._families = {}
            self._checked_until = {}
            self._searched_threads.clear()
            for directory in self._lost:
                directory.searched.clear()
            if self.reader is not None:
                self.reader.forget_mounts()
            self._processes = {
                pid: process
                for pid, process in self._processes.items()
                if process.directories or process.paid_at > now
            }
        family = self._families.get(thread)
        if family is None:
            process, parent = process_and_parent(thread) if thread else (0, 0)
            above = self._family(parent, now) if parent else ()
            is_own = os.getpid() in (process, parent)
            family = self._families[thread] = (process, *above) if process and not is_own else ()
        return family

    def locks_of(self, thread: int, ino: int = 0) -> list[OpenDirectory]:
        """Return the directories of which a thread is a holder.

        `ino` is the subject of its GETATTR. Programs send that before they list a directory.
        """
        now = trio.current_time()
        is_new = thread not in self._families
        family = self._family(thread, now)
        if not self._is_due(thread, family, now):
            return []
        if is_new and family:  # It may have inherited a descriptor from a process that has ended.
            others = [each for each in self.by_handle.values() if each.unlisted]
            for directory in others[-MAX_WATCHED:]:
                if directory.opener and directory.opener not in family:
                    self._examine(directory.opener, [directory], now, UNLISTED_CREDIT)
        if self._lost and thread not in self._searched_threads:
            self._searched_threads.add(thread)
            self._recover(family, now)
        locked = []
        for pid in family:
            process = self._processes.get(pid)
            if process is not None and process.directories:
                locked += self._locks_in(pid, process, ino, now)
        return locked

    def _is_due(self, thread: int, family: Sequence[int], now: float) -> bool:
        for process in map(self._processes.get, family):
            if process is not None and process.directories:
                process.first_checks -= 1
                if process.may_lock or process.first_checks >= 0:
                    return True
        checked_until = self._checked_until.get(thread, now)
        if checked_until > now + BURST * CHECK_INTERVAL:
            return False
        self._checked_until[thread] = max(checked_until, now) + CHECK_INTERVAL
        return True

    def _locks_in(self, pid: int, process: _Process, ino: int, now: float) -> list[OpenDirectory]:
        watched: list[OpenDirectory] = []
        unlisted = []
        listed = []
        for directory in reversed(process.directories.values()):
            if directory.mode or (directory.unlisted and len(watched) < MAX_WATCHED):
                if directory.ino != ino or directory.descriptors or ino in self._once_locked:
                    watched.append(directory)
            elif directory.unlisted:
                unlisted.append(directory)
            else:
                listed.append(directory)
        if watched:
            self._examine(pid, watched, now, UNLISTED_CREDIT)
        for others, credit in (listed, LISTED_CREDIT), (unlisted, UNLISTED_CREDIT / 2):
            if others and _has_credit(process, now, credit):
                self._examine_charged(pid, others, now, credit)
                watched += others
        return [directory for directory in watched if directory.mode]

    def poll(self) -> None:
        """Look for locks and unlocks of the processes that send no requests."""
        now = trio.current_time()
        for pid, process in [*self._processes.items()]:
            own = [*process.directories.values()]
            if locked := [each for each in own if each.mode]:
                self._examine(pid, locked, now, UNLISTED_CREDIT)
            if len(own) > len(locked) and _has_credit(process, now, LISTED_CREDIT / 2):
                self._examine_charged(pid, own, now, LISTED_CREDIT)
        if now > self._next_search and (lost := [each for each in self._lost if each.mode]):
            self._search_heirs(lost, now)

    def _search_heirs(self, lost: list[OpenDirectory], now: float) -> None:
        """Look for locked descriptors in the quiet processes that may have inherited them."""
        began = time.thread_time()
        age = now - min(each.opened_at for each in lost)
        self._recover(processes_started_within(age + INSTALLED), now)
        self._next_search = now + max(INSTALLED, (time.thread_time() - began) / CPU_SHARE)

    # ------------------------------------------------------------------ descriptors

    def _examine_charged(
        self, pid: int, directories: list[OpenDirectory], now: float, credit: float
    ) -> None:
        process = self._processes[pid]
        paid_at = process.paid_at
        began = time.thread_time()
        self._examine(pid, directories, now, credit)
        process.paid_at = max(paid_at, now) + (time.thread_time() - began) / CPU_SHARE

    def _examine(
        self, pid: int, directories: Iterable[OpenDirectory], now: float, credit: float
    ) -> None:
        """Bring the modes up to date, and search the process for missing descriptors."""
        missing = [each for each in directories if not self._read(each)]
        if missing and self._search(pid, missing, now, credit):
            for directory in missing:
                is_missing = len(directory.descriptors) < len(directory.handles)
                if is_missing and (directory.mode or directory.unlisted):
                    self._lose(directory)

    def _lose(self, directory: OpenDirectory) -> None:
        if directory not in self._lost:
            self._lost.add(directory)
            self._searched_threads.clear()

    def _recover(self, family: Sequence[int], now: float) -> None:
        for pid in family:
            own = self._processes[pid].directories if pid in self._processes else {}
            if lost := [each for each in self._lost if own.get(each.ino, each) is each]:
                self._search(pid, lost, now, UNLISTED_CREDIT)

    def _read(self, directory: OpenDirectory) -> bool:
        """Update the mode from the known descriptors, and return whether none is missing."""
        if self.reader is None:
            return True
        strongest = FlockMode.NONE
        valid = []
        shown = self._shown(directory)
        for descriptor in directory.descriptors:
            if (mode := self.reader.mode(descriptor, shown)) is not None:
                valid.append(descriptor)
                strongest = max(strongest, mode)
        if len(valid) < len(directory.descriptors):
            self._keep_descriptors(directory, valid)
            directory.searched.clear()  # It may have been duplicated before it was closed.
            self._searched_threads.clear()
        is_complete = len(valid) >= len(directory.handles) and not directory.has_new_handle
        if is_complete:
            self._lost.discard(directory)
            if not strongest:
                directory.last_change = self._last_change()
        self._set_mode(directory, strongest if is_complete else max(strongest, directory.mode))
        return is_complete

    def _search(
        self, pid: int, directories: list[OpenDirectory], now: float, credit: float
    ) -> bool:
        """Return False if the process was not searched."""
        wanted = {self._shown(each): each for each in directories if pid not in each.searched}
        process = self._process(pid)
        if self.reader is None or not wanted or not _has_credit(process, now, credit):
            return False
        began = time.thread_time()
        searched = [*wanted.values()]
        for descriptor, ino in self.reader.search(pid, wanted, process.numbers):
            directory = wanted[ino]
            if descriptor not in directory.descriptors:
                directory.descriptors.append(descriptor)
                directory.processes.add(pid)
                process.directories[directory.ino] = directory
                process.may_lock |= directory.ino in self._once_locked
            if len(directory.handles) == 1:  # Otherwise some descriptors may be duplicates.
                del wanted[ino]
                if not wanted:
                    break
        found = [each.number for directory in searched for each in directory.descriptors]
        process.numbers = [*dict.fromkeys(found + process.numbers)][:MAX_WATCHED]
        for directory in searched:
            if pid != directory.opener or now > directory.opened_at + INSTALLED:
                directory.searched.add(pid)
            directory.has_new_handle = False
            self._read(directory)
        process.paid_at = max(process.paid_at, now) + (time.thread_time() - began) / CPU_SHARE
        return True

    def _shown(self, directory: OpenDirectory) -> int:
        return ROOT_INO if directory.ino == self._root else directory.ino

    def _keep_descriptors(self, directory: OpenDirectory, kept: list[ProcessDescriptor]) -> None:
        for descriptor in directory.descriptors:
            if self.reader is not None and descriptor not in kept:
                self.reader.forget(descriptor)
        directory.descriptors = kept

    def _set_mode(self, directory: OpenDirectory, mode: FlockMode) -> None:
        if mode == directory.mode:
            return
        directory.mode = mode
        directory.unlisted = set(directory.handles)
        directory.refreshed.clear()
        if len(self._once_locked) >= MAX_LOCKED:
            self._once_locked.clear()
        self._once_locked.add(directory.ino)
        for pid in directory.processes:
            self._processes[pid].may_lock = True
        self._on_mode(directory)


def _has_credit(process: _Process, now: float, credit: float) -> bool:
    return process.paid_at <= now + credit / CPU_SHARE
