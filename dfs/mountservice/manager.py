"""Reconciles the requested mounts of a machine with the mounts that are running.

Attaching, detaching and remounting hold the target's lock, so they never overlap.  The mount list
(`dfs.mountservice.mount_list`) always has what a restarted service needs.  A target is added before
it is mounted, marked before it is unmounted, and removed when nothing is left.  One task watches
each target in the list.
"""

import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import fields
from typing import Protocol

import trio

from dfs.base.clock import Clock
from dfs.errors import AlreadyExists, DeadlineExceeded, DfsError, InUse
from dfs.mountservice.machine import DEAD, GONE, ProcessHandle
from dfs.mountservice.mount import SECRETS, MountRequest, MountStatus
from dfs.mountservice.mount_list import MountList, MountListEntry

log = logging.getLogger(__name__)

PROBE_INTERVAL = 10.0  # seconds between looks at a mount whose process lives
START_TIMEOUT = 60.0  # seconds for which a mount process may be about to mount
POLL = 0.2  # seconds between looks at one that is
FIRST_BACKOFF = 1.0  # seconds before the next attempt; doubled each time
MAX_BACKOFF = 30.0
REMOUNT_TIMEOUT = 30.0  # seconds for a mount that has died to be there again, in one attempt


class MountBackend(Protocol):
    """What `dfs.mountservice.machine.LocalMountBackend` does; tests have one without a kernel."""

    async def canonical(self, target: str) -> str: ...  # noqa: D102 - see there, as for the others
    async def find(self, target: str) -> ProcessHandle | None: ...  # noqa: D102
    async def start(self, target: str, mount: MountRequest, timeout: float) -> ProcessHandle: ...  # noqa: D102
    async def look(self, target: str) -> str: ...  # noqa: D102
    async def end(self, target: str) -> None: ...  # noqa: D102
    def keep_secret(self, target: str, mount: MountRequest) -> None: ...  # noqa: D102
    def forget_secret(self, target: str) -> None: ...  # noqa: D102


class MountManager:
    """The mounts of a machine."""

    def __init__(self, machine: MountBackend, book: MountList, clock: Clock) -> None:
        """Nothing is watched before `run`."""
        self._machine = machine
        self._book = book
        self._clock = clock
        self._turns: dict[str, trio.Lock] = {}
        self._problems: dict[str, str] = {}  # by target
        self._processes: dict[str, ProcessHandle] = {}
        self._watches: dict[str, trio.CancelScope] = {}
        self._inherited: set[str] = set()  # mounts that the service before us may be making
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Watch what is in the book, and what will be, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            for target in self._book.entries:
                self._problems[target] = "the mount service has just started"
                self._inherited.add(target)
                self._begin_watching(target)
            task_status.started()
            await trio.sleep_forever()

    def mounts(self) -> list[MountStatus]:
        """All, with what was wrong with them when they were looked at last."""
        return [
            MountStatus(
                entry.mount.volume,
                entry.mount.target,
                entry.mount.all_options,
                self._problems.get(target, ""),
                entry.since,
            )
            for target, entry in sorted(self._book.entries.items())
        ]

    async def attach(self, mount: MountRequest, wait: float) -> None:
        """See `dfs.mountservice.client.MountService`, as for `detach`."""
        end = trio.current_time() + wait
        target = await self._machine.canonical(mount.target)
        async with self._turn(target, end):
            entry = self._book.entries.get(target)
            if entry is not None:
                _refuse_another(entry, mount)
                self._machine.keep_secret(target, mount)
                if entry.leaving:
                    self._book.put(target, entry._replace(leaving=False))
                await self._bring_patiently(target, mount, end)
                return
            self._machine.forget_secret(target)
            self._machine.keep_secret(target, mount)
            entry = MountListEntry(mount, self._clock.time_ns() / 1e9, mount.credential is not None)
            self._book.put(target, entry)
            try:
                await self._bring_patiently(target, mount, end)
            except Exception:
                if await self._machine.look(target) == GONE:
                    self._strike(target)
                else:
                    self._book.put(target, entry._replace(leaving=True))
                    self._begin_watching(target)
                raise
            log.info("attached %r", mount)
            self._begin_watching(target)

    async def detach(self, target: str, wait: float) -> None:
        """End a mount."""
        target = await self._machine.canonical(target)
        async with self._turn(target, trio.current_time() + wait):
            if target in self._book.entries:
                await self._leave(target)
                log.info("detached %s", target)

    async def detach_when_possible(self, target: str) -> None:
        """End a mount as soon as that is possible, and go on trying until then."""
        target = await self._machine.canonical(target)
        async with self._turn(target):
            entry = self._book.entries.get(target)
            if entry is not None:
                self._book.put(target, entry._replace(leaving=True))
                self._watches.pop(target).cancel()
                self._begin_watching(target)

    @asynccontextmanager
    async def _turn(self, target: str, end: float = math.inf) -> AsyncIterator[None]:
        """Nobody else changes this target during the block; raises `DeadlineExceeded`."""
        turn = self._turns.setdefault(target, trio.Lock())
        with trio.move_on_at(end) as scope:
            await turn.acquire()
        if scope.cancelled_caught:
            what = self._problems.get(target) or "another mount or unmount is in progress there"
            raise DeadlineExceeded(f"timed out waiting for {target}: {what}")
        try:
            yield
        finally:
            turn.release()
            if not turn.statistics().tasks_waiting and target not in self._book.entries:
                self._turns.pop(target, None)

    async def _leave(self, target: str) -> None:
        """End a mount and strike it off, in its turn.

        Raises why it is still there, or what was lost of it.
        """
        entry = self._book.entries[target]
        self._book.put(target, entry._replace(leaving=True))
        try:
            await self._machine.end(target)
        except DfsError:
            if await self._machine.look(target) == GONE:
                self._strike(target)
            else:
                self._book.put(target, entry)
            raise
        self._strike(target)

    def _strike(self, target: str) -> None:
        self._book.remove(target)
        self._machine.forget_secret(target)
        self._problems.pop(target, None)
        self._processes.pop(target, None)
        self._inherited.discard(target)
        if target in self._watches:
            self._watches.pop(target).cancel()

    async def _bring_patiently(self, target: str, mount: MountRequest, end: float) -> None:
        """As `_bring`; who has the volume may be about to end, and is waited for."""
        pause = FIRST_BACKOFF
        why: InUse | None = None
        while True:
            try:
                await self._bring(target, mount, end)
            except DeadlineExceeded as e:
                raise why or e from e
            except InUse as e:
                why = e
                if trio.current_time() + pause >= end:
                    raise
                await trio.sleep(pause)
                pause = min(2 * pause, MAX_BACKOFF)
            else:
                return

    async def _bring(self, target: str, mount: MountRequest, end: float) -> None:
        """Return once the mount answers, in its turn; raises why it does not by the time `end`."""
        while problem := await self._machine.look(target):
            if problem in (GONE, DEAD) and not await self._is_coming(target):
                known = self._problems.get(target)
                self._problems[target] = known or f"{problem}; it is being mounted"
                left = max(POLL, end - trio.current_time())
                try:
                    self._processes[target] = await self._machine.start(target, mount, left)
                except DfsError as e:
                    self._problems[target] = str(e)
                    raise
            elif trio.current_time() >= end:
                raise DeadlineExceeded(f"{mount.volume} on {target}: {problem}")
            else:
                await trio.sleep(POLL)
        self._problems[target] = ""

    async def _is_coming(self, target: str) -> bool:
        """Whether the service before us has started a mount that is not there yet."""
        if target not in self._inherited:
            return False
        process = await self._machine.find(target)
        if process is None or process.age > START_TIMEOUT:
            self._inherited.discard(target)
        return target in self._inherited

    def _begin_watching(self, target: str) -> None:
        """Have one task see to a target for as long as it is in the book."""
        assert self._nursery is not None  # noqa: S101 - `run` has begun
        scope = self._watches[target] = trio.CancelScope()
        self._nursery.start_soon(self._watch, target, scope)

    async def _watch(self, target: str, scope: trio.CancelScope) -> None:
        """Mount again what has died, and end what was to end."""
        pause = FIRST_BACKOFF
        with scope:
            while True:
                # A look is a use, which keeps others from unmounting: it needs a turn as well.
                async with self._turn(target):
                    well = await self._tend(target)
                if well:
                    pause = FIRST_BACKOFF
                    await self._watch_process(target)
                else:
                    await trio.sleep(pause)
                    pause = min(2 * pause, MAX_BACKOFF)

    async def _tend(self, target: str) -> bool:
        """Do what is to be done at a target, in its turn; False if that has failed."""
        entry = self._book.entries[target]
        try:
            if entry.leaving:
                await self._leave(target)
                return True
            problem = await self._machine.look(target)
            if problem in (GONE, DEAD):
                log.warning("%r: %s; mounting it again", entry.mount, problem)
                await self._bring(target, entry.mount, trio.current_time() + REMOUNT_TIMEOUT)
            else:
                self._note(target, problem)
        except DfsError as e:
            self._note(target, str(e))
            return False
        return True

    async def _watch_process(self, target: str) -> None:
        """Return when the mount is to be looked at again, at once when its process ends."""
        with trio.move_on_after(PROBE_INTERVAL):
            process = self._processes.get(target) or await self._machine.find(target)
            if process is None:
                await trio.sleep(PROBE_INTERVAL)
                return
            self._processes[target] = process
            await process.wait_ended()
            self._processes.pop(target, None)

    def _note(self, target: str, problem: str) -> None:
        if problem and problem != self._problems.get(target):
            log.warning("%s: %s", target, problem)
        if target in self._book.entries:
            self._problems[target] = problem


def _refuse_another(entry: MountListEntry, mount: MountRequest) -> None:
    """Raise `AlreadyExists` unless both are the same, whatever their credentials say."""
    there = entry.mount
    names = [f.name for f in fields(MountRequest) if f.name not in (*SECRETS, "target")]
    other = [name for name in names if getattr(there, name) != getattr(mount, name)]
    if entry.secret != (mount.credential is not None):
        other.append("credential")
    if other:
        raise AlreadyExists(
            f"{mount.target} has another mount, {there!r}, which differs"
            f" in {', '.join(other)}: detach it first"
        )
