"""Replaces dead dfs mounts in the mount namespaces of containers.

These functions block, so callers run them in threads.  One lock serializes them, because two
volumes of one container may be replaced at the same time, and one may be nested in the other.
"""

import logging
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable
from pathlib import Path

from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError
from dfs.mounts.mount_users import MountCopy, copies, other_namespaces
from dfs.mounts.serving import devices_served_elsewhere, serving
from dfs.mountservice import nesting
from dfs.system.progress import ProgressDeadline, SoftTimeout, communicate, with_descendants
from dfs.system.vfs.mountinfo import MountEntry, mounts, mounts_at

log = logging.getLogger(__name__)

REPLACE_TIMEOUT = SoftTimeout(30.0)  # seconds for replacing the mounts of one namespace


class ContainerMounts:
    """The copies of the service's mounts in the machine's other mount namespaces."""

    def __init__(self, file: Path, fenced_devices: Callable[[], Iterable[str]] = tuple) -> None:
        """`file` stores the nested mounts across restarts.  Raises `ConfigError`."""
        self._fenced_devices = fenced_devices
        self._file = file
        self._lock = threading.RLock()
        self._live: dict[str, str] = {}  # target -> device of the mount that we made there
        self._waiting: dict[str, dict[str, MountEntry]] = {}  # target -> device -> a dead mount
        try:
            self._record = nesting.read(file)
        except (OSError, ValueError, TypeError, AttributeError) as e:
            raise ConfigError(
                f"the list of nested mounts {file} is unreadable ({e}): move it away"
            ) from e

    @property
    def has_record(self) -> bool:
        """Whether any nested mount is recorded."""
        return bool(self._record)

    def live_devices(self) -> set[str]:
        """Return the devices of the new mounts, even while they are replacing dead ones."""
        return {*self._live.copy().values()}

    def survey(self) -> None:
        """Record what containers have mounted inside dfs mounts; raises `OSError`."""
        with self._lock:
            tables = {namespace: table for namespace, _, table in other_namespaces()}
            record = nesting.updated(self._record, tables, mounts(), _alive)
            if record == self._record:
                return
            replace_file(self._file, nesting.encode(record), secret=True)
            self._record = record

    def forget(self, target: str) -> None:
        """Forget a target that has been detached."""
        with self._lock:
            self._live.pop(target, None)
            self._waiting.pop(target, None)

    def replace_dead(self, new: MountEntry, earlier: Iterable[MountEntry]) -> None:
        """Put a new mount wherever containers have one of the `earlier` mounts of its target.

        Mounts that could not be replaced before are tried again: this one may be nested in them.
        """
        with self._lock:
            self._live[new.point] = new.device
            dead = {mount.device: mount for mount in earlier}
            if dead:
                self.survey()
                dead |= self._waiting.pop(new.point, {})
                for target, waiting in {new.point: dead, **self._waiting}.items():
                    self._waiting[target] = {
                        device: mount
                        for device, mount in waiting.items()
                        if not self._replace(mount, target)
                    }
                self.survey()

    def _replace(self, dead: MountEntry, target: str) -> bool:
        """Replace the copies of a dead mount; returns whether none is left."""
        if dead.device in self._live.values() or dead.device in devices_served_elsewhere(target):
            return True  # The kernel has reused the device number.
        if [mount.device for mount in mounts_at(target)[-1:]] != [self._live[target]]:
            return False  # the target is being mounted again
        done = [self._run(copy, dead, target) for copy in copies(dead) if copy.pid is not None]
        return all(done)

    def _run(self, copy: MountCopy, dead: MountEntry, target: str) -> bool:
        words = ["dfs.mountservice.replacing", str(copy.pid), dead.device, target, str(self._file)]
        words += self._fenced_devices()
        helper = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [sys.executable, "-P", "-m", *words], stderr=subprocess.PIPE, text=True
        )
        try:
            deadline = ProgressDeadline(REPLACE_TIMEOUT, lambda: with_descendants([helper.pid]))
            stderr = communicate(helper, deadline)[1].strip()
            problem = (stderr or f"exit status {helper.returncode}") if helper.returncode else ""
        except subprocess.TimeoutExpired:
            helper.kill()  # and do not wait: it ends only when the FUSE mount answers
            problem = f"a mount did not answer within {REPLACE_TIMEOUT:g} s"
        if problem:
            log.warning("%s still has a dead mount; restart that container: %s", copy, problem)
        else:
            log.info("%s now has the new mount", copy)
        return not problem


def _alive(copy: MountEntry) -> bool:
    """Whether a process still serves the file system of a container's mount."""
    ours = [mount for mount in mounts() if mount.device == copy.device]
    # The table is read again, as the process may be that of the next mount at the same place.
    return any(serving(Path(mount.point)) and mount in mounts() for mount in ours)
