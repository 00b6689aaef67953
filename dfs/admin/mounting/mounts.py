"""Starts and upgrades mount processes, and keeps their pid files and logs.

A mount's *name*, such as mount-VOLUME-2, is the stem of its pid file and its log. A *fenced* mount
has lost its session, and fails every call until it is replaced. A *dead* mount is still in the
kernel, but its process has ended. Usually a *supervisor* process holds the mount, and its child
serves the requests. A *starved* process waits for a CPU or a disk (`dfs.system.progress`).
"""

import contextlib
import errno
import logging
import os
import re
import select
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Protocol

from dfs.admin.local import STOP_TIMEOUT, ClusterDir, ManagedProcess, locked, spawn, stop
from dfs.admin.mounting.installations import hand_over
from dfs.block.lifetime import has_failed
from dfs.block.stack import served_path, stack_at, stack_over
from dfs.errors import ConfigError, DeadlineExceeded, DfsError, from_wire
from dfs.mounts.local_daemons import LocalDaemons, uses_cluster
from dfs.mounts.mount_users import namespace_of, pids
from dfs.mounts.serving import (
    fence_at,
    fenced_processes,
    mount_point,
    mount_servers,
    servers_of,
    visible_server,
)
from dfs.system.command_line import command_line
from dfs.system.durable import errors_named
from dfs.system.progress import ProgressDeadline, SoftTimeout, with_descendants
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import KIND, canonical, mounts_at

log = logging.getLogger(__name__)

NAMES_TIMEOUT = SoftTimeout(10.0)  # seconds to wait for the lock on mount names
READY_TIMEOUT = SoftTimeout(60.0)  # seconds a mount may take
KEPT_LOGS = 100
_MODULE = ("-m", "fuse")


class StartedProcess(Protocol):
    """The part of `subprocess.Popen` that is needed while a mount starts."""

    pid: int

    def poll(self) -> int | None: ...  # noqa: D102 - see `Popen`
    def wait(self, timeout: float, /) -> int: ...  # noqa: D102 - see `Popen`
    def send_signal(self, number: int, /) -> None: ...  # noqa: D102 - see `Popen`


# Starts a mount process with its arguments, the pipe for its readiness and additional environment
# variables, and writes its pid file.
Launcher = Callable[[ManagedProcess, list[str], int, Mapping[str, str]], StartedProcess]


def _execute(
    process: ManagedProcess, arguments: list[str], ready: int, variables: Mapping[str, str]
) -> StartedProcess:
    *options, where = arguments
    return spawn(process, [*options, "--ready-fd", str(ready), where], (ready,), variables)


def start_mount(
    file: Path,
    volume: str,
    where: Path,
    options: list[str],
    pid_file: Path | None = None,
    *,
    place: ClusterDir | None = None,
    timeout: float = READY_TIMEOUT,
    variables: Mapping[str, str] | None = None,
    launch: Launcher = _execute,
    replacing: ManagedProcess | None = None,
    shown: Path | None = None,
) -> int:
    """Start a mount process, wait until it serves, and return its pid.

    `place` holds its pid file, log and session records. `variables` are added to its environment.
    A process that is `replacing` a running one gets the same pid file and log. An error names
    `shown`, the target of a block volume, instead of its private image mount.
    Raises the mount's error, or `DeadlineExceeded` if it reports nothing within `timeout` seconds.
    A `SoftTimeout` pauses while the process or a local daemon of the cluster is starved.
    """
    directory = place or runtime_dir_of(file)
    reader, writer = os.pipe()
    try:
        arguments = ["--cluster", str(file.absolute()), "--volume", volume, *options]
        arguments += ["--sessions", str(directory.run), str(where)]
        with _name_lock(directory):
            if replacing is None:
                _forget_fenced(directory, where, pid_file)
            process = replacing or _process(directory, volume, pid_file)
            log_start = process.log.stat().st_size if pathcheck.exists(process.log) else 0
            child = launch(process, arguments, writer, variables or {})
            if replacing is None:
                record = process.pid_file.with_suffix(".mountpoint")
                with errors_named(record):
                    record.write_bytes(os.fsencode(where) + b"\n")
                _remove_old_logs(directory)
        os.close(writer)
        writer = -1  # so that it is not closed again below
        family = partial(with_descendants, [child.pid])
        daemons = LocalDaemons(file)
        deadline = ProgressDeadline(timeout, lambda: [*family(), *daemons()])
        try:
            ready_line = _wait_ready(reader, child, deadline)
        except KeyboardInterrupt:  # otherwise the mount would appear after the interruption
            stop([process])
            forget(process)
            raise
    finally:
        os.close(reader)
        if writer >= 0:
            os.close(writer)
    if ready_line == "ready":
        return child.pid
    if replacing is not None and replacing.pid() == child.pid:
        return child.pid  # it has the mount, which must not end because it is slow to respond
    with _name_lock(directory):
        if process.pid() in (child.pid, None):  # else the name is another mount's by now
            forget(process)
    if not ready_line:  # an exiting process closes the pipe before it has a status
        deadline.wait(partial(_has_ended, child))
    status = child.poll()
    code, reason = parse_failure(ready_line) or _unreported_failure(status, process.log, log_start)
    if status is None and not ready_line:
        reason += deadline.cause()
    if status is None and replacing is None:  # the mount must not appear after the error
        child.send_signal(signal.SIGTERM)
        if not ProgressDeadline(STOP_TIMEOUT, family).wait(partial(_has_ended, child)):
            child.send_signal(signal.SIGKILL)
    raise from_wire(code, f"mounting {volume} on {shown or where} failed: {reason}", ())


def _has_ended(child: StartedProcess, seconds: float) -> bool:
    try:
        child.wait(seconds)
    except subprocess.TimeoutExpired:
        return False
    return True


def _unreported_failure(status: int | None, log: Path, log_start: int) -> tuple[int, str]:
    """Return (code, reason) from a mount's exit status, if it has one, and its last log line."""
    if status is None:
        reason = "no answer in time (`dfs health` shows whether the cluster is available)"
    elif status < 0:
        reason = f"the process was killed by signal {-status}"
    else:
        reason = f"the process exited with status {status}"
    with contextlib.suppress(OSError), log.open("rb") as stream:  # the status must then suffice
        stream.seek(log_start)
        if last := stream.read().strip().rpartition(b"\n")[2]:
            reason += f": {last.decode(errors='replace')}"
    return (DeadlineExceeded if status is None else DfsError).code, f"{reason}; see {log}"


def parse_failure(said: str) -> tuple[int, str] | None:
    """Parse a failed mount's line `error CODE: REASON` into (code in `dfs.errors`, reason)."""
    word, _, reason = said.partition(": ")
    kind, _, code = word.partition(" ")
    return (int(code or DfsError.code), reason) if kind == "error" else None


def upgrade_mount(where: Path) -> None:
    """Replace the process of a surviving mount with one of this installation.

    Programs that use the mount keep running. Returns when the new process serves. Raises
    `DfsError`.
    """
    path = served_path(canonical(where))
    if fence := fence_at(path):
        raise ConfigError(
            f"{path} is fenced: replace it with `dfs mount` without --upgrade; {fence.reason}"
        )
    supervisor = visible_server(path)
    if supervisor is None:
        raise ConfigError(
            f"no dfs mount process serves {path}: `findmnt -t fuse.dfs,fuseblk.dfs` lists mounts"
        )
    servers = servers_of(supervisor)
    if not servers:
        raise ConfigError(f"the mount on {path} has no supervisor: unmount and mount it again")
    undo_handover = hand_over(supervisor)
    try:
        os.kill(supervisor, signal.SIGUSR1)  # asks it to replace its child
        _wait_for_successor(path, supervisor, servers)
    except DfsError, OSError:  # Ctrl-C undoes nothing, because the supervisor goes on.
        if servers_of(supervisor) == servers:  # After a crash, its own release must replace it.
            undo_handover()
        raise


def _wait_for_successor(path: Path, supervisor: int, servers: list[int]) -> None:
    family = partial(with_descendants, [supervisor])
    deadline = ProgressDeadline(READY_TIMEOUT, family)
    while not deadline.expired() and mount_point(supervisor) is not None:
        current_servers = servers_of(supervisor)
        if current_servers and current_servers[-1] not in servers:
            # Use a subprocess, because an access to an unserved mount cannot be interrupted.
            command = ["stat", "--file-system", "--", str(path)]
            probe = subprocess.Popen(command, stdout=subprocess.DEVNULL)  # noqa: S603 - no shell
            ended = partial(_has_ended, probe)
            if (deadline.wait(ended) or ended(1.0)) and probe.returncode == 0:
                return
            break
        time.sleep(0.05)
    raise DfsError(
        f"no new process took over {path}: see the log of the mount for the cause{deadline.cause()}"
    )


def check_mount_point(where: Path) -> Path:
    """The absolute mount point; raises `ConfigError` if nothing can be mounted there.

    A fenced mount or a failed block volume is no obstacle, because the new mount replaces it.
    """
    path = canonical(where)
    stack = stack_at(path)
    if fence_at(path) or (stack and has_failed(stack)):
        return path
    mounted = mounts_at(path)
    if mounted:
        if not mount_servers(mounted[-1]) and is_dead(path):
            raise ConfigError(
                f"{path} holds a dead mount whose process has ended: `dfs umount {path}` removes it"
            )
        how = "dfs umount" if stack or mounted[-1].kind == KIND else "umount"
        raise ConfigError(
            f"{path} has {mounted[-1]} mounted on it already: run `{how} {path}` first, or choose "
            "another directory"
        )
    if not pathcheck.exists(path):
        raise ConfigError(f"mount point {path} does not exist: mkdir {path}")
    if not pathcheck.is_dir(path):
        raise ConfigError(f"mount point {path} is not a directory")
    if any(path.iterdir()):
        raise ConfigError(
            f"mount point {path} is not empty, and a mount would hide what is in it: "
            "choose an empty directory"
        )
    return path


def _forget_fenced(directory: ClusterDir, where: Path, pid_file: Path | None) -> None:
    """Free the name of a fenced mount for its replacement. The caller holds the name lock."""
    if not mounts_at(where):
        return
    fenced = fenced_processes(where)
    named = [process for process, _ in directory.mounts()]
    if pid_file is not None:
        named.append(ManagedProcess(pid_file.stem, pid_file, _MODULE, directory.log))
    for process in named:
        if process.pid() in fenced:
            forget(process)


def is_dead(path: Path) -> bool:
    """Whether a FUSE mount has lost its process. Call it only if no process was found."""
    try:
        os.statvfs(path)  # unlike attributes, this is never cached by the kernel
    except OSError as e:
        return e.errno == errno.ENOTCONN
    return False


def forget_dead(directory: ClusterDir) -> None:
    """Release the names of mounts whose process and mount point are both gone."""
    if not pathcheck.is_dir(directory.run):
        return
    with _name_lock(directory):
        for process, where in directory.mounts():
            if _gone(process, where):
                forget(process)


def unrecorded_mounts(directory: ClusterDir) -> list[tuple[ManagedProcess, str]]:
    """Like `ClusterDir.mounts`, for the running mounts whose pid file is elsewhere or is lost.

    `start_mount` gives every process the directory in `--sessions`, which identifies it.
    """
    recorded = {where for process, where in directory.mounts() if process.pid() is not None}
    found = {}  # by mount point, because a supervisor and its child have the same arguments
    for pid in pids():
        where = mount_point(pid)
        if where is None or where in recorded or namespace_of(pid) != namespace_of("self"):
            continue
        arguments = tuple(map(os.fsdecode, command_line(pid)))
        sessions = dict(pairwise(arguments)).get("--sessions")
        is_ours = sessions is not None and canonical(Path(sessions)) == canonical(directory.run)
        if is_ours and mounts_at(where):
            name = f"unrecorded-mount-{pid}"
            absent = directory.run / f"{name}.pid"
            found[where] = ManagedProcess(name, absent, arguments, directory.log, unique=True)
    return [(process, where) for where, process in found.items()]


def mounts_of_cluster(cluster_id: bytes) -> list[str]:
    """Return where a cluster's volumes are mounted in this namespace, by whichever command."""
    found: set[str] = set()
    for pid in pids():
        where = mount_point(pid)
        if where is None or namespace_of(pid) != namespace_of("self"):
            continue
        if (mounted := mounts_at(where)) and uses_cluster(pid, cluster_id):
            stack = stack_over(mounted[-1].device)
            found.update([target.point for target in stack.targets()] if stack else [where])
    return sorted(found)


def _remove_old_logs(directory: ClusterDir) -> None:
    """Keep only the `KEPT_LOGS` newest logs of ended mounts. The caller holds the name lock."""
    try:
        named = {file.stem for file in directory.run.glob("mount*.pid")}
        others = [file for file in directory.log.glob("mount-*.log") if file.stem not in named]
        if old := sorted(others, key=lambda file: file.lstat().st_mtime)[:-KEPT_LOGS]:
            in_use = set(_open_logs())  # A mount with `--pid-file` has no name in this directory.
            for file in old:
                if file.resolve() not in in_use:
                    file.with_suffix(".log.1").unlink(missing_ok=True)
                    file.unlink()
    except OSError as e:
        log.warning("the logs of earlier mounts cannot be removed: %s", e)


def _open_logs() -> Iterator[Path]:
    for pid in filter(mount_point, pids()):
        with contextlib.suppress(OSError):  # It has ended, or belongs to another user.
            yield Path(f"/proc/{pid}/fd/2").readlink()


def _gone(process: ManagedProcess, where: str) -> bool:
    """Whether process and mount are gone. `dfs cluster down` finds a dead mount by its name."""
    return process.pid() is None and not any(m.kind == KIND for m in mounts_at(where)[-1:])


def runtime_dir_of(file: Path) -> ClusterDir:
    """Return the directory for the pid files and logs of a cluster's mounts.

    It is the cluster file's directory if that is writable, and otherwise the user's own.
    """
    directory = ClusterDir.of_file(file.absolute())
    if os.access(directory.path, os.W_OK):
        return directory
    return ClusterDir(_own_place())


def _own_place() -> Path:
    return Path(os.environ.get("XDG_RUNTIME_DIR") or Path.home() / ".cache") / "dfs"


def sessions_dir() -> Path:
    """Return the directory in which mounts without a pid file record their sessions."""
    return Path("/run/dfs") if os.geteuid() == 0 else _own_place()


@contextlib.contextmanager
def _name_lock(directory: ClusterDir) -> Iterator[None]:
    """Hold the lock under which a command takes or releases mount names."""
    directory.run.mkdir(parents=True, exist_ok=True)
    with locked(directory.run, NAMES_TIMEOUT, "`dfs mount` or `umount`"):
        yield


def _process(directory: ClusterDir, volume: str, pid_file: Path | None) -> ManagedProcess:
    """A name that no running mount has: mount-VOLUME, mount-VOLUME-2, ..."""
    stem = "mount-" + re.sub(r"[^A-Za-z0-9_.-]", "_", volume)
    taken = {process.name for process, where in directory.mounts() if not _gone(process, where)}
    number = 1
    while True:
        name = stem if number == 1 else f"{stem}-{number}"
        file = pid_file or directory.run / f"{name}.pid"
        process = ManagedProcess(name, file, _MODULE, directory.log / f"{name}.log")
        if process.pid() is None and (pid_file is not None or name not in taken):
            return process
        if pid_file is not None:
            raise ConfigError(f"the process in {pid_file} is already running")
        number += 1


def _wait_ready(reader: int, child: StartedProcess, deadline: ProgressDeadline) -> str:
    """The line that the mount wrote when it was ready or failed; "" if it ended or time is up."""
    line = b""
    poll = select.poll()
    poll.register(reader, select.POLLIN)
    while not line.endswith(b"\n"):
        # This comes first, because the mount can report and exit between the two checks.
        is_over = child.poll() is not None or deadline.expired()
        if poll.poll(0 if is_over else 100):
            part = os.read(reader, 4096)
            if not part:
                break
            line += part
        elif is_over:
            break
    return line.decode(errors="replace").strip()


def forget(process: ManagedProcess) -> None:
    """Release a mount's name by removing its pid file, mount point file and takeover socket."""
    process.pid_file.unlink(missing_ok=True)
    for suffix in (".mountpoint", ".sock"):
        process.pid_file.with_suffix(suffix).unlink(missing_ok=True)
