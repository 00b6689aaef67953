"""`dfs mount` for a block volume: starts the image mount, and builds the stack on it."""

import contextlib
import logging
import os
import secrets
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from dfs.admin.local import LAUNCH, ManagedProcess, environment, locked
from dfs.admin.mounting.mounts import NAMES_TIMEOUT, check_mount_point, runtime_dir_of, start_mount
from dfs.admin.mounting.unmount import detach_failed_stack, end_image_mount
from dfs.block import lifetime
from dfs.block.building import BlockVolumeSpec, TargetOptions, build, check_machine, locked_target
from dfs.block.memory_checks import check_local_daemons, check_local_files
from dfs.block.stack import stack_at, stack_over
from dfs.errors import DfsError, InUse
from dfs.mounts.eviction_note import NOTE_VARIABLE
from dfs.mounts.mount_users import namespace_of
from dfs.mounts.serving import serving
from dfs.mounts.upload_note import is_uploading
from dfs.system import linux, systemd
from dfs.system.durable import errors_named
from dfs.system.progress import ProgressDeadline, SoftTimeout, with_descendants
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import mounts_at

log = logging.getLogger(__name__)

IMAGE_MOUNTS = Path("/run/dfs-block")  # has a private directory for each image mount
ORPHAN_TIMEOUT = SoftTimeout(5.0)  # seconds for the mkfs or fsck of a killed command to end
EXTEND_INTERVAL, EXTENSION = 10, 140  # seconds; the latter is the TimeoutStopSec of dfs-mount@
_FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1)


class BlockMountRequest(NamedTuple):
    """What to mount where. The flags and the options are those of `dfs.block.options.divide`."""

    cluster_file: Path
    volume: BlockVolumeSpec
    volume_id: bytes
    target: Path
    image_flags: list[str]
    options: TargetOptions


def mount_block(request: BlockMountRequest, pid_file: Path | None = None) -> int:
    """Mount a block volume, and return the pid of its image mount. Raises `DfsError`."""
    return _mount(request, partial(start_mount, pid_file=pid_file, shown=request.target))


def _mount(request: BlockMountRequest, start: Callable[[Path, str, Path, list[str]], int]) -> int:
    check_machine()
    if not request.options.read_only:
        place = runtime_dir_of(request.cluster_file)
        check_local_files(request.target, [request.cluster_file, place.run, place.log])
        check_local_daemons(request.cluster_file)
    name = request.volume.name
    flags = [*request.image_flags, f"--block-target={request.target}"]
    prefix = request.volume_id.hex()
    IMAGE_MOUNTS.mkdir(mode=0o700, exist_ok=True)
    with contextlib.ExitStack() as held:
        # Without this lock, a directory would look abandoned between its creation and its own lock.
        with locked(IMAGE_MOUNTS, NAMES_TIMEOUT, "`dfs mount`"):
            earlier = [path / lifetime.MOUNT_POINT for path in IMAGE_MOUNTS.glob(f"{prefix}-*")]
            directory = IMAGE_MOUNTS.resolve() / f"{prefix}-{secrets.token_hex(4)}"
            point = held.enter_context(lifetime.reserved(directory))
        try:
            for other in earlier:
                _end_if_abandoned(other, even_failed=not request.options.read_only)
            try:
                pid = start(request.cluster_file, name, point, flags)
            except InUse as e:
                raise InUse(
                    f"{e}; a block volume has only one writer, because two kernels would corrupt"
                    " its file system: unmount it there, or use --read-only"
                ) from e
            detach_failed_stack(request.target)
            with locked_target(check_mount_point(request.target)):
                build(request.volume, point, request.target, request.options)
        except DfsError, KeyboardInterrupt:
            _end(point)
            raise
    return pid


def _end_if_abandoned(point: Path, *, even_failed: bool) -> None:
    """End an image mount that has no use. It would end by itself, but too late for a new mount.

    Only a writer replaces a failed stack, because a stopped ext4 can still be read.
    """
    if lifetime.is_reserved(point):
        return
    servers = serving(point)
    if any(namespace_of(pid) != namespace_of("self") for pid in servers):
        return
    for mount in mounts_at(point):
        deadline = ProgressDeadline(ORPHAN_TIMEOUT, lambda: servers)
        while lifetime.is_needed(point, mount.device) and (stack := stack_over(mount.device)):
            if even_failed and lifetime.has_failed(stack):
                break
            if stack.targets() or deadline.expired():
                return
            time.sleep(0.05)
    _end(point)


def _end(point: Path) -> None:
    try:
        end_image_mount(point)
    except DfsError as e:
        log.warning(f"{e}")


def is_mounted_from(source: str, target: Path) -> bool:
    """Whether a working block volume with this `--source` is mounted at a canonical path."""
    stack = stack_at(target)
    if stack is None or lifetime.has_failed(stack):
        return False
    image = stack.image_mount()
    return image is not None and image.source == source


class ForegroundBlockMount:
    """`dfs mount --foreground`, which stands in for the image mount towards a shell or systemd."""

    _child: subprocess.Popen[bytes]
    _point: Path

    def __init__(self, request: BlockMountRequest) -> None:
        self._request = request

    def run(self) -> int:
        """Mount, wait for the end of the image mount, and return its status. Raises `DfsError`."""
        with tempfile.TemporaryDirectory(prefix="dfs-mount-") as directory:
            note = Path(directory, "evicted")
            start = partial(
                start_mount,
                launch=self._launch,
                variables={NOTE_VARIABLE: str(note)},
                shown=self._request.target,
            )
            try:
                _mount(self._request, start)
            except DfsError as e:
                systemd.notify(systemd.status(f"error: {e}"))
                if not pathcheck.exists(note):
                    raise
                return os.EX_NOPERM  # systemd must not restart an evicted mount.
            return self._serve()

    def _serve(self) -> int:
        for number in _FORWARDED:
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, lambda received, _: self._child.send_signal(received))
        systemd.notify(systemd.READY, systemd.status("ready"))
        status = self._wait()
        detach_failed_stack(self._request.target)
        _end(self._point)
        return status if status >= 0 else 1

    def _wait(self) -> int:
        """Wait for the image mount. systemd must not kill one that is writing out its target."""
        ended = linux.pidfd_open(self._child.pid)
        try:
            while not select.select([ended], [], [], EXTEND_INTERVAL)[0]:
                if is_uploading(with_descendants([self._child.pid])):
                    systemd.notify(f"EXTEND_TIMEOUT_USEC={EXTENSION * 1_000_000}")
        finally:
            os.close(ended)
        return self._child.wait()

    def _launch(
        self,
        process: ManagedProcess,
        arguments: list[str],
        ready: int,
        variables: Mapping[str, str],
    ) -> subprocess.Popen[bytes]:
        """Start a process that shares this one's output, and does not report to systemd."""
        *options, point = arguments
        command = [sys.executable, "-P", *LAUNCH, *process.command, *options]
        ours = {**environment("fuse"), **variables}
        self._point = Path(point)
        self._child = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [*command, "--ready-fd", str(ready), point],
            env={k: v for k, v in ours.items() if k not in systemd.VARIABLES},
            pass_fds=[ready],
            start_new_session=True,  # Ctrl-C must not reach the children that flush the target.
        )
        with errors_named(process.pid_file):
            process.pid_file.write_text(f"{self._child.pid}\n")
        return self._child
