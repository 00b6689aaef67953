"""`ClusterMonitor`, which polls a cluster, evaluates its health checks and logs their changes.

A poll collects what it reads in one `ClusterObservation`, called `seen`, and then evaluates the
checks on it. `has_quorum` refers to the system volume, which holds the registry of all volumes.
"""

import logging
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from dfs.admin import machine
from dfs.admin.backups.documents import ALL_VOLUMES
from dfs.admin.backups.policies import PolicyWatcher
from dfs.admin.status import ask_daemons
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.cluster import gc_pause
from dfs.client.connect import Cluster
from dfs.client.registry import CREATED
from dfs.client.states import CLUSTER_BACKUP
from dfs.errors import DeadlineExceeded, DfsError, Forbidden
from dfs.monitor.disk_locations import DiskLocations
from dfs.monitor.granted_sessions import read_granted_sessions
from dfs.monitor.health.checks import evaluate, movements
from dfs.monitor.health.directory_checks import DirectoryWatch
from dfs.monitor.held_bytes import HeldBytesWatch
from dfs.monitor.histories import HistoryWatch
from dfs.monitor.loss_audit import LossAudit
from dfs.monitor.lost_files import LostFileSearch
from dfs.monitor.mutes import Mutes, read_mutes
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.replicas import TIMEOUT, best_replicas
from dfs.monitor.report import BackupSummary, Check, CheckEvent, ClusterReport, VolumeSummary
from dfs.monitor.rotating_users import RotationWatch
from dfs.monitor.volume_states import assign_states
from dfs.monitor.volumes import VolumeTracker

log = logging.getLogger(__name__)

READ_TIMEOUT = 15.0  # seconds for each part of a poll
FIRST_SEARCH, SEARCH = 10.0, 2.0  # seconds of a poll for audits, and again for naming lost files
MAX_EVENTS = 500


class ClusterMonitor:
    """Observes one cluster. Calls of `poll` must not overlap."""

    def __init__(self, cluster: Cluster, file: Path | None = None) -> None:
        """With the cluster file, the monitor also knows how this machine keeps its disks."""
        self.audit = LossAudit(cluster)
        self.disks = DiskLocations(cluster, file)
        self._uses_systemd = file is not None and file.parent == machine.ETC
        self.events: deque[CheckEvent] = deque(maxlen=MAX_EVENTS)  # oldest first
        self._cluster = cluster
        self._volumes = VolumeTracker(cluster)
        self._directories = DirectoryWatch(cluster)
        self._held_bytes = HeldBytesWatch(cluster)
        self._histories = HistoryWatch(cluster)
        self._rotations = RotationWatch(cluster)
        self._policies = PolicyWatcher(cluster, timeout=TIMEOUT)
        self._backups: list[BackupSummary] = []
        self._mutes: Mutes = {}
        self._gc_paused_since = 0
        self._search: LostFileSearch | None = None
        # The checks that the previous poll raised, by code; None before the first poll.
        self._raised: dict[str, Check] | None = None

    async def poll(self) -> ClusterReport:
        """Return the current report. It opens no session and writes nothing.

        Failures become checks instead of exceptions. What cannot be read keeps its last value.
        """
        seen = await self._observe()
        now = seen.time
        status = seen.status
        has_quorum = status["registry_available"]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._assess, seen, FIRST_SEARCH if self._raised is None else SEARCH)
            if has_quorum:
                nursery.start_soon(_attempt, seen, "backups", self._read_backups)
                nursery.start_soon(_attempt, seen, "mutes", self._read_mutes)
                nursery.start_soon(_attempt, seen, "garbage collection", self._read_gc_pause)
                nursery.start_soon(_attempt, seen, "history", self._histories.update)
                nursery.start_soon(_attempt, seen, "users", self._rotations.update)
            await self.disks.fill_in(seen, has_quorum=has_quorum)
        seen.backups, seen.mutes = self._backups, self._mutes
        seen.gc_paused_since = self._gc_paused_since
        seen.rotating_users = self._rotations.users
        seen.expired_early = self._volumes.expired_early
        policies = defaultdict(list)
        for backup in seen.backups:
            policies[backup.volume].append(backup)
        for volume in seen.volumes:
            volume.history = self._histories.summaries.get(bytes.fromhex(volume.id))
            volume.backups = policies[volume.name]
            for backup in policies[ALL_VOLUMES]:  # A new volume waits for the next run.
                reached = self._volumes.has_snapshot_by(volume, CLUSTER_BACKUP + backup.policy)
                last = backup.last_success if reached else None
                volume.backups.append(replace(backup, volume=volume.name, last_success=last))
        if listed := has_quorum and "volumes" not in seen.failures:
            await self._name_lost_files(seen)
            seen.failures.update(await self._held_bytes.update(seen.volumes))
            if quotas := self._volumes.directory_quotas:
                await _attempt(seen, "directories", partial(self._directories.check, quotas=quotas))
        elif isinstance(seen.failures.get("volumes"), Forbidden):
            await _attempt(seen, "clients", partial(read_granted_sessions, self._cluster))
        self._held_bytes.fill_in(seen.volumes)
        checks = self._track(evaluate(seen), now)
        return ClusterReport(now, status, checks, movements(seen), seen.volumes, seen.mutes, listed)

    async def volume_states(self) -> list[VolumeSummary]:
        """Return the volumes with their `health`, sooner than `poll`; none if they are unknown."""
        seen = await self._observe()
        await self._assess(seen, SEARCH)
        return seen.volumes

    async def _observe(self) -> ClusterObservation:
        answered = await ask_daemons(self._cluster)
        now = self._cluster.clock.time_ns() / 1e9
        return ClusterObservation(
            now, trio.current_time(), *answered, uses_systemd=self._uses_systemd
        )

    async def _assess(self, seen: ClusterObservation, seconds: float) -> None:
        """List the volumes, audit them for up to `seconds`, and decide their states."""
        if has_quorum := seen.status["registry_available"]:
            await _attempt(seen, "volumes", self._read_volumes)
        elif SYSTEM_VOLUME in best_replicas(seen) and not self._volumes.summaries():
            with trio.move_on_after(SEARCH):  # One replica can at least name the volumes.
                await _attempt(seen, "volumes", self._read_volumes)
        seen.volumes = self._volumes.summaries()
        await self.audit.update(seen, seconds if has_quorum else 0)
        assign_states(seen)
        model = seen.availability()  # The status omits journals whose replicas are all down.
        if not all(
            model.can_commit(bytes.fromhex(v.id)) for v in seen.volumes if v.state == CREATED
        ):
            seen.status["available"] = False

    async def _read_volumes(self, seen: ClusterObservation) -> None:
        if not any("volumes" in daemon.status for daemon in seen.daemons()):
            raise Forbidden("only operators may list the volumes of nodes")
        seen.failures.update(await self._volumes.update(best_replicas(seen)))

    async def _read_backups(self, _seen: ClusterObservation) -> None:
        self._backups = [
            BackupSummary(
                p.name, p.volume, p.target, p.last_success, p.late_at, p.error, p.record.damage
            )
            for p in await self._policies.read()
        ]

    async def _read_mutes(self, _seen: ClusterObservation) -> None:
        self._mutes = await read_mutes(self._cluster, timeout=TIMEOUT)

    async def _read_gc_pause(self, _seen: ClusterObservation) -> None:
        self._gc_paused_since = await gc_pause.paused_since(self._cluster, timeout=TIMEOUT)

    async def _name_lost_files(self, seen: ClusterObservation) -> None:
        """Continue the search for the files that use lost chunks, which can take several polls."""
        chunks, _ = seen.lost_chunks()
        unlisted = seen.unlisted_chunks()
        if not chunks:
            self._search = None
            return
        seconds = FIRST_SEARCH if self._search is None else SEARCH
        self._search = search = self._search or LostFileSearch(self._cluster)
        names = {bytes.fromhex(v.id): v.name for v in seen.volumes if v.state == CREATED}
        replicas = {key: at for key, at in best_replicas(seen).items() if key in names}
        with trio.move_on_after(seconds):
            failures = await search.advance(chunks, replicas, unlisted)
            seen.failures.update((names[key], error) for key, error in failures.items())
        seen.lost_files, seen.lost_files_complete = search.found(chunks, names, unlisted)

    def _track(self, checks: list[Check], now: float) -> list[Check]:
        """Record which subjects of each check are new or gone, and fill in `since`."""
        before = self._raised or {}
        after = {}
        for check in checks:
            if check.code in before:
                since = before[check.code].since or check.since
            else:
                since = check.since if self._raised is None else now
            after[check.code] = replace(check, since=since)
        # The first pass finds the subjects that are gone, and the second finds the new ones.
        for began, these, others in ((False, before, after), (True, after, before)):
            for code, check in these.items():
                same = others[code].details if code in others else {}
                if details := {k: v for k, v in check.details.items() if k not in same}:
                    event = CheckEvent(now, began, replace(check, details=details))
                    self.events.append(event)
                    level = logging.WARNING if began and check.severity else logging.INFO
                    log.log(level, "health check %s", event)
        self._raised = after
        return [*after.values()]


async def _attempt(
    seen: ClusterObservation, what: str, read: Callable[[ClusterObservation], Awaitable[None]]
) -> None:
    """Run one part of a poll, and record its error or timeout in `seen.failures[what]`."""
    try:
        with trio.fail_after(READ_TIMEOUT):
            await read(seen)
    except trio.TooSlowError:
        seen.failures[what] = DeadlineExceeded(f"not read within {READ_TIMEOUT:g} s")
    except DfsError as e:
        seen.failures[what] = e
