"""Carries out the driver's orders in the backup pod, which alone has the keys of the targets."""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

import trio

from dfs.admin.backups import targets
from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.contents import ByteProgress
from dfs.admin.backups.job import describe_error
from dfs.admin.backups.locking import locked
from dfs.admin.backups.restoring import stage_chain
from dfs.base.formatting import human_size, local_time
from dfs.client.backup.target import MakeChunks
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.connect import Cluster
from dfs.client.registry import Registry
from dfs.client.session.naming import make_session_name
from dfs.csi.restores.annotations import BACKUP, NO_BACKUP, USE_OLDER
from dfs.csi.restores.lookup import VolumeBackup
from dfs.csi.restores.orders import (
    FAILED,
    NOT_NEEDED,
    RESTORING,
    OrderStatus,
    OrderTable,
    RestoreReport,
    RestoreTask,
)
from dfs.csi.restores.selection import BackupSelector, OpenFolder
from dfs.csi.restores.staging import ClaimStaging
from dfs.errors import (
    AlreadyExists,
    Corrupt,
    DfsError,
    DiskFull,
    Forbidden,
    InUse,
    NotFound,
    leaves,
)

log = logging.getLogger("dfs.backup")

POLL = 2.0  # seconds between the checks for new orders
RESCAN = 300.0  # seconds; a driver may have died before it changed the version
RETRY = 30 * 10**9  # ns after a failure
RECHECK = 600 * 10**9  # ns after a success that the driver has not taken up
# After damage or a lack of space, each attempt may download the whole chain in vain. The pause is
# then this many times as long as the attempt.
REST_FACTOR = 20
MAX_REST = 86400 * 10**9  # ns
REPORT_INTERVAL = 5.0  # seconds
RESTORES = 2  # at a time
LOOKUPS = 4  # at a time; they never wait for a restore
PROGRESS_STEP = 10  # percent; each step is an event


class DueOrders:
    """Watches for orders that need work. This opens no session."""

    def __init__(self, cluster: Cluster, *, timeout: float) -> None:
        self._cluster = cluster
        self._table = OrderTable(cluster, timeout=timeout)
        self._version: tuple[bytes, ...] = ()
        self._scanned_at = -inf
        self._volumes: list[str] = []

    async def read(self) -> list[OrderStatus]:
        """Return the orders that have ended, and those that are unfinished and may be tried."""
        version = await self._table.version()
        clock = self._cluster.clock
        if version != self._version or (version and clock.monotonic() > self._scanned_at + RESCAN):
            self._volumes = await self._table.volumes()
            self._version = version
            self._scanned_at = clock.monotonic()
        found = [status for volume in self._volumes if (status := await self._table.get(volume))]
        self._volumes = [status.order.task.volume for status in found]
        now = await cluster_now(self._cluster) if found else 0
        return [status for status in found if _is_due(status, now)]

    async def wait(self) -> None:
        """Return when an order needs work."""
        while not await self.read():  # noqa: ASYNC110 - The KV store has no notifications.
            await trio.sleep(POLL)


def _is_due(status: OrderStatus, now: int) -> bool:
    return status.order.until <= now or status.report is None or status.report.retry_at <= now


@dataclass(slots=True)
class _Attempt:
    task: RestoreTask
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    has_backup: bool = False  # see `RestoreReport`


class RestoreWorker:
    """Works on orders, each under the lock of its volume. Any number of workers may run."""

    def __init__(
        self,
        volumes: Registry,
        make_chunks: MakeChunks,
        read_keys: Callable[[], AgeIdentities],
        *,
        open_folder: OpenFolder = targets.open_target,
    ) -> None:
        self._volumes = volumes
        self._make_chunks = make_chunks
        self._read_keys = read_keys
        self._open_folder = open_folder
        self._table = OrderTable(volumes.cluster, timeout=volumes.session.deadline)
        self._by = make_session_name("restore", volumes.cluster.clock.time_ns())
        self._restores = trio.CapacityLimiter(RESTORES)
        self._lookups = trio.CapacityLimiter(LOOKUPS)
        self._attempts: dict[str, _Attempt] = {}  # by volume
        self._has_failed = False

    async def run(self, is_outdated: Callable[[], bool] = lambda: False) -> None:
        """Work until no attempt is running, or until the process `is_outdated` and one fails.

        Orders that arrive meanwhile are included.
        """
        cluster = self._volumes.cluster
        orders = DueOrders(cluster, timeout=self._volumes.session.deadline)
        async with trio.open_nursery() as nursery:
            while True:
                for status in await orders.read():
                    self._start_or_cancel(nursery, status, await cluster_now(cluster))
                await trio.sleep(POLL)
                if not self._attempts or (self._has_failed and is_outdated()):
                    nursery.cancel_scope.cancel()
                    return

    def _start_or_cancel(self, nursery: trio.Nursery, status: OrderStatus, now: int) -> None:
        task = status.order.task
        if (running := self._attempts.get(task.volume)) is None:
            attempt = self._attempts[task.volume] = _Attempt(task)
            nursery.start_soon(self._attempt, attempt)
        elif running.task != task or status.order.until <= now:
            running.scope.cancel()

    async def _attempt(self, attempt: _Attempt) -> None:
        volume = attempt.task.volume
        try:
            async with locked(self._volumes, f"volume {volume}"):
                # Another worker may have finished, or the driver changed the order.
                status = await self._table.get(volume)
                now = await cluster_now(self._volumes.cluster)
                if status is None or status.order.task != attempt.task or not _is_due(status, now):
                    return
                if status.order.until <= now:
                    await ClaimStaging(self._volumes, attempt.task).discard(self._by)
                    await self._table.delete(status)
                    return
                attempt.has_backup = status.report is not None and status.report.has_backup
                with attempt.scope:
                    await self._table.report(volume, await self._outcome(attempt))
        except InUse as e:
            log.debug("claim %s is left to another worker: %s", attempt.task.claim, e)
        except DfsError as e:  # The order stays due, and other claims go on.
            log.warning("claim %s: %s", attempt.task.claim, e)
        finally:
            del self._attempts[volume]

    async def _outcome(self, attempt: _Attempt) -> RestoreReport:
        """A success is checked again too, because an operator may delete the staging volume."""
        task = attempt.task
        began = await cluster_now(self._volumes.cluster)
        try:
            state = RESTORING if await self._fill(attempt) else NOT_NEEDED
        except Exception as e:  # Even a bug must show on the claim, and not stop other claims.
            self._has_failed = True
            text = describe_error(e)
            causes = [*leaves(e)]
            is_bug = not all(isinstance(cause, DfsError) for cause in causes)
            log.warning("claim %s is not restored: %s", task.claim, text, exc_info=is_bug)
            if any(isinstance(cause, Forbidden) for cause in causes):
                text += "; the backup pod takes its keys and `backup.key` from its Secret"
            now = await cluster_now(self._volumes.cluster)
            rest = RETRY
            if any(isinstance(cause, _ChainDamaged | DiskFull) for cause in causes):
                # Its data would only keep the disks full for the other volumes.
                await ClaimStaging(self._volumes, task).discard(self._by)
                rest += min(REST_FACTOR * (now - began), MAX_REST)
                text += "; a claim that is created again is tried again at once"
            return RestoreReport(task.token, FAILED, text, now + rest, attempt.has_backup)
        retry_at = await cluster_now(self._volumes.cluster) + RECHECK
        text = "the restore is complete"
        return RestoreReport(task.token, state, text, retry_at, attempt.has_backup)

    async def _fill(self, attempt: _Attempt) -> bool:
        """Return False if the claim needs no backup."""
        task = attempt.task
        staging = ClaimStaging(self._volumes, task)
        if await staging.sealed() is not None:
            return True
        # The seal is read first, because the driver may rename the staging volume at any time.
        if any(info.name == task.volume for info in await self._volumes.list()):
            return True
        keys = self._read_keys()
        async with self._lookups:
            found = await BackupSelector(self._volumes, task, self._open_folder, keys).select()
        if found is not None:
            attempt.has_backup = True
            await self._restore(task, staging, found, keys)
        elif attempt.has_backup:
            raise NotFound(
                f"the backups of the claim have expired: for an empty volume, set {BACKUP} to"
                f" {NO_BACKUP} until the claim is bound"
            )
        return found is not None

    async def _restore(
        self, task: RestoreTask, staging: ClaimStaging, found: VolumeBackup, keys: AgeIdentities
    ) -> None:
        backup = found.chain[-1]
        description = f"backup {backup.name}"
        if backup.time:
            description += f" of {local_time(backup.time)}"
        progress = _Progress(description)
        await staging.unseal()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_reporting, task, progress)
            async with self._restores:
                damage = await self._stage(task, staging, found, keys, progress)
            nursery.cancel_scope.cancel()
        if damage:
            raise _ChainDamaged(
                f"{damage}: {USE_OLDER}, or save what is intact with `dfs backup restore --volume`"
            )
        await staging.seal(description)
        log.info("claim %s has the data of %s", task.claim, description)

    async def _stage(
        self,
        task: RestoreTask,
        staging: ClaimStaging,
        found: VolumeBackup,
        keys: AgeIdentities,
        progress: _Progress,
    ) -> str:
        async def stage() -> str:
            return await stage_chain(
                self._volumes,
                task.volume,
                found.store,
                found.chain,
                self._make_chunks,
                keys,
                by=self._by,
                progress=ByteProgress(progress.expect, progress.advance),
            )

        try:
            return await stage()
        except AlreadyExists:  # An earlier task, or an earlier backup, has left other data.
            await staging.discard(self._by)
            return await stage()

    async def _keep_reporting(self, task: RestoreTask, progress: _Progress) -> None:
        reported = ""
        while True:
            if (text := progress.describe()) != reported:
                report = RestoreReport(task.token, RESTORING, text, has_backup=True)
                try:
                    await self._table.report(task.volume, report)
                    reported = text
                except DfsError as e:  # The restore may survive the outage.
                    log.warning("the progress of claim %s is not stored: %s", task.claim, e)
            await trio.sleep(REPORT_INTERVAL)


class _ChainDamaged(Corrupt):
    """The backups of the claim's volume cannot give its complete state."""


@dataclass(slots=True)
class _Progress:
    description: str
    total: int = 0
    done: int = 0

    def expect(self, size: int) -> None:
        self.total = size
        self.done = 0

    def advance(self, size: int) -> None:
        self.done += size

    def describe(self) -> str:
        if not self.total:
            return f"{self.description} waits for its turn"
        percent = min(100, 100 * self.done // self.total) // PROGRESS_STEP * PROGRESS_STEP
        return f"restoring {self.description}: {percent} % of {human_size(self.total)}"
