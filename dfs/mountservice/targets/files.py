"""The files that the service keeps for each mount point, and what they say about its mounts.

Besides the credential and the key, they hold the *notes* in which a mount process records a fence
or an eviction. `../machine.py` defines the other terms.
"""

import contextlib
import hashlib
import os
import shutil
import threading
from pathlib import Path

from dfs.disk.sharedfile import replace_file
from dfs.mounts import client_note, fence_note
from dfs.mounts.eviction_note import read_eviction
from dfs.mountservice.holders import containers_with
from dfs.mountservice.targets import dead_mounts
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import mounts_at

CREDENTIAL, KEY = ".dfs", ".key"  # suffixes of the files with secrets
DEVICE = ".device"  # suffix of the file with the device number of the last mount
METRICS = ".metrics"  # suffix of the socket at which the mount process offers its metrics
EVICTED = ".evicted"  # suffix of the file that an evicted mount process creates
STACKS = ".stacks"  # suffix of the directory that only a block volume has; see `stacks.py`


class TargetFiles:
    """The secrets directory, which all containers of the service on a machine share."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._noting_device = threading.Lock()

    def path(self, target: str, kind: str = CREDENTIAL) -> Path:
        """Return the path of a target's file with the suffix `kind` in the secrets directory."""
        return self.directory / f"{hashlib.sha256(os.fsencode(target)).hexdigest()[:32]}{kind}"

    def fences(self, target: str) -> dict[str, str]:
        """Return the reasons of a target's fenced mounts by device, including replaced mounts."""
        fences = fence_note.read_service_notes(self.path(target, fence_note.SUFFIX))
        reason = read_eviction(self.path(target, EVICTED))
        if reason and (device := self.latest_device(target)):
            fences.setdefault(device, reason)
        return fences

    def dead(self, target: str) -> dead_mounts.DeadMounts:
        """Return the record of the target's dead mounts that were replaced."""
        return dead_mounts.DeadMounts(self.path(target, dead_mounts.SUFFIX), target)

    def containers_with(self, device: str, target: str) -> list[int]:
        """Return a process of each container that has the target's mount with this device number.

        The kernel gives the number of a mount that has ended everywhere to the next one. The result
        is therefore empty if another target has that number now.
        """
        others = {*pathcheck.matching(self.directory, f"*{DEVICE}")} - {self.path(target, DEVICE)}
        for file in others:
            with contextlib.suppress(FileNotFoundError):  # It has just been detached.
                if file.read_text() == device and not pathcheck.exists(file.with_suffix(EVICTED)):
                    return []
        return containers_with(device, target)

    def fence_reason(self, target: str) -> str:
        """Return why the target's latest mount is fenced, even if it has ended since; or ""."""
        fences = self.fences(target)
        reason = fences.get(self.latest_device(target)) if fences else ""
        return reason or read_eviction(self.path(target, EVICTED))

    def fenced_devices(self) -> set[str]:
        """Return the device numbers of the fenced mounts of all targets."""
        directories = pathcheck.matching(self.directory, f"*{fence_note.SUFFIX}")
        devices = {device for each in directories for device in fence_note.read_service_notes(each)}
        for note in pathcheck.matching(self.directory, f"*{EVICTED}"):
            with contextlib.suppress(FileNotFoundError):  # The target has never had a mount.
                devices.add(note.with_suffix(DEVICE).read_text())
        return devices

    def latest_device(self, target: str) -> str:
        """Return the device number of the current mount, or else of the last one, or else ""."""
        for mount in mounts_at(target)[-1:]:
            return mount.device
        with contextlib.suppress(FileNotFoundError):
            return self.path(target, DEVICE).read_text()
        return ""

    def note_device(self, target: str, device: str) -> None:
        """Record the number of a target's new mount.

        The kernel reuses a number only when its mount has ended everywhere. A target that could not
        be mounted again must forget it, or it would seem to own the new mount's containers.
        """
        own = self.path(target, DEVICE)
        with self._noting_device:
            for file in {*pathcheck.matching(self.directory, f"*{DEVICE}")} - {own}:
                with contextlib.suppress(FileNotFoundError):  # It has just been detached.
                    if file.read_text() == device:
                        file.unlink()
            replace_file(own, device.encode(), secret=True)

    def devices(self) -> set[str]:
        """Return the device numbers of the last mounts of all targets."""
        return {file.read_text() for file in pathcheck.matching(self.directory, f"*{DEVICE}")}

    def forget(self, target: str) -> None:
        """Delete the files of a target."""
        for kind in (
            CREDENTIAL,
            KEY,
            DEVICE,
            METRICS,
            EVICTED,
            client_note.SUFFIX,
            dead_mounts.SUFFIX,
        ):
            self.path(target, kind).unlink(missing_ok=True)
        shutil.rmtree(self.path(target, fence_note.SUFFIX), ignore_errors=True)
