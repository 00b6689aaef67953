"""Unmounts a volume and waits until its writes are committed, or reports what prevents that.

First the kernel removes the mount, unless it is busy. Then the mount process commits its remaining
writes and exits. The process keeps running while the file system is mounted elsewhere. That is easy
to miss: a container that was started with the host's tree has its own copy of every mount.

Here, `servers` are the pids of the local processes that serve a mount. With `--survive`, that is a
*supervisor*, whose child (`servers_of`) does the work. `mount_point(pid)` is None once a process
has exited. A *fenced* mount has lost its session and fails every call. A process reports lost
writes in its *outcome* file, which says `UNFINISHED` until the last commit
(`dfs.mounts.mount_outcome`).

A block volume is unmounted from the top: its target, its loop device, and its image mount.
"""

import contextlib
import logging
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from dfs.admin.local import ClusterDir, stop
from dfs.admin.mounting.mounts import forget, unrecorded_mounts
from dfs.base.formatting import printable
from dfs.block import freezing, lifetime
from dfs.block.stack import DEVICE_NODE, BlockStack, is_raw, stack_at, stack_over
from dfs.block.upkeep import UpkeepAction, upkeep_command
from dfs.block.upper import kept_closed
from dfs.errors import ConfigError, DfsError, InUse
from dfs.mounts.local_daemons import LocalDaemons
from dfs.mounts.mount_outcome import UNFINISHED, open_outcomes
from dfs.mounts.mount_users import (
    MountCopy,
    copies,
    describe_process,
    is_stopped,
    namespace_of,
    pids,
    summarize,
    users,
)
from dfs.mounts.serving import (
    devices_served_by,
    fence_at,
    mount_point,
    mount_servers,
    servers_of,
    serving,
)
from dfs.mounts.stop_order import END_NOW
from dfs.mounts.upload_note import is_uploading
from dfs.system.command_line import command_line
from dfs.system.progress import ProgressDeadline, SoftTimeout, communicate, with_descendants
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import KIND, MountEntry, canonical, mounts_at

log = logging.getLogger(__name__)

TIMEOUT = SoftTimeout(60.0)  # seconds that a mount may take to commit
LAZY_TIMEOUT = 2.0  # seconds in which a detached mount ends if nothing uses it
FENCED_TIMEOUT = SoftTimeout(5.0)  # seconds in which the process of a fenced mount exits
INSPECT_AFTER = 0.5  # seconds before looking for other mounts that keep the process alive
REPORT_AFTER = 3.0  # seconds before reporting what the command is waiting for
SYNC_TIMEOUT = SoftTimeout(10.0)  # seconds to commit through another mount of the file system
_FAILED_DEVICE = (
    "its device had failed, because the mount process was fenced or killed, or the kernel had"
    " stopped the file system (see `dmesg`); writes that were not synced are lost"
)


def unmount(path: Path, *, lazy: bool = False, force: bool = False) -> None:
    """Unmount, and wait until the mount process has exited. Raises `DfsError`.

    `lazy` detaches the mount even if files are open. The call does not wait for a process that
    stays alive for such files, or for other mounts of the file system. `force` makes the process
    commit what it can and exit, even if programs use the mount.
    """
    path = canonical(path)
    if stack := stack_at(path):
        _unmount_stack(stack, mounts_at(path)[-1], lazy=lazy, force=force)
        return
    mount = _volume_mount(path)
    servers = mount_servers(mount)
    if fence := fence_at(path):
        _unmount_fenced(mount, servers, fence.reason, lazy=lazy, force=force)
    logs = [log for log in map(_log, servers) if log is not None]
    with _collecting_losses(servers) as errors:
        if force:
            _terminate(mount, servers)
        else:
            _run_umount(mount, servers, lazy=lazy)
        exited = force or _wait_for_exit(mount, servers, lazy=lazy)
    # A supervisor, a process that it has started since, and older releases only write to the log.
    for log, before in logs if exited else ():
        output = log.read_bytes()[before:].decode(errors="replace").strip().rpartition("\n")[2]
        if output.startswith("error: "):
            errors.append(output.removeprefix("error: "))
    if errors:
        raise _lost_writes(path, errors)


def _unmount_stack(stack: BlockStack, target: MountEntry, *, lazy: bool, force: bool) -> None:
    path = Path(target.point)
    if os.geteuid():
        raise ConfigError(f"{path} is a block volume: unmount it as root")
    if lifetime.has_failed(stack):
        _remove_failed_stack(stack, target, lazy=lazy or force)
        raise DfsError(f"{path} is unmounted, but {_FAILED_DEVICE}")
    image = stack.image_mount()
    servers = [] if image is None else mount_servers(image)
    with _collecting_losses(servers) as errors:
        if force and image is not None:
            _terminate(image, servers)  # The mount process first writes out the target.
        if stack_at(path) == stack:
            freezing.thaw(stack)  # Without its path, a frozen file system would stay for ever.
            _unmount_target(stack, target, servers, lazy=lazy or force)
        lifetime.release(stack)
        if image is not None and not (lazy or force):
            _sync_if_used(stack, image, path, servers)
        if image is not None and (force or _wait_for_device(stack, target, servers)):
            end_image_mount(Path(image.point))
    if errors:
        raise _lost_writes(path, errors)


def _unmount_target(
    stack: BlockStack, target: MountEntry, servers: list[int], *, lazy: bool
) -> None:
    """Wait for a freeze or a growth, which would make the target busy, and unmount it."""
    if lazy or is_raw(target):
        _run_umount(target, servers, lazy=lazy)
        return
    with kept_closed(stack, _deadline(TIMEOUT, servers).expired):
        _run_umount(target, servers, lazy=False)


def _sync_if_used(stack: BlockStack, image: MountEntry, path: Path, servers: list[int]) -> None:
    """An unmount writes nothing out while a trim or a user of the device keeps the cache alive."""
    if not stack.is_attached():
        return
    command = upkeep_command(UpkeepAction.SYNC, image.device, Path(image.point))
    if (why := _run_sync(command, TIMEOUT, servers)) and stack.is_attached():
        raise DfsError(
            f"{path} is unmounted, but its last writes may not be in the cluster yet: {why}"
        )


def _wait_for_device(stack: BlockStack, target: MountEntry, servers: list[int]) -> bool:
    """Wait until the loop device is freed. Return False, with a warning, if it is still in use."""
    # udev opens it for a moment. The writes of a remaining user must not prolong the wait.
    deadline = ProgressDeadline(SoftTimeout(LAZY_TIMEOUT), lambda: with_descendants(servers))
    while stack.is_attached() and not deadline.expired():
        time.sleep(0.02)
    if not stack.is_attached():
        return True
    if elsewhere := copies(target):
        _flush_elsewhere(target, servers, elsewhere)
    else:
        who = summarize(users(target))
        log.warning(
            f"{target.point} is detached; the volume stays in use until the last user of"
            f" {stack.loop.path} has ended{who and f': {who}'}"
        )
    return False


def detach_failed_stack(path: Path) -> None:
    """Remove the block volume at a canonical path if it has failed, even if programs use it."""
    stack = stack_at(path)
    if stack is not None and lifetime.has_failed(stack):
        target = mounts_at(path)[-1]
        who = summarize(users(target))
        log.warning(f"detaching {path}: {_FAILED_DEVICE}{who and f'; restart its users: {who}'}")
        _remove_failed_stack(stack, target, lazy=True)


def _remove_failed_stack(stack: BlockStack, target: MountEntry, *, lazy: bool) -> None:
    image = stack.image_mount()
    freezing.thaw(stack)
    _run_umount(target, [], lazy=lazy)
    lifetime.release(stack)
    if image is not None:
        end_image_mount(Path(image.point))


def end_image_mount(point: Path) -> None:
    """End an image mount that is starting, serving, ending or dead, and remove its directory."""
    _stop_servers(str(point), serving(point))
    for mount in mounts_at(point):
        _run_umount(mount, [], lazy=True)
    lifetime.remove_directory(point)


@contextlib.contextmanager
def _collecting_losses(servers: list[int]) -> Iterator[list[str]]:
    """Yield a list that receives what these mount processes have lost by the end of the block."""
    errors: list[str] = []
    with contextlib.ExitStack() as stack:
        outcomes = {
            server: stack.enter_context(open_outcomes([server, *servers_of(server)]))
            for server in servers
        }
        yield errors
        for server, files in outcomes.items():
            # The order matters: a process that exits between the two steps has emptied its file.
            is_running = mount_point(server) is not None
            for file in files:
                message = file.read().decode(errors="replace")
                if message and not (is_running and message == UNFINISHED):
                    errors.append(message)


def _lost_writes(path: Path, errors: list[str]) -> DfsError:
    """Build the error from the most specific message."""
    error = next((error for error in errors if error != UNFINISHED), UNFINISHED)
    return DfsError(f"{path} is unmounted, but its last writes did not reach the cluster: {error}")


def _unmount_fenced(
    mount: MountEntry, servers: list[int], reason: str, *, lazy: bool, force: bool
) -> NoReturn:
    """Unmount, and raise `DfsError` with the reason. Such a mount has nothing left to commit."""
    try:
        if force:
            _terminate(mount, servers)
        else:
            _run_umount(mount, servers, lazy=lazy)
    except InUse as e:
        raise InUse(f"{e}; `dfs mount` replaces it even so, because it is fenced: {reason}") from e
    if not (copies(mount) or (lazy and users(mount))):  # Otherwise the process stays.
        deadline = _deadline(FENCED_TIMEOUT, servers)
        while any(map(mount_point, servers)) and not deadline.expired():
            time.sleep(0.02)
    raise DfsError(f"{mount.point} is unmounted, and was fenced: {reason}")


def unmount_all(directory: ClusterDir) -> list[DfsError]:
    """Unmount everything that was mounted from a cluster directory, even if it is in use.

    Returns an error for each mount that has lost writes.
    """
    losses: list[DfsError] = []
    for process, where in [*directory.mounts(), *unrecorded_mounts(directory)]:
        if process.pid() is None and namespace_of("self") in map(
            namespace_of, serving(Path(where))
        ):
            forget(process)  # The mount has ended, and its successor may be another cluster's.
            continue
        losses += _unmount_targets(where)
        mounted = _is_volume(where)
        pid = process.pid()
        with _collecting_losses([] if pid is None else [pid]) as errors:
            if mounted:
                try:
                    unmount(Path(where))
                except DfsError as e:
                    log.warning(f"{e}")
            # While it is mounted, the process can still collect the kernel's dirty pages.
            if stop([process], timeout=TIMEOUT, awaited=LocalDaemons(directory.file)):
                log.warning(
                    f"dfs: the mount on {where} did not end within {TIMEOUT:g} s and was killed"
                )
        if errors:
            losses.append(_lost_writes(Path(where), errors))
        if _is_volume(where):
            unmount(Path(where), lazy=True)
        if mounted:
            log.info("unmounted %s", printable(where))
        forget(process)
    return losses


def _unmount_targets(where: str) -> list[DfsError]:
    """Unmount the block volume whose image mount is at a path, if any, and return the errors."""
    errors = []
    for stack in filter(None, (stack_over(mount.device) for mount in mounts_at(where))):
        for target in stack.targets():
            try:
                if stack_at(target.point) == stack:
                    is_last = len(stack.targets()) == 1
                    unmount(Path(target.point), lazy=True, force=is_last)
                    log.info("unmounted %s", printable(target.point))
            except DfsError as e:
                errors.append(e)
    return errors


def is_hard(pid: int) -> bool:
    """Whether a mount process waits out outages."""
    arguments = command_line(pid)
    return bool(arguments) and b"--soft" not in arguments


def _is_volume(where: str) -> bool:
    return any(mount.kind == KIND for mount in mounts_at(where)[-1:])


def _volume_mount(path: Path) -> MountEntry:
    """Return the mount at a path. Raises `ConfigError` unless it is a dfs volume."""
    mounted = mounts_at(path)
    if not mounted:
        raise ConfigError(f"nothing is mounted on {path}")
    if mounted[-1].kind != KIND:
        raise ConfigError(
            f"the mount on {path} is not a dfs volume, but {mounted[-1]}: unmount it with `umount "
            f"{path}`"
        )
    return mounted[-1]


def _terminate(mount: MountEntry, servers: list[int]) -> None:
    """Let the mount process end the mount, and detach what a dead one has left."""
    _stop_servers(mount.point, servers)
    if any(there.device == mount.device for there in mounts_at(mount.point)[-1:]):
        _run_umount(mount, [], lazy=True)


def _stop_servers(point: str, servers: list[int]) -> None:
    for pid in servers:
        try:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, END_NOW)
        except PermissionError:
            raise DfsError(f"{point} is another user's mount: unmount it as root") from None
    # There is one timeout for the kernel's pages, and one for the last commit.
    deadline = _deadline(SoftTimeout(2 * TIMEOUT), servers)
    while left := [pid for pid in servers if mount_point(pid) is not None]:
        _refuse_stopped(f"{point} is not unmounted yet", left)
        if deadline.expired():
            raise DfsError(
                f"process {_list(left)} of {point} does not exit: see its log{deadline.cause()}"
            )
        time.sleep(0.02)


def _run_umount(mount: MountEntry, servers: list[int], *, lazy: bool) -> None:
    """Run the unmount program. Raises `DfsError`, which names the users of a busy mount."""
    # Without -c it looks at the path first, which takes as long as a mount waits for a quorum; and
    # without -i it would call us (`dfs.cli.mount_helper`).
    command = ["umount", "-c", "-i"] if os.geteuid() == 0 else ["fusermount3", "-u"]
    if lazy:
        command.append("-l" if os.geteuid() == 0 else "-z")
    if shutil.which(command[0]) is None:
        raise ConfigError(f"{command[0]} is not installed: install the package fuse3")
    process = subprocess.Popen(  # noqa: S603 - the system's own umount
        [*command, mount.point],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        env={**os.environ, "LC_ALL": "C"},  # its messages are parsed
    )
    try:
        _, output = process.communicate(timeout=REPORT_AFTER)
    except subprocess.TimeoutExpired:
        _refuse_stopped(f"{mount.point} is not unmounted yet", servers)
        log.warning(f"{mount.point}: waiting for the kernel to flush cached writes")
        deadline = _deadline(TIMEOUT, [process.pid, *servers])
        try:
            _, output = communicate(process, deadline)
        except subprocess.TimeoutExpired:
            # The path is detached, so no later command could do it. A block volume still has the
            # path of its image mount, and ends by itself once the kernel has written everything.
            if mount.kind == KIND and servers:
                _terminate(mount, servers)
                process.communicate()
                return
            raise DfsError(
                f"{mount.point} is not unmounted after {TIMEOUT:g} s: process {_list(servers)} "
                "does not accept the writes that the kernel is flushing; see its log"
                f"{deadline.cause()}"
            ) from None
    if process.returncode == 0:
        return
    text = " ".join(output.decode(errors="replace").split())
    # The unmount programs report EBUSY only in words.  The path may contain the same word.
    if "busy" in text.replace(" ".join(mount.point.split()), ""):
        found = (
            summarize(users(mount)) or f"run `fuser -vm {mount.point}` as root to see what uses it"
        )
        if any(map(is_hard, servers)):
            found += "; if programs wait for the cluster, `dfs umount --force` ends the mount"
        raise InUse(
            f"{mount.point} is busy: {found}; stop using it, or detach it with `dfs umount --lazy`"
        )
    raise DfsError(text or f"{command[0]} {mount.point} failed with status {process.returncode}")


def _wait_for_exit(mount: MountEntry, servers: list[int], *, lazy: bool) -> bool:
    """Wait for the process to exit. Return False, with a warning, if it has a reason to stay."""
    deadline = _deadline(TIMEOUT, servers)
    looked = reported = False
    # A candidate may serve an earlier, detached mount, so the first exit ends the wait.
    while servers and all(mount_point(pid) is not None for pid in servers):
        waited = deadline.elapsed
        _refuse_stopped(f"{mount.point} is unmounted", servers)
        if waited > INSPECT_AFTER and not looked:
            looked = True
            elsewhere = copies(mount)
            if elsewhere and not _is_device_reused(mount, servers):
                _flush_elsewhere(mount, servers, elsewhere)
                return False
        if lazy and waited > LAZY_TIMEOUT:
            who = summarize(users(mount))
            log.warning(
                f"{mount.point} is detached; process {_list(servers)} keeps committing writes and "
                f"exits when the last file is closed{who and f': {who}'}"
            )
            return False
        if waited > REPORT_AFTER and not reported:
            reported = True
            log.warning(
                f"{mount.point} is unmounted; waiting up to {TIMEOUT:g} s for process "
                f"{_list(servers)} to commit its writes; check the nodes with `dfs cluster status`"
            )
        if deadline.expired():
            raise DfsError(
                f"{mount.point} is unmounted, but its process {_list(servers)} does not exit: "
                f"see its log{deadline.cause()}"
            )
        time.sleep(0.02)
    return True


def _is_device_reused(mount: MountEntry, servers: list[int]) -> bool:
    """Whether another process now serves the device number of an unmounted file system.

    The kernel frees that number at the unmount, while `servers` still commit. A new mount of the
    same volume can get it, and then looks like a copy. A sync through it says nothing about them.
    """
    others = set(pids()).difference(with_descendants(servers))
    return mount.device in devices_served_by(others)


def _deadline(timeout: float, processes: list[int]) -> ProgressDeadline:
    """Begin a wait for a mount's processes, which in turn wait for the cluster's local daemons."""
    daemons = LocalDaemons.of_mount(processes)
    return ProgressDeadline(
        timeout,
        lambda: [*with_descendants(processes), *daemons()],
        transfers=lambda: is_uploading(with_descendants(processes)),
    )


def _refuse_stopped(state: str, servers: list[int]) -> None:
    """Raise `DfsError` if a process is suspended, because waiting for it would be in vain."""
    for pid in [*servers, *(pid for holder in servers for pid in servers_of(holder))]:
        if is_stopped(pid):
            raise DfsError(
                f"{state}, but its process {describe_process(pid)} is stopped and cannot commit "
                f"its writes: resume it with `kill -CONT {pid}`"
            )


def _flush_elsewhere(mount: MountEntry, servers: list[int], elsewhere: list[MountCopy]) -> None:
    """Flush the writes through another mount of the file system, and report those mounts."""
    message = (
        f"{mount.point} is unmounted; process {_list(servers)} keeps running, since the file "
        "system is"
    )
    message += f" mounted elsewhere, too: {summarize(list(map(str, elsewhere)))}"
    if why := _run_sync(sync_command(mount, elsewhere[0].path), SYNC_TIMEOUT, servers):
        raise DfsError(f"{message}; the last writes may not be in the cluster yet: {why}")
    log.warning(f"{message}")


def _run_sync(command: list[str], timeout: float, servers: list[int]) -> str:
    """Run a command that waits for these mount processes, and return its error or ""."""
    sync = subprocess.Popen(  # noqa: S603 - a process, since it may hang in the kernel
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
    try:
        _, output = communicate(sync, _deadline(timeout, [sync.pid, *servers]))
    except subprocess.TimeoutExpired:
        return f"no answer in {timeout:g} s"
    if sync.returncode == 0:
        return ""
    return output.decode(errors="replace").strip() or f"status {sync.returncode}"


def sync_command(mount: MountEntry, path: str) -> list[str]:
    """Return the command that makes the writes to a mount durable, which `path` leads to."""
    if mount.kind == KIND:
        return ["sync", path]
    if is_raw(mount):  # A bind mount may be of the node itself.
        return ["sync", f"{path}/{DEVICE_NODE}" if pathcheck.is_dir(Path(path)) else path]
    return ["sync", "--file-system", path]


def _list(servers: list[int]) -> str:
    return ", ".join(map(str, servers))


def _log(pid: int) -> tuple[Path, int] | None:
    """The file that a mount's standard error goes to, if it is one, and its size now."""
    try:
        path = Path(f"/proc/{pid}/fd/2").readlink()
        return (path, path.stat().st_size) if pathcheck.is_file(path) else None
    except OSError:
        return None
