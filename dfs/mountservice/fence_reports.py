"""Reports fenced mounts and broken containers to their clusters (`dfs.mounts.conflict_sessions`).

A mount cannot do that itself.  Its process may be dead, and the cluster refuses an evicted client.
"""

import contextlib
import itertools
import logging
import time
from pathlib import Path
from typing import NamedTuple

import trio

from dfs.errors import ConfigError, DfsError
from dfs.mountservice.broken_containers import broken_containers
from dfs.mountservice.broken_containers import pod_of as pod_of  # COMPAT(0.5)
from dfs.mountservice.machine import LocalMountBackend
from dfs.mountservice.manager import MountManager
from dfs.mountservice.mount import MountRequest

log = logging.getLogger(__name__)

POLL = 2.0  # seconds between the searches
RETRY = 5.0  # seconds between the attempts to open a session
REST = 10  # times the CPU time of a search, which grows with the open files of the containers


class FenceReport(NamedTuple):
    """What one session reports: a fenced or refused target, or a broken container of a target."""

    target: str
    pod: str = ""  # its UID, for the failover controller
    container: str = ""  # its name, for health


class FenceReporter:
    """Keeps a session open for each report."""

    def __init__(self, manager: MountManager, machine: LocalMountBackend) -> None:
        self._manager = manager
        self._machine = machine
        self._broken: dict[str, dict[str, str]] = {}

    async def run(self) -> None:
        """Report until cancelled."""
        running: dict[FenceReport, trio.CancelScope] = {}
        async with trio.open_nursery() as nursery:
            cost = 0.0
            while True:
                await trio.sleep(POLL + REST * cost)
                began = time.process_time()
                try:
                    wanted = await self._wanted()
                except DfsError as e:
                    log.warning("broken containers cannot be found: %s", e)
                    continue
                cost = time.process_time() - began
                for report in running.keys() - wanted.keys():
                    running.pop(report).cancel()
                for report in wanted.keys() - running.keys():
                    running[report] = trio.CancelScope()
                    nursery.start_soon(self._keep_open, report, wanted[report], running[report])

    def broken_at(self, target: str) -> dict[str, str]:
        """Return `MountStatus.broken` for a requested target, as of the last search."""
        return self._broken.get(target, {})

    async def _wanted(self) -> dict[FenceReport, MountRequest]:
        wanted = {FenceReport(target): mount for target, mount in self._manager.fenced().items()}
        broken = {}
        for target, mount in self._manager.requests().items():
            if self._manager.refusal(target):  # New containers may be waiting for it.
                wanted[FenceReport(target)] = mount
            found = await broken_containers(self._manager, self._machine, target)
            broken[mount.target] = {container.key: why for container, why in found.items()}
            for container, why in found.items():
                if container.key not in self.broken_at(mount.target):
                    log.warning("%s needs a restart for %s: %s", container.name, mount.volume, why)
                wanted[FenceReport(target, container=container.name)] = mount
                if container.is_pod:
                    wanted[FenceReport(target, pod=container.key)] = mount
        self._broken = broken
        return wanted

    def _access_file(self, target: str, mount: MountRequest, attempt: int) -> Path:
        """The mount's credential may be revoked, so every second attempt uses the machine's."""
        from dfs.client.connect import ClusterRef  # Most services never need the client.

        own = self._machine.access_file(target, mount)
        if attempt % 2:
            with contextlib.suppress(ConfigError):  # The machine has no cluster file.
                general = self._machine.cluster_file(mount.cluster)
                if ClusterRef.load(general).cluster_id == ClusterRef.load(own).cluster_id:
                    return general
        return own

    def _delay(self, report: FenceReport) -> float:
        """A report gets through just when a new credential arrives, which also cures the mount."""
        return self._manager.recovery_time(report.target) if report.pod else 0

    async def _keep_open(
        self, report: FenceReport, mount: MountRequest, scope: trio.CancelScope
    ) -> None:
        volume = mount.volume.partition(":")[0]
        last = ""
        with scope:
            for attempt in itertools.count():
                try:
                    file = self._access_file(report.target, mount, attempt)
                    await _report(file, volume, report, self._delay(report))
                except* DfsError as group:
                    if (problem := str(group.exceptions[0])) != last:
                        log.info("the fence of %s is not reported yet: %s", report.target, problem)
                    last = problem
                await trio.sleep(RETRY)


async def _report(file: Path, volume: str, report: FenceReport, delay: float) -> None:
    """Keep a session open until it has ended for good, as in a further fence of this host."""
    # Most services never need the client.
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume
    from dfs.client.session.naming import make_session_name
    from dfs.client.session.session import open_session
    from dfs.mounts.conflict_sessions import FENCED_POD, ConflictReport

    where = report.target.encode(errors="replace").decode()  # A path is any bytes.
    if report.container:
        where = f"of {report.container}"
    what = FENCED_POD + report.pod if report.pod else f"{ConflictReport.FENCED.value}mount {where}"
    async with reached(file, name="dfs mount-service") as cluster:
        info, _ = await find_volume(cluster, volume)
        await trio.sleep(delay)
        name = make_session_name(what, cluster.clock.time_ns())
        async with open_session(cluster, info.volume_id, mode="ro", name=name) as idle:
            idle.set_open_orphans_source(tuple)  # It keeps no deleted file alive.
            idle.follow_on_demand(lambda: False)
            while not idle.has_ended:  # noqa: ASYNC110 - the end is rare, and not urgent
                await trio.sleep(RETRY)
