"""The list of requested mounts, stored on disk so that a restarted service can adopt them.

A mount is added before its process starts, and removed after the process has exited.  The list is
valid for one boot, because Kubernetes and Docker request their mounts again after a reboot.
"""

import errno
import json
from pathlib import Path
from typing import NamedTuple

from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError, DfsError, DiskFull
from dfs.mountservice.mount import MountRequest

FORMAT = 1
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def write_json(path: Path, value: object, what: str) -> None:
    """Replace a state file durably; raises `DiskFull` or `DfsError` with `what` in the message."""
    try:
        replace_file(path, json.dumps(value, indent=1).encode() + b"\n", secret=True)
    except OSError as e:
        kind = DiskFull if e.errno in (errno.ENOSPC, errno.EDQUOT) else DfsError
        raise kind(f"{what} cannot be written: {e}") from e


class MountListEntry(NamedTuple):
    """A requested mount and its state."""

    mount: MountRequest  # without its credential
    since: float  # Unix time of the request
    secret: bool = False  # it has a credential of its own
    leaving: bool = False  # it is being unmounted


class MountList:
    """The file with the list.  Each change is durable when its method returns."""

    def __init__(self, path: Path, boot: str | None = None) -> None:
        """Read the file, unless it is from another `boot`.  Raises `ConfigError`."""
        self._path = path
        self._boot = BOOT_ID.read_text().strip() if boot is None else boot
        self.entries: dict[str, MountListEntry] = {}  # by canonical target
        self.expired: list[str] = []  # the targets of an earlier boot
        try:
            value = json.loads(path.read_bytes())
            written = value["format"], value["boot"]
            if written == (FORMAT, self._boot):
                for target, one in value["mounts"].items():
                    known = {name: one[name] for name in MountListEntry._fields if name in one}
                    self.entries[target] = MountListEntry(
                        **{**known, "mount": MountRequest.from_json(one["mount"])}
                    )
            elif written[0] == FORMAT:
                self.expired = list(value["mounts"])
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError, AttributeError, DfsError) as e:
            raise ConfigError(
                f"the list of mounts {path} is unreadable ({e}): its volumes are still mounted;"
                " move the file away, and unmount unused volumes with `dfs umount`"
            ) from e
        if written[0] != FORMAT:
            raise ConfigError(
                f"{path} has format {written[0]!r}; this version reads {FORMAT}: upgrade dfs"
            )

    def put(self, target: str, entry: MountListEntry) -> None:
        """Add or replace the entry of a target; raises `DiskFull` or `DfsError`."""
        self._write({**self.entries, target: entry._replace(mount=entry.mount.without_secret())})

    def remove(self, target: str) -> None:
        """Remove the entry of a target; raises like `put`."""
        self._write({key: entry for key, entry in self.entries.items() if key != target})

    def _write(self, entries: dict[str, MountListEntry]) -> None:
        mounts = {
            target: {**entry._asdict(), "mount": entry.mount.to_json()}
            for target, entry in entries.items()
        }
        value = {"format": FORMAT, "boot": self._boot, "mounts": mounts}
        write_json(self._path, value, "the list of mounts")
        self.entries = entries
