"""Records the mounts that containers nest inside dfs mounts, such as /data/wal inside /data.

When a dead mount is replaced, these nested mounts must be attached to the new one.  Otherwise
programs would read and write the directory under them, which is on the wrong volume.

The mount table at that time is not enough.  If a program looks up /data/wal after /data has died,
the lookup fails and the kernel unmounts /data/wal.  So the service records the nested mounts while
the outer mount is alive, and forgets one only if it disappears from a mount that is still alive.

The service cannot restore a nested mount that it has never recorded. This happens if the kernel
drops the mount within 3 s of the container's start. It also happens if the service cannot see the
container's processes and the new mount reaches the container by mount propagation.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from dfs.block.stack import OVERLAY_ROOT, stack_of
from dfs.system.vfs.mountinfo import KIND, MountEntry

DELETED = "//deleted"  # ends the root of a mount whose directory entry the kernel has dropped


class NestedMount(NamedTuple):
    """A nested mount, and a mount in the service's namespace that has the same files."""

    mount: MountEntry
    origin: MountEntry | None


NestedMounts = dict[str, list[NestedMount]]  # by `key` of the outer mount


def key(namespace: str, outer: MountEntry) -> str:
    """What identifies a mount on this machine for as long as it exists."""
    return f"{namespace} {outer.number} {outer.device} {outer.point}"


def relative(path: str, directory: str) -> str | None:
    """The part of a path below a directory, with a leading slash; None if it is not in there."""
    if path == directory:
        return "/"
    prefix = directory.rstrip("/")
    return path.removeprefix(prefix) if path.startswith(f"{prefix}/") else None


def root_of(mount: MountEntry) -> str:
    """The path that a mount shows of its file system.

    A failed lookup in a dead dfs mount marks a directory as deleted although it still exists.
    """
    if mount.kind == "overlay" and stack_of(mount):  # No mount shows the rest of it.
        return mount.root.removeprefix(OVERLAY_ROOT) or "/"
    return mount.root.removesuffix(DELETED) if mount.kind == KIND else mount.root


def covered(mount: MountEntry, table: Sequence[MountEntry]) -> bool:
    """Whether another mount lies on this one, or beside it on a directory above it."""
    return any(
        (other.parent == mount.number and other.point == mount.point)
        or (other.parent == mount.parent and relative(mount.point, other.point) not in (None, "/"))
        for other in table
        if other.number not in (mount.number, mount.parent)
    )


def inside(outer: MountEntry, table: Sequence[MountEntry]) -> Iterator[MountEntry]:
    """The visible mounts below a mount, at any depth; each comes before those inside it."""
    children = [m for m in table if m.parent == outer.number != m.number]
    on_top = [m for m in children if m.point == outer.point]
    for child in on_top or children:
        if not covered(child, table):
            yield child
            yield from inside(child, table)
        # No sibling hides this child. A mount on top of it does, and that one may be visible.
        elif not covered(child, children):
            yield from inside(child, table)


def _origin(mount: MountEntry, ours: Sequence[MountEntry]) -> MountEntry | None:
    """Find a visible mount in the service's namespace that contains the files of `mount`."""
    root = root_of(mount)
    if root.endswith(DELETED):
        return None
    same = (m for m in ours if m.device == mount.device and not covered(m, ours))
    return next((m for m in same if relative(root, root_of(m)) is not None), None)


def updated(
    record: NestedMounts,
    tables: Mapping[str, Sequence[MountEntry]],
    ours: Sequence[MountEntry],
    alive: Callable[[MountEntry], bool],
) -> NestedMounts:
    """The record after reading the mount `tables` of other namespaces, and our own."""
    new: NestedMounts = {}
    for namespace, table in tables.items():
        for outer in (mount for mount in table if mount.kind == KIND):
            before = {one.mount.point: one for one in record.get(key(namespace, outer), ())}
            now = {}
            for mount in inside(outer, table):
                known = before.get(mount.point)
                # The first five fields are the device, mount point, type, source and mount ID.
                same = known is not None and known.mount[:5] == mount[:5]
                origin = known.origin if known and same else None
                now[mount.point] = NestedMount(mount, _origin(mount, ours) or origin)
            if before.keys() - now.keys() and not alive(outer):
                now = before | now  # The outer mount is dead, so keep what has disappeared.
            if now:
                new[key(namespace, outer)] = [now[point] for point in sorted(now)]
    return new


def encode(record: NestedMounts) -> bytes:
    """The content of the record's file."""
    return json.dumps(record).encode()


def read(file: Path) -> NestedMounts:
    """The record in a file; empty if there is no file."""
    try:
        found = json.loads(file.read_bytes())
    except FileNotFoundError:
        return {}
    return {
        outer: [
            NestedMount(MountEntry(*mount), origin and MountEntry(*origin))
            for mount, origin in nested
        ]
        for outer, nested in found.items()
    }
