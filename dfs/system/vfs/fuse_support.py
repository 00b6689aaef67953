"""Finds out whether this process can mount FUSE file systems, and what it lacks if it cannot."""

import os
import shutil
import signal
import socket
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from dfs.errors import ConfigError

_DEVICE = "/dev/fuse"
_HELPER = "fusermount3"
_HELPER_TIMEOUT = 20.0  # seconds
_CAP_SYS_ADMIN = 1 << 21
_IN_CONTAINER = (
    "start the container with"
    " `--device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined`"
)


@dataclass(frozen=True, slots=True)
class MountObstacle:
    """Why this process cannot mount, and what the user can do about it."""

    cause: str
    remedy: str

    def __str__(self) -> str:
        """The cause and the remedy on one line."""
        return f"{self.cause}: {self.remedy}"


def check_system(device: str = _DEVICE) -> None:
    """Raise `ConfigError` if the device or fusermount3 is unavailable. This mounts nothing."""
    if obstacle := _missing_prerequisite(device):
        raise ConfigError(str(obstacle))


def mount_obstacle() -> MountObstacle | None:
    """Return what keeps this process from mounting, or None if it can mount.

    Only an attempt shows what seccomp, AppArmor and user namespaces allow, so this function
    mounts on a temporary directory for some milliseconds.
    """
    if obstacle := _missing_prerequisite(_DEVICE):
        return obstacle
    try:
        _mount_and_unmount()
    except subprocess.CalledProcessError as e:
        reason = "; ".join(e.stderr.splitlines()) or f"{_HELPER}: status {e.returncode}"
        return _missing_privilege() or MountObstacle(
            f"the system refused a trial mount ({reason})",
            f"allow mounts in the seccomp, AppArmor or SELinux policy, or {_IN_CONTAINER}",
        )
    except (OSError, subprocess.TimeoutExpired) as e:
        return _missing_privilege() or MountObstacle(
            f"a trial mount could not be made ({e})",
            f"check that TMPDIR names a writable directory and that `{_HELPER} -V` works",
        )
    return None


def _missing_prerequisite(device: str) -> MountObstacle | None:
    try:
        os.close(os.open(device, os.O_RDWR))  # A device cgroup may forbid what the mode allows.
    except FileNotFoundError:
        return MountObstacle(
            f"{device} does not exist",
            f"load the kernel module with `modprobe fuse`, or {_IN_CONTAINER}",
        )
    except OSError as e:
        return MountObstacle(
            f"this user cannot open {device} ({e.strerror})",
            f"run `chmod 666 {device}` as root, or {_IN_CONTAINER}",
        )
    if shutil.which(_HELPER) is None:
        return MountObstacle(f"{_HELPER} is not installed", "install the package fuse3")
    return None


def _mount_and_unmount() -> None:
    """Make a trial mount through fusermount3, which serves root and other users alike."""
    with _signals_deferred(), tempfile.TemporaryDirectory(prefix="dfs-trial-") as directory:
        # The helper sends the open device through the socket. Closing the socket closes the
        # device, so no program can wait for an answer from this mount.
        ours, theirs = socket.socketpair()
        with ours, theirs:
            _run_helper(["-o", "subtype=trial", "--", directory], channel=theirs.fileno())
        _run_helper(["-u", "-z", "--", directory])


def _run_helper(arguments: list[str], channel: int | None = None) -> None:
    subprocess.run(  # noqa: S603 - a program of the system
        [_HELPER, *arguments],
        pass_fds=() if channel is None else (channel,),
        env=None if channel is None else os.environ | {"_FUSE_COMMFD": str(channel)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="replace",
        check=True,
        timeout=_HELPER_TIMEOUT,
    )


@contextmanager
def _signals_deferred() -> Iterator[None]:
    """Keep an interruption from leaving the trial mount behind."""
    ending = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ending)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _missing_privilege() -> MountObstacle | None:
    """Explain a failed attempt, if neither this process nor fusermount3 gets CAP_SYS_ADMIN."""
    lines = Path("/proc/self/status").read_bytes().splitlines()
    status = dict(line.split(b":", 1) for line in lines)
    if int(status[b"CapEff"], 16) & _CAP_SYS_ADMIN:
        return None
    if os.geteuid() == 0 or not int(status[b"CapBnd"], 16) & _CAP_SYS_ADMIN:
        return MountObstacle(
            "this process lacks the capability CAP_SYS_ADMIN",
            f"grant the capability, or {_IN_CONTAINER}",
        )
    if int(status.get(b"NoNewPrivs", b"0")):
        return MountObstacle(
            f"{_HELPER} cannot gain the right to mount, because no-new-privileges is set",
            "run as root, or start the container or service without that setting",
        )
    helper = shutil.which(_HELPER)
    if helper is not None and not _is_setuid_root(Path(helper)):
        return MountObstacle(
            f"{helper} cannot gain the right to mount, because it does not run setuid root",
            "run as root, or reinstall the package fuse3 on a file system without `nosuid`",
        )
    return None


def _is_setuid_root(program: Path) -> bool:
    if os.statvfs(program).f_flag & os.ST_NOSUID:
        return False
    attributes = program.stat()
    return attributes.st_uid == 0 and bool(attributes.st_mode & stat.S_ISUID)
