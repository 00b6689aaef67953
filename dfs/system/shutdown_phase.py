"""How far a shutdown of the machine has come, as `dfs.admin.shutdown` publishes it.

The phase is the target of a symbolic link, which changes atomically and which all users can read.
"""

import logging
import os
import subprocess
from enum import StrEnum
from pathlib import Path, PurePosixPath

log = logging.getLogger(__name__)

LINK = Path("/run/dfs-shutdown")  # as in dfs-shutdown.service
POLL = 0.25  # seconds
ATTEMPTS = 3  # systemd's SIGTERM and SIGHUP for a unit can each hit a child that has just started


class ShutdownPhase(StrEnum):
    """The phases, in their order."""

    ABSENT = ""  # dfs-shutdown.service is not active, as in a container
    ARMED = "armed"  # it is active; a shutdown may just have begun
    PROGRAMS = "programs"  # it waits for programs to stop
    MOUNTS = "mounts"  # it waits for mounts to commit and exit
    DONE = "done"


def current_phase() -> str:
    """Return the value of the current `ShutdownPhase`."""
    try:
        return str(LINK.readlink())
    except FileNotFoundError, PermissionError:
        return ShutdownPhase.ABSENT


def publish_phase(phase: ShutdownPhase) -> None:
    """Enter a phase. Raises `OSError`."""
    if phase is ShutdownPhase.ABSENT:
        LINK.unlink(missing_ok=True)
        return
    new = LINK.with_suffix(".new")
    new.unlink(missing_ok=True)
    new.symlink_to(phase)
    new.replace(LINK)


def systemctl(*arguments: str, timeout: float | None = None) -> str:
    """Return the output of systemctl, or "" if it cannot run. Its errors go to stderr.

    Raises `subprocess.TimeoutExpired` after `timeout` seconds.
    """
    for _ in range(ATTEMPTS):
        try:
            done = subprocess.run(  # noqa: S603 - no shell
                ["systemctl", *arguments],  # noqa: S607 - the system's own
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                check=False,
                timeout=timeout,
            )
        except OSError as e:
            log.warning("cannot run systemctl: %s", e)
            break
        if done.returncode >= 0:
            return os.fsdecode(done.stdout).strip()
    return ""


def is_shutting_down() -> bool:
    """Whether the machine is shutting down, and dfs-shutdown.service takes part in that."""
    if current_phase() == ShutdownPhase.ARMED and systemctl("is-system-running") == "stopping":
        return True
    return current_phase() not in (ShutdownPhase.ABSENT, ShutdownPhase.ARMED)


def control_group(pid: int | str = "self") -> PurePosixPath:
    """Return the cgroup that systemd gave a process, which is named after its unit, or else `/`."""
    try:
        lines = os.fsdecode(Path(f"/proc/{pid}/cgroup").read_bytes()).splitlines()
    except FileNotFoundError, ProcessLookupError:
        lines = []
    groups = dict(line.split(":", 2)[1:] for line in lines)
    return PurePosixPath(groups.get("name=systemd") or groups.get("", "/"))


def must_outlive_programs(group: PurePosixPath) -> bool:
    """Whether this mount process, which started in `group`, must put off a request to stop.

    The main process of a service must not, because systemd would wait for it and then kill it.
    """
    if not is_shutting_down():
        return False
    if group.suffix != ".service":
        return True
    manager = "--user" if any(part.startswith("user@") for part in group.parts) else "--system"
    main = systemctl(manager, "show", "--value", "--property=MainPID", "--", group.name)
    return main not in ("", str(os.getpid()), str(os.getppid()))
