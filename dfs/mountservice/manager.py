"""Reconciles the requested mounts of a machine with the mounts that are running.

Attaching, detaching and remounting hold the target's lock, so they never overlap.  The mount list
(`dfs.mountservice.mount_list`) always has what a restarted service needs.  A target is added before
it is mounted, marked before it is unmounted, and removed when nothing is left.  One task watches
each target in the list.

That task restores a mount that has died, but never one that is fenced.  Only a request replaces a
fenced mount, because it stands for a new container.

A *target* is a mount point. A probe returns the target's *problem*: "" if the mount responds,
`GONE` if no volume is mounted, `DEAD` if the mount process has ended, `FENCED` if the mount fails
every call until it is replaced, or else a text for the user. Among the arguments, `wait` is in
seconds, and `end` is a deadline on trio's clock.
"""

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import fields, replace
from typing import NamedTuple, Protocol
from weakref import WeakValueDictionary

import trio

from dfs.base.clock import Clock
from dfs.errors import AlreadyExists, DeadlineExceeded, DfsError, Forbidden, InUse, NotFound
from dfs.mountservice.machine import DEAD, GONE, REFUSED
from dfs.mountservice.mount import SECRETS, MountRequest, MountStatus, describe_fence
from dfs.mountservice.mount_list import MountList, MountListEntry
from dfs.mountservice.targets.processes import ProcessHandle
from dfs.system.progress import SoftTimeout

log = logging.getLogger(__name__)

PROBE_INTERVAL = 10.0  # seconds between probes of a running mount
MAX_PROBE_RATE = 4.0  # probes per second of all running mounts, because each starts a process
START_TIMEOUT = 60.0  # seconds for which a mount process counts as starting
POLL = 0.2  # seconds between probes of a starting mount
FIRST_BACKOFF = 1.0  # seconds before the next attempt; doubled each time
MAX_BACKOFF = 30.0
REMOUNT_TIMEOUT = 30.0  # seconds for one attempt to restore a dead mount
FENCED = "the mount is fenced"


class MountBackend(Protocol):
    """The operations of `LocalMountBackend`, which documents them.  Tests supply a fake."""

    async def canonical(self, target: str) -> str: ...  # noqa: D102 - see the implementation
    async def find(self, target: str) -> ProcessHandle | None: ...  # noqa: D102 - see the implementation
    async def start(self, target: str, mount: MountRequest, timeout: float) -> ProcessHandle: ...  # noqa: D102 - see the implementation
    async def probe(self, target: str) -> str: ...  # noqa: D102 - see the implementation
    async def end(self, target: str) -> None: ...  # noqa: D102 - see the implementation
    def fences(self, target: str) -> dict[str, str]: ...  # noqa: D102 - see the implementation
    def fence_reason(self, target: str) -> str: ...  # noqa: D102 - see the implementation
    async def end_unused_fenced(self, target: str) -> None: ...  # noqa: D102 - see the implementation
    def keep_secret(self, target: str, mount: MountRequest) -> None: ...  # noqa: D102 - see the implementation
    def with_secret(self, target: str, mount: MountRequest) -> MountRequest: ...  # noqa: D102 - see the implementation
    def release_target(self, target: str) -> None: ...  # noqa: D102 - see the implementation
    def forget_secret(self, target: str) -> None: ...  # noqa: D102 - see the implementation


class MountCondition(NamedTuple):
    """What the manager has observed of one mount."""

    problem: str  # "" if it answered the last probe
    died: float  # Unix time at which it was last found dead, or 0
    fenced: bool = False


class MountManager:
    """Attaches and detaches the mounts of a machine, and restores those that die."""

    def __init__(
        self,
        backend: MountBackend,
        mount_list: MountList,
        clock: Clock,
        take_over: Callable[[str, MountRequest], Awaitable[None]] | None = None,
    ) -> None:
        """No mount is watched until `run` is called.

        In a container, `take_over` moves a mount there if another container serves it.
        """
        self._take_over = take_over
        self._backend = backend
        self._mount_list = mount_list
        self._clock = clock
        self._locks = WeakValueDictionary[str, trio.Lock]()  # only those that calls hold or await
        self._problems: dict[str, str] = {}  # by target
        self._refusals: dict[str, DfsError] = {}  # the last one that waiting would not have ended
        self._died: dict[str, float] = {}  # see `MountCondition.died`
        self._processes: dict[str, ProcessHandle] = {}
        self._watches: dict[str, trio.CancelScope] = {}
        self._inherited: set[str] = set()  # targets that the previous service may be mounting
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Watch the listed mounts, and those attached later, until cancelled."""
        for target in self._mount_list.expired:
            self._backend.release_target(target)
        async with trio.open_nursery() as self._nursery:
            for target in self._mount_list.entries:
                self._problems[target] = "the mount service has just started"
                self._inherited.add(target)
                self._begin_watching(target)
            task_status.started()
            await trio.sleep_forever()

    def mounts(self) -> list[MountStatus]:
        """List all mounts, each with the result of its last probe."""
        return [self._status(*item) for item in sorted(self._mount_list.entries.items())]

    def _status(self, target: str, entry: MountListEntry) -> MountStatus:
        reason = self._backend.fence_reason(target)  # A new container cannot wait for a probe.
        return MountStatus(
            entry.mount.volume,
            entry.mount.target,
            entry.mount.all_options,
            describe_fence(reason) if reason else self._problems.get(target, ""),
            entry.since,
            fenced=bool(reason),
            fences=self._backend.fences(target),
            block=entry.mount.block,
        )

    def fenced(self) -> dict[str, MountRequest]:
        """Return the requests of the targets that have a fenced mount, even a replaced one."""
        entries = self._mount_list.entries.items()
        return {target: entry.mount for target, entry in entries if self._backend.fences(target)}

    def requests(self) -> dict[str, MountRequest]:
        """Return the request of each resolved target."""
        return {target: entry.mount for target, entry in self._mount_list.entries.items()}

    def refusal(self, target: str) -> str:
        """Return why a target's mount is refused, or "" if it works or only waits."""
        problem = self._problems.get(target, "")
        is_refused = problem.startswith(REFUSED) or problem == str(self._refusals.get(target, ""))
        return problem if is_refused else ""

    def recovery_time(self, target: str) -> float:
        """Return the seconds in which a refusal would end after a new credential has arrived."""
        refusal = self.refusal(target)
        error = self._refusals.get(target)
        if not refusal or (isinstance(error, InUse) and refusal == str(error)):
            return 0.0
        return MAX_BACKOFF + self._probe_interval

    @property
    def _probe_interval(self) -> float:
        return max(PROBE_INTERVAL, len(self._watches) / MAX_PROBE_RATE)

    def conditions(self) -> dict[str, MountCondition]:
        """Return the condition of each mount by its resolved target."""
        return {
            target: MountCondition(
                problem=self._problems.get(target, ""),
                died=self._died.get(target, 0),
                fenced=bool(self._backend.fence_reason(target)),
            )
            for target in self._watches
        }

    async def attach(self, mount: MountRequest, wait: float) -> None:
        """Mount a volume; see `dfs.mountservice.client.MountService.attach`."""
        end = trio.current_time() + wait
        target = await self._backend.canonical(mount.target)
        async with self._locked(target, end):
            entry = self._mount_list.entries.get(target)
            if entry is not None:
                _check_same_request(entry, mount)
                self._backend.keep_secret(target, mount)
                if entry.leaving:
                    # The new request cancels the pending unmount.
                    self._mount_list.put(target, entry._replace(leaving=False))
                await self._ensure_mounted_with_retries(target, mount, end)
                return
            self._backend.forget_secret(target)
            self._backend.keep_secret(target, mount)
            entry = MountListEntry(mount, self._clock.time_ns() / 1e9, mount.credential is not None)
            self._mount_list.put(target, entry)
            try:
                await self._ensure_mounted_with_retries(target, mount, end)
            except Exception:
                if await self._backend.probe(target) == GONE:
                    self._forget(target)
                else:
                    self._mount_list.put(target, entry._replace(leaving=True))
                    self._begin_watching(target)
                raise
            log.info("attached %r", mount)
            self._begin_watching(target)

    async def attach_copy(self, source: str, target: str, group: int | None, wait: float) -> None:
        """Mount a volume again; see `dfs.mountservice.client.MountService.attach_copy`."""
        source = await self._backend.canonical(source)
        entry = self._mount_list.entries.get(source)
        if entry is None:
            raise NotFound(f"the mount service has no mount at {source}: attach it first")
        if entry.mount.block or "exclusive" in entry.mount.all_options:
            raise InUse(f"the mount at {source} is exclusive, so its volume can have no other")
        mount = self._backend.with_secret(source, entry.mount)
        await self.attach(replace(mount, target=target, group=group), wait)

    async def reattach(self, target: str, wait: float) -> None:
        """Repeat a request; see `dfs.mountservice.client.MountService.reattach`."""
        end = trio.current_time() + wait
        target = await self._backend.canonical(target)
        async with self._locked(target, end):
            await self._ensure_mounted_with_retries(target, self._attached(target).mount, end)

    async def renew(self, target: str, credential: bytes, key: bytes) -> None:
        """Replace secrets; see `dfs.mountservice.client.MountService.renew`."""
        target = await self._backend.canonical(target)
        entry = self._attached(target)
        own = credential if entry.secret else b""
        mount = replace(entry.mount, credential=own or None, key=key or None)
        self._backend.keep_secret(target, mount)

    async def regroup(self, target: str, group: int | None, wait: float) -> None:
        """Mount with another group; see `dfs.mountservice.client.MountService.regroup`."""
        end = trio.current_time() + wait
        target = await self._backend.canonical(target)
        async with self._locked(target, end):
            entry = self._attached(target)
            mount = replace(entry.mount, group=group)
            if mount != entry.mount:  # The target stays in the list, so a failure is retried.
                await self._backend.end(target)
                self._mount_list.put(target, entry._replace(mount=mount))
            died = self._died.get(target, 0)
            await self._ensure_mounted_with_retries(target, mount, end)
            self._died[target] = died  # The metrics must not show this as a crash.

    def _attached(self, target: str) -> MountListEntry:
        entry = self._mount_list.entries.get(target)
        if entry is None or entry.leaving:
            raise NotFound(f"the mount service has no mount at {target}: attach it first")
        return entry

    async def detach(self, target: str, wait: float) -> None:
        """Unmount a target; see `dfs.mountservice.client.MountService.detach`."""
        target = await self._backend.canonical(target)
        async with self._locked(target, trio.current_time() + wait):
            if target in self._mount_list.entries:
                await self._unmount(target)
                log.info("detached %s", target)

    async def detach_when_possible(self, target: str) -> None:
        """Mark a target for unmounting.  Its watcher retries until that succeeds."""
        target = await self._backend.canonical(target)
        async with self._locked(target):
            entry = self._mount_list.entries.get(target)
            if entry is not None:
                self._mount_list.put(target, entry._replace(leaving=True))
                self._watches.pop(target).cancel()
                self._begin_watching(target)

    @asynccontextmanager
    async def _locked(self, target: str, end: float = math.inf) -> AsyncIterator[None]:
        """Hold the target's lock; raises `DeadlineExceeded` if it is not free by `end`."""
        lock = self._locks.setdefault(target, trio.Lock())
        with trio.move_on_at(end) as scope:
            await lock.acquire()
        if scope.cancelled_caught:
            what = self._problems.get(target) or "another mount or unmount is in progress there"
            raise DeadlineExceeded(f"timed out waiting for {target}: {what}")
        try:
            yield
        finally:
            lock.release()

    async def _unmount(self, target: str) -> None:
        """Unmount a target and remove it from the list.  The caller holds its lock."""
        entry = self._mount_list.entries[target]
        self._mount_list.put(target, entry._replace(leaving=True))
        try:
            await self._backend.end(target)
        except DfsError:
            if await self._backend.probe(target) == GONE:
                self._forget(target)
            else:
                self._mount_list.put(target, entry)
            raise
        self._forget(target)

    def _forget(self, target: str) -> None:
        self._backend.release_target(target)
        self._mount_list.remove(target)
        self._backend.forget_secret(target)
        self._problems.pop(target, None)
        self._refusals.pop(target, None)
        self._died.pop(target, None)
        self._processes.pop(target, None)
        self._inherited.discard(target)
        if target in self._watches:
            self._watches.pop(target).cancel()

    async def _ensure_mounted_with_retries(
        self, target: str, mount: MountRequest, end: float
    ) -> None:
        """Like `_ensure_mounted`, but retry while another session still has the volume."""
        backoff = FIRST_BACKOFF
        refusal: InUse | None = None  # the last refusal, which says more than a timeout
        while True:
            try:
                await self._ensure_mounted(target, mount, end)
            except DeadlineExceeded as e:
                if refusal is None:
                    raise
                raise refusal from e
            except InUse as e:
                refusal = e
                if trio.current_time() + backoff >= end:
                    raise
                await trio.sleep(backoff)
                backoff = min(2 * backoff, MAX_BACKOFF)
            else:
                return

    async def _ensure_mounted(
        self, target: str, mount: MountRequest, end: float, *, soft: bool = False
    ) -> None:
        """Mount if necessary, and wait until `end` for a response.  The caller holds the lock.

        With `soft`, no client waits for the result.  A starved process may then take longer to
        start, and a fenced mount is left alone.
        """
        while problem := await self._probe(target):
            if soft and problem == FENCED:
                self._note(target, problem)
                return
            if problem in (GONE, DEAD, FENCED) and not await self._is_starting(target, problem):
                if target in self._watches and problem != FENCED:  # otherwise it has not died
                    self._died[target] = self._clock.time_ns() / 1e9
                known = self._problems.get(target)
                self._problems[target] = known or f"{problem}; it is being mounted"
                left = max(POLL, end - trio.current_time())
                left = SoftTimeout(left) if soft else left
                try:
                    self._processes[target] = await self._backend.start(target, mount, left)
                except DfsError as e:
                    self._problems[target] = str(e)
                    # No container depends on the first attempt to attach a target.
                    if isinstance(e, Forbidden | InUse | NotFound) and target in self._watches:
                        self._refusals[target] = e
                    # The cluster may have refused the client of a dead mount, but not a new one.
                    if problem == FENCED or not self._backend.fence_reason(target):
                        raise
            elif trio.current_time() >= end:
                raise DeadlineExceeded(f"{mount.volume} on {target}: {problem}")
            else:
                await trio.sleep(POLL)
        self._problems[target] = ""

    async def _probe(self, target: str) -> str:
        """Probe a mount.  A fenced one is `FENCED` even if it has died or is gone since."""
        if self._backend.fence_reason(target):
            return FENCED
        problem = await self._backend.probe(target)
        return FENCED if self._backend.fence_reason(target) else problem  # It may be so by now.

    async def _is_starting(self, target: str, problem: str) -> bool:
        """Whether the previous service started a mount process that is still starting."""
        # The young process of a fenced mount may have taken it over, and will never replace it.
        if target not in self._inherited or problem == FENCED:
            return False
        process = await self._backend.find(target)
        if process is None or process.age > START_TIMEOUT:
            self._inherited.discard(target)
        return target in self._inherited

    def _begin_watching(self, target: str) -> None:
        assert self._nursery is not None  # noqa: S101 - `run` has begun
        scope = self._watches[target] = trio.CancelScope()
        self._nursery.start_soon(self._watch, target, scope)

    async def _watch(self, target: str, scope: trio.CancelScope) -> None:
        """Remount the target when it dies, and unmount it if it is marked as leaving.

        The service notices a dead mount at once. It checks the others every 10 s, or less often if
        there are more than 40.
        """
        backoff = FIRST_BACKOFF
        with scope:
            while True:
                # A probe makes the mount busy and would fail an unmount, so it takes the lock too.
                async with self._locked(target):
                    healthy = await self._reconcile(target)
                if healthy:
                    backoff = FIRST_BACKOFF
                    await self._watch_process(target)
                else:
                    await trio.sleep(backoff)
                    backoff = min(2 * backoff, MAX_BACKOFF)

    async def _reconcile(self, target: str) -> bool:
        """Reconcile one target once; returns False on failure.  The caller holds the lock."""
        entry = self._mount_list.entries[target]
        try:
            if entry.leaving:
                await self._unmount(target)
                return True
            await self._backend.end_unused_fenced(target)
            problem = await self._probe(target)
            if problem in (GONE, DEAD):
                log.warning("%r: %s; mounting it again", entry.mount, problem)
                await self._ensure_mounted(
                    target, entry.mount, trio.current_time() + REMOUNT_TIMEOUT, soft=True
                )
            else:
                self._note(target, problem)
        except DfsError as e:
            self._note(target, str(e))
            return False
        if self._take_over is not None:
            try:
                await self._take_over(target, entry.mount)
            except DfsError as e:
                log.warning("cannot take over %r yet: %s", entry.mount, e)
                return False
        return True

    async def _watch_process(self, target: str) -> None:
        """Sleep until the next probe is due, or until the mount process exits."""
        with trio.move_on_after(self._probe_interval):
            process = self._processes.get(target) or await self._backend.find(target)
            if process is None:
                await trio.sleep(PROBE_INTERVAL)
                return
            self._processes[target] = process
            await process.wait_ended()
            self._processes.pop(target, None)

    def _note(self, target: str, problem: str) -> None:
        if problem and problem != self._problems.get(target):
            log.warning("%s: %s", target, problem)
        if target in self._mount_list.entries:
            self._problems[target] = problem


def _check_same_request(entry: MountListEntry, mount: MountRequest) -> None:
    """Raise `AlreadyExists` unless the requests are equal, apart from their secrets' content."""
    there = entry.mount
    names = [f.name for f in fields(MountRequest) if f.name not in (*SECRETS, "target")]
    differences = [name for name in names if getattr(there, name) != getattr(mount, name)]
    if entry.secret != (mount.credential is not None):
        differences.append("credential")
    if differences:
        raise AlreadyExists(
            f"{mount.target} has another mount, {there!r}, which differs"
            f" in {', '.join(differences)}: detach it first"
        )
