"""Reports the fenced mounts of this machine to their clusters; see `dfs.mounts.conflict_sessions`.

A mount cannot do that itself.  Its process may be dead, and the cluster refuses an evicted client.
"""

import contextlib
import logging
import re
from pathlib import Path
from typing import NamedTuple

import trio

from dfs.errors import DfsError
from dfs.mountservice.machine import LocalMountBackend
from dfs.mountservice.manager import MountManager
from dfs.mountservice.mount import MountRequest

log = logging.getLogger(__name__)

POLL = 2.0  # seconds between the searches for fenced mounts
RETRY = 5.0  # seconds between the attempts to open a session
# The cgroup of a pod.  Kubelet's systemd driver writes the UID with underscores.
_POD = re.compile(r"pod([0-9a-f]{8}(?:[-_][0-9a-f]{4}){3}[-_][0-9a-f]{12})")


class FenceReport(NamedTuple):
    """What one session reports: a target, or a pod that has a fenced mount of that target."""

    target: str
    pod: str = ""  # its UID


def pod_of(cgroups: str) -> str:
    """Return the UID of a process's pod from the text of /proc/PID/cgroup, or ""."""
    found = _POD.findall(cgroups)
    return found[-1].replace("_", "-") if found else ""


class FenceReporter:
    """Keeps a session open for each report."""

    def __init__(self, manager: MountManager, machine: LocalMountBackend) -> None:
        self._manager = manager
        self._machine = machine

    async def run(self) -> None:
        """Report until cancelled."""
        running: dict[FenceReport, trio.CancelScope] = {}
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(POLL)
                try:
                    wanted = await self._wanted()
                except DfsError as e:
                    log.warning("the containers of fenced mounts cannot be found: %s", e)
                    continue
                for report in running.keys() - wanted.keys():
                    running.pop(report).cancel()
                for report in wanted.keys() - running.keys():
                    running[report] = trio.CancelScope()
                    nursery.start_soon(self._keep_open, report, wanted[report], running[report])

    async def _wanted(self) -> dict[FenceReport, MountRequest]:
        wanted = {}
        for target, mount in self._manager.fenced().items():
            wanted[FenceReport(target)] = mount
            for pid in await self._machine.holders(target):
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has ended.
                    cgroups = await trio.Path(f"/proc/{pid}/cgroup").read_text(errors="replace")
                    wanted[FenceReport(target, pod_of(cgroups))] = mount
        return wanted

    async def _keep_open(
        self, report: FenceReport, mount: MountRequest, scope: trio.CancelScope
    ) -> None:
        volume = mount.volume.partition(":")[0]
        last = ""
        with scope:
            while True:
                try:
                    await _report(self._machine.access_file(report.target, mount), volume, report)
                except* DfsError as group:
                    if (problem := str(group.exceptions[0])) != last:
                        log.info("the fence of %s is not reported yet: %s", report.target, problem)
                    last = problem
                await trio.sleep(RETRY)


async def _report(file: Path, volume: str, report: FenceReport) -> None:
    """Keep a session open until it has ended for good, as in a further fence of this host."""
    # Most services never need the client.
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume
    from dfs.client.session.naming import make_session_name
    from dfs.client.session.session import open_session
    from dfs.mounts.conflict_sessions import FENCED_POD, ConflictReport

    where = report.target.encode(errors="replace").decode()  # A path is any bytes.
    what = FENCED_POD + report.pod if report.pod else f"{ConflictReport.FENCED.value}mount {where}"
    async with reached(file, name="dfs mount-service") as cluster:
        info, _ = await find_volume(cluster, volume)
        name = make_session_name(what, cluster.clock.time_ns())
        async with open_session(cluster, info.volume_id, mode="ro", name=name) as idle:
            idle.set_open_orphans_source(tuple)  # It keeps no deleted file alive.
            idle.follow_on_demand(lambda: False)
            while not idle.has_ended:  # noqa: ASYNC110 - the end is rare, and not urgent
                await trio.sleep(RETRY)
