"""The checks of `dfs doctor` that need no cluster."""

import re
import resource
import shlex
import stat
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

import trio

from dfs.admin.mounting.mounts import is_dead
from dfs.base.formatting import count
from dfs.block.lifetime import has_failed
from dfs.block.stack import BlockStack, stack_of
from dfs.monitor.report import Severity
from dfs.mounts.mount_users import is_stopped, pids
from dfs.mounts.serving import mount_point
from dfs.system.vfs.fuse_support import mount_obstacle
from dfs.system.vfs.mountinfo import KIND, mounts

OLDEST_KERNEL = (5, 14)  # the first with FUSE 7.34, `dfs.fuse.protocol.OLDEST`
FEWEST_FILES = 4096  # the kernel's default hard limit
MOUNT_TIMEOUT = 5.0  # seconds for a mount to answer


class LocalCheckJson(TypedDict):
    """The JSON form of a `LocalCheck`."""

    name: str
    summary: str
    severity: str
    remedy: str
    details: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LocalCheck:
    """The outcome of one check of this machine."""

    name: str
    summary: str
    severity: Severity | None = Severity.OK  # None if the check could not be made
    remedy: str = ""
    details: tuple[str, ...] = ()

    @property
    def status(self) -> str:
        """OK, WARNING, ERROR or SKIPPED."""
        return "SKIPPED" if self.severity is None else self.severity.name

    def as_json(self) -> LocalCheckJson:
        """The form that `--json` prints."""
        return {
            "name": self.name,
            "summary": self.summary,
            "severity": self.status,
            "remedy": self.remedy,
            "details": self.details,
        }


def check_kernel(release: str) -> LocalCheck:
    """Check that a kernel, named as by `uname -r`, can mount volumes."""
    if tuple(map(int, re.findall(r"\d+", release)[:2])) >= OLDEST_KERNEL:
        return LocalCheck("kernel", f"Linux {release}")
    remedy = "Upgrade to Linux {}.{} or later.".format(*OLDEST_KERNEL)
    return LocalCheck("kernel", f"Linux {release} is too old for mounts", Severity.WARNING, remedy)


def check_fuse() -> LocalCheck:
    """Check that this process can mount, with a trial mount."""
    if obstacle := mount_obstacle():
        remedy = f"To mount volumes, {obstacle.remedy}. Everything else works without that."
        return LocalCheck("fuse", obstacle.cause, Severity.WARNING, remedy)
    return LocalCheck("fuse", "a trial mount succeeded")


def check_file_limit() -> LocalCheck:
    """Check the hard limit of open files, to which daemons raise their soft limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    summary = f"a process may open {hard} files"
    if hard >= FEWEST_FILES:
        return LocalCheck("file-limit", summary)
    remedy = f"Raise `nofile` to at least {FEWEST_FILES} in /etc/security/limits.conf."
    return LocalCheck("file-limit", summary, Severity.WARNING, remedy)


def check_config(path: Path | None, problems: list[str]) -> LocalCheck:
    """Report the errors of the configuration file."""
    if not problems:
        return LocalCheck(
            "config", f"{path} is valid" if path else "there is no configuration file"
        )
    remedy = "Correct the file, because daemons and mounts refuse to start with it."
    summary = f"{path} has {count(len(problems), 'error')}"
    return LocalCheck("config", summary, Severity.ERROR, remedy, tuple(problems))


def check_permissions(secret_files: Iterable[Path]) -> LocalCheck:
    """Check that credentials and key files exist, and are closed to other users."""
    problems = []
    seen = 0
    for path in dict.fromkeys(secret_files):
        try:
            mode = path.stat().st_mode
        except PermissionError:
            continue  # it is in another user's private directory
        except OSError as e:
            problems.append(f"{path}: {e.strerror}")
            continue
        seen += 1
        if stat.S_ISREG(mode) and mode & (stat.S_IROTH | stat.S_IWOTH):
            problems.append(f"{path} is open to all users (mode {stat.S_IMODE(mode):o})")
    if not problems:
        return LocalCheck("secrets", f"checked the permissions of {count(seen, 'file')}")
    summary = "some credentials or key files are exposed or missing"
    remedy = "Run `chmod o= FILE` on exposed files, and restore missing ones."
    return LocalCheck("secrets", summary, Severity.WARNING, remedy, tuple(problems))


async def check_mounts() -> LocalCheck:
    """Find the mounts whose process has ended or is stopped.

    A mount whose process is known is not accessed, because it blocks while it has no quorum.
    """
    devices = {mount.point: mount.device for mount in mounts() if mount.kind == KIND}
    servers = {pid: point for pid in pids() if (point := mount_point(pid)) and point in devices}
    served = {devices[point] for point in servers.values()}
    targets = {mount.point: stack for mount in mounts() if (stack := stack_of(mount))}
    images = {stack.image_device for stack in targets.values()}  # They end with their targets.
    problems = [
        f"the process of {point} is stopped: kill -CONT {pid}"
        for pid, point in servers.items()
        if is_stopped(pid)
    ]

    async def probe(point: str) -> None:
        with trio.move_on_after(MOUNT_TIMEOUT):
            if await trio.to_thread.run_sync(is_dead, Path(point), abandon_on_cancel=True):
                problems.append(
                    f"the process of {point} has ended: dfs umount {shlex.quote(point)}"
                )
            return
        problems.append(f"{point} does not answer: dfs umount --lazy {shlex.quote(point)}")

    async def probe_block(point: str, stack: BlockStack) -> None:
        with trio.move_on_after(MOUNT_TIMEOUT):
            if await trio.to_thread.run_sync(has_failed, stack, abandon_on_cancel=True):
                problems.append(
                    f"the device of {point} has failed: dfs umount {shlex.quote(point)}"
                )
            return
        problems.append(f"{point} does not answer: dfs umount --lazy {shlex.quote(point)}")

    async with trio.open_nursery() as nursery:
        for point, stack in targets.items():
            nursery.start_soon(probe_block, point, stack)
        for point, device in devices.items():
            if device not in served | images:
                nursery.start_soon(probe, point)
    if not problems:
        return LocalCheck("mounts", f"{count(len(devices), 'mount')}, none of them dead")
    remedy = "Run these commands. A supervisor restarts a mount process by itself."
    return LocalCheck(
        "mounts", "some mounts do not work", Severity.ERROR, remedy, tuple(sorted(problems))
    )
