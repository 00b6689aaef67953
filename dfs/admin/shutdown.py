"""The stop command of dfs-shutdown.service, which makes mounts outlive the programs that write.

systemd stops units in parallel unless they are ordered, and most programs declare no order with a
mount. Open files do not identify the writers either, because a program may open its file only after
SIGTERM. This command therefore waits until systemd has nothing else left that it can stop.

The daemons, the network, the gateway and the mount services are ordered before the unit, so they
keep running meanwhile. Other mounts wait by themselves (`dfs.system.shutdown_phase`): the mount
process puts off SIGTERM, and the helper of umount(8) puts off the unmount of an fstab entry.
"""

import contextlib
import logging
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path

from dfs.block.stack import stack_of
from dfs.mounts.mount_users import describe_process, loop_devices, pids, using_processes
from dfs.mounts.serving import mount_point
from dfs.mounts.upload_note import is_uploading
from dfs.system.command_line import command_line
from dfs.system.shutdown_phase import (
    LINK,
    POLL,
    ShutdownPhase,
    control_group,
    is_shutting_down,
    publish_phase,
    systemctl,
)
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import BLOCK_KIND, KIND, mounts

log = logging.getLogger(__name__)

UNIT = "dfs-shutdown.service"
MOUNT_SERVICES = ("dfs-mount@", "dfs-mounts.")  # they end their own mounts afterwards
HIERARCHIES = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd")
# Seconds. Their sum is below the unit's TimeoutStopSec.
UNITS_TIMEOUT, PROCESSES_TIMEOUT, SYNC_TIMEOUT, MOUNTS_TIMEOUT = 1200.0, 90.0, 60.0, 140.0


def main() -> None:
    """Wait for the programs and end the mounts, if the machine is shutting down."""
    if not is_shutting_down():
        publish_phase(ShutdownPhase.ABSENT)
        return
    publish_phase(ShutdownPhase.PROGRAMS)
    latest = time.monotonic() + UNITS_TIMEOUT + PROCESSES_TIMEOUT
    try:
        _adopt(_with_descendants(_unmanaged_mounts()))
        wait_for_units()
        _terminate(_remaining_users(), PROCESSES_TIMEOUT)
        sync_mounts(spare=latest - time.monotonic())
    finally:
        publish_phase(ShutdownPhase.MOUNTS)
        _terminate(_unmanaged_mounts(), MOUNTS_TIMEOUT)
        publish_phase(ShutdownPhase.DONE)


def _stop_jobs() -> dict[str, str]:
    """Return the state, `running` or `waiting`, of each unit that systemd has yet to stop."""
    rows = map(str.split, systemctl("list-jobs", "--no-legend", "--full").splitlines())
    # The columns are the job's ID, its unit, its type and its state.
    return {row[1]: row[3] for row in rows if row[2:3] == ["stop"]}


def wait_for_units() -> None:
    """Wait until no other unit that may write is stopping, and none is about to."""
    previous: dict[str, str] = {}
    # These are the types of mount units. Without an answer, a wait could deadlock.
    ours = (KIND, BLOCK_KIND, "dfs", "")

    @cache
    def is_awaited(unit: str) -> bool:
        if unit.endswith(".mount"):  # Ours wait for this command. Others may be stored in ours.
            return systemctl("show", "--value", "--property=Type", "--", unit) not in ours
        return unit != UNIT and unit.endswith((".service", ".scope", ".socket"))

    def pending() -> list[str]:
        nonlocal previous
        jobs = _stop_jobs()
        # No job runs between the end of one and the start of the next. A list without this unit
        # means that systemd has not answered.
        settled = jobs == previous and UNIT in jobs
        previous = jobs
        running = [unit for unit, state in jobs.items() if state == "running" and is_awaited(unit)]
        return running or ([] if settled else ["systemd"])

    _wait(pending, UNITS_TIMEOUT)


def sync_mounts(spare: float = 0.0) -> None:
    """Commit now: disk images may be unmounted too late, and a VPN stops after this unit.

    The timeout pauses for up to `spare` seconds while a mount is sending data.
    """
    ours = [m for m in mounts() if m.kind == KIND and "ro" not in m.options.split(",")]
    commands = [["sync", "--", m.point] for m in ours]  # An fsync of the root commits all files.
    if any(map(loop_devices, ours)):
        commands.append(["sync"])  # An image's file system ends this with an fsync of the image.
    children = {" ".join(c): subprocess.Popen(c) for c in commands}  # noqa: S603 - no shell

    def pending() -> list[str]:
        return [name for name, child in children.items() if child.poll() is None]

    _wait(pending, SYNC_TIMEOUT, spare)
    # In a hard mount they can outlast SIGKILL, and systemd would wait for them in this unit.
    _move([children[name].pid for name in pending()], "")
    for child in children.values():
        child.kill()


def _mount_processes() -> list[int]:
    return [pid for pid in pids() if mount_point(pid) is not None]


def _unmanaged_mounts() -> list[int]:
    """Return the mount processes that neither a dfs service nor a container engine will end.

    A process that cannot see `LINK` under its own root is taken to be in a container.
    """
    services = {unit for unit in _stop_jobs() if unit.startswith(MOUNT_SERVICES)}
    return [
        pid
        for pid in _mount_processes()
        if control_group(pid).name not in services and os.path.lexists(f"/proc/{pid}/root{LINK}")
    ]


def _with_descendants(parents: Iterable[int]) -> list[int]:
    found = list(parents)
    for pid in found:  # This also visits the children that the loop appends.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
            for task in Path(f"/proc/{pid}/task").iterdir():
                found.extend(map(int, (task / "children").read_text().split()))
    return found


def _adopt(processes: list[int]) -> None:
    """Move processes into this unit, so that their sessions neither wait for them nor kill them."""
    _move(processes, str(control_group()))


def _move(processes: list[int], group: str) -> None:
    """Move processes into a control group. The group "" is the root, outside all units."""
    files = [Path(f"{root}{group}/cgroup.procs") for root in HIERARCHIES]
    for file in filter(pathcheck.exists, files):
        for pid in processes:
            try:
                file.write_text(str(pid))
            except OSError as e:
                log.warning("cannot move process %d to %s: %s", pid, file.parent, e.strerror)


def _remaining_users() -> set[int]:
    """Return the processes that use a mount and have outlived their unit, as cron jobs do."""
    ours = [mount for mount in mounts() if mount.kind == KIND or stack_of(mount)]
    found = {pid for mount in ours for pid in using_processes(mount)}
    found -= {1, *_with_descendants(_mount_processes())}
    jobs = _stop_jobs()
    return {pid for pid in found if control_group(pid).name not in jobs}


def _terminate(processes: Iterable[int], timeout: float) -> None:
    names = {pid: f"process {describe_process(pid)}" for pid in processes}
    for pid in names:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
            os.kill(pid, signal.SIGCONT)

    def pending() -> list[str]:
        nonlocal names
        names = {pid: name for pid, name in names.items() if any(command_line(pid))}
        return [*names.values()]

    _wait(pending, timeout)
    for pid in names:  # systemd would wait for an adopted process for another TimeoutStopSec
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def _wait(pending: Callable[[], list[str]], timeout: float, spare: float = 0.0) -> None:
    end = time.monotonic() + timeout
    latest = end + spare
    reported = ""
    while names := ", ".join(pending()):
        if end < latest and is_uploading(_with_descendants(_mount_processes())):
            end = min(latest, time.monotonic() + timeout)
        if time.monotonic() > end:
            log.error("gave up waiting for %s after %g s: writes may be lost", names, timeout)
            return
        if names != reported:
            log.info("waiting for %s", names)
            reported = names
        time.sleep(POLL)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    main()
