"""The additional mounts of a staged volume for pods with another `fsGroup`.

A mount shows one group, and kubelet stages a volume once, with the group of the first pod.  Each
further group gets a mount beside the staging path.  Only its name marks it as a group mount.

The publish call adds that mount, at `STAGING.fsgroup-GID`. It has no node-stage secrets, so the
mount service copies them from the staged mount. The mount ends with its last pod, or at the latest
when the volume is unstaged.
"""

import re
from collections.abc import Sequence
from pathlib import Path

from dfs.csi.binds import is_of
from dfs.csi.requests import VolumeAccess
from dfs.mountservice.client import MountStatus
from dfs.system.vfs.mountinfo import canonical, mounts, mounts_at

_NAME = re.compile(r"(.+)\.fsgroup-(?:\d+|none)", re.DOTALL)


def path_for(staging: str, group: int | None) -> str:
    """Return the target of a group's mount.  None stands for pods without an `fsGroup`."""
    return f"{Path(staging)}.fsgroup-{'none' if group is None else group}"


def staging_of(target: str) -> Path | None:
    """Return the staging path to which a group mount belongs, or None for any other mount."""
    found = _NAME.fullmatch(target)
    return Path(found[1]) if found else None


def group_of(staged: MountStatus, access: VolumeAccess) -> int | None:
    """Return the `fsGroup` of a mount, which follows any `gid` in the claim's mount options."""
    groups = [one.removeprefix("gid=") for one in staged.options if one.startswith("gid=")]
    from_options = sum(one.startswith("gid=") for one in access.options)
    return int(groups[-1]) if len(groups) > from_options else None


def unused(volume: str, targets: Sequence[str]) -> list[str]:
    """Return the group mounts that no pod uses, given all the service's targets of a volume."""
    used = _published(volume, targets)
    return [target for target in targets if staging_of(target) and target not in used]


def is_published(volume: str, staging: str, targets: Sequence[str]) -> bool:
    """Whether a pod uses the mount at one of the service's `targets` of a volume."""
    return staging in _published(volume, targets)


def _published(volume: str, targets: Sequence[str]) -> set[str]:
    points = {str(canonical(Path(target))): target for target in targets}
    table = [mount for mount in mounts() if is_of(mount, volume)]
    sources = {mount.device: points[mount.point] for mount in table if mount.point in points}
    bound = {mount.device for mount in table if mount.point not in points}
    if not bound <= sources.keys():  # a pod has a dead mount, and may use any of the successors
        return set(targets)
    return {sources[device] for device in bound}


def remove_directories(staging: Path) -> None:
    """Remove the directories of ended group mounts, so that kubelet can remove their parent."""
    for path in staging.parent.glob("*.fsgroup-*"):
        if staging_of(str(path)) == staging and not mounts_at(canonical(path)):
            path.rmdir()
