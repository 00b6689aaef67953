"""How a mount process tells commands and the mount service that its mount is fenced.

The mount itself can only answer EIO, as it does in an outage. Commands read a memory file of the
process through /proc. The mount service needs the fact even after the process has died, so it gets
a file beside its eviction note.

A path can have a fenced mount and, later, the mount that has replaced it. Each note therefore names
the device number of its mount.
"""

import contextlib
import logging
import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from dfs.disk.sharedfile import replace_file
from dfs.mounts.eviction_note import NOTE_VARIABLE
from dfs.mounts.mount_outcome import open_outcomes
from dfs.system import linux

log = logging.getLogger(__name__)

NAME = "dfs-fence"  # of the memory file, which has the device number, a space and the reason
SUFFIX = ".fenced"  # of the service's directory, which has the reason in a file for each device


class MountFence(NamedTuple):
    """What the process of a fenced mount reports."""

    device: str  # as in /proc/self/mountinfo
    reason: str  # what happened, and what the user should do


class FenceNote:
    """The note of this process, whose mount has this device number."""

    def __init__(self, device: str) -> None:
        self._device = device
        self._memory_file = linux.memfd_create(NAME)
        self.service_file: Path | None = None
        # The path is derived, because an upgraded mount keeps the variables of its first release.
        if eviction_note := os.environ.get(NOTE_VARIABLE):
            self.service_file = Path(eviction_note).with_suffix(SUFFIX) / device

    def set(self, reason: str) -> None:
        """Publish the reason. An empty one removes the note of an earlier mount of this number."""
        text = reason.encode(errors="replace")
        if reason:
            os.pwrite(self._memory_file, self._device.encode() + b" " + text, 0)
        if self.service_file is None:
            return
        try:
            if reason:
                write_service_note(self.service_file.parent, self._device, reason)
            else:
                self.service_file.unlink(missing_ok=True)
        except OSError as e:
            log.warning("the mount service cannot learn whether this mount is fenced: %s", e)

    def close(self) -> None:
        """Close the memory file. The service's file stays."""
        os.close(self._memory_file)


def read_fence(pids: Iterable[int]) -> MountFence | None:
    """Return the note of one of these processes, if its mount is fenced."""
    with open_outcomes(pids, NAME) as files:
        for file in files:
            device, _, reason = file.read().decode(errors="replace").partition(" ")
            if reason:
                return MountFence(device, reason)
    return None


def write_service_note(directory: Path, device: str, reason: str) -> None:
    """Store the reason of a device's fence. Raises `OSError`."""
    directory.mkdir(mode=0o700, exist_ok=True)
    replace_file(directory / device, reason.encode(errors="replace"), secret=True)


def read_service_notes(directory: Path) -> dict[str, str]:
    """Return the reasons by device number."""
    reasons = {}
    for file in directory.glob("[0-9]*:*[0-9]"):
        with contextlib.suppress(FileNotFoundError):
            reasons[file.name] = file.read_text(errors="replace")
    return reasons
