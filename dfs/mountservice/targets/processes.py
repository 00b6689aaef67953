"""Finds and ends the processes that serve a mount point. `../machine.py` defines the terms."""

import contextlib
import os
import select
import time
from collections.abc import Container
from functools import partial
from pathlib import Path
from typing import Protocol

import trio

from dfs.errors import DfsError
from dfs.mounts.local_daemons import LocalDaemons
from dfs.mounts.mount_users import start_time
from dfs.mounts.serving import fenced_processes, serving
from dfs.mounts.stop_order import END_NOW
from dfs.mounts.upload_note import is_uploading
from dfs.system import linux
from dfs.system.progress import ProgressDeadline, SoftTimeout, with_descendants
from dfs.system.vfs.mountinfo import mounts_at

EXIT_TIMEOUT = SoftTimeout(60.0)  # seconds for a mount process to commit and exit


class ProcessHandle(Protocol):
    """A running mount process, as the manager sees it."""

    @property
    def age(self) -> float:
        """Seconds since it was started."""
        ...

    async def wait_ended(self) -> None:
        """Return once it has ended."""
        ...


class MountProcess:
    """A mount process that this service or an earlier one has started, held by a pidfd."""

    def __init__(self, pid: int) -> None:
        """Raises `OSError` if it has ended."""
        self.pid = pid
        self._start_time = start_time(pid)
        self._descriptor = linux.pidfd_open(pid)

    @property
    def age(self) -> float:
        """See `ProcessHandle`."""
        return time.clock_gettime(time.CLOCK_BOOTTIME) - self._start_time

    async def wait_ended(self) -> None:
        """See `ProcessHandle`."""
        await trio.lowlevel.wait_readable(self._descriptor)

    def end(self) -> None:
        """Make the process commit and exit if it still runs after the unmount; raises `DfsError`.

        A container with a copy of the machine's mount table would otherwise keep the process alive,
        and an exclusive mount would then block the volume on all other machines.
        """
        with contextlib.suppress(ProcessLookupError):
            linux.pidfd_send_signal(self._descriptor, END_NOW)
        poll = select.poll()
        poll.register(self._descriptor, select.POLLIN)
        family = partial(with_descendants, [self.pid])
        daemons = LocalDaemons.of_mount([self.pid])
        deadline = ProgressDeadline(
            EXIT_TIMEOUT, lambda: [*family(), *daemons()], transfers=lambda: is_uploading(family())
        )
        if not deadline.wait(lambda seconds: poll.poll(seconds * 1000)):
            raise DfsError(
                f"process {self.pid} still serves an unmounted volume and does not exit: see its"
                f" log{deadline.cause()}"
            )

    def __del__(self) -> None:
        if hasattr(self, "_descriptor"):
            os.close(self._descriptor)


def newest_process(target: str) -> MountProcess | None:
    """Return the youngest process of a target, ignoring those of replaced fenced mounts."""
    found = []
    current = [mount.device for mount in mounts_at(target)[-1:]]
    fences = fenced_processes(Path(target))
    for pid in serving(Path(target)):
        if pid in fences and fences[pid].device not in current:
            continue  # A takeover can make it younger than its replacement.
        with contextlib.suppress(OSError):
            found.append(MountProcess(pid))
    return min(found, key=lambda process: process.age, default=None)


def end_fenced(target: str, devices: Container[str]) -> None:
    """End the processes of these fenced mounts.  They have nothing to commit, so do not wait."""
    for pid, fence in fenced_processes(Path(target)).items():
        if fence.device in devices:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, END_NOW)
