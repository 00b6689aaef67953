"""Refuses a source and a target of which one contains the other, by whatever way they are named."""

import errno
import os
import stat
from collections.abc import Iterator
from itertools import islice, product
from pathlib import Path, PurePath
from typing import NamedTuple
from urllib.parse import unquote

from dfs.client.mount_location import LOCATION_XATTR, MountLocation
from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.local import LocalTree, reachable
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.tree import FileTree, TreeEntry, TreeSlot, listing_of
from dfs.errors import FsError
from dfs.system.vfs.mountinfo import KIND, MountEntry, mounts, overlay_layers

SAMPLE = 1000  # entries by which a directory is recognized


class _Region(NamedTuple):
    """A subtree of one file system that an operand covers."""

    system: str  # a device number, or dfs:VOLUME
    top: PurePath  # within that file system
    volume_id: bytes | None = None  # if it is known
    mount: str = ""  # the mount point, if it is below the operand

    def contains(self, other: _Region) -> bool:
        if self.volume_id and other.volume_id:
            is_same = self.volume_id == other.volume_id
        else:
            is_same = self.system == other.system
        return is_same and other.top.is_relative_to(self.top)

    def overlaps(self, other: _Region) -> bool:
        return self.contains(other) or other.contains(self)


class _Operand(NamedTuple):
    tree: FileTree
    path: bytes
    nearest: TreeEntry  # the operand, or its directory if it does not exist


async def refuse_overlap(
    job: SyncJob, original: TreeEntry, slot: TreeSlot, present: TreeEntry | None
) -> None:
    """Raise EINVAL if an original overlaps the place of its copy, which holds `present`."""
    source = _Operand(job.source, original.path, original)
    target = _Operand(job.target, present.path if present else slot.path, present or slot.directory)
    overlaps = f"it overlaps the source {job.source.describe(original.path)}"
    direct = FsError(f"{overlaps}: neither may contain the other", errno.EINVAL)
    is_local = isinstance(job.source, LocalTree) and isinstance(job.target, LocalTree)
    if (job.source is job.target or is_local) and await _share_inode(source, target):
        raise direct
    for one, other in product(_regions(job, source), _regions(job, target)):
        if not one.overlaps(other):
            continue
        if mount := one.mount or other.mount:
            raise FsError(
                f"{overlaps} through the mount at {mount}: unmount or exclude it", errno.EINVAL
            )
        if not one.system.startswith("dfs:"):
            raise FsError(
                f"{overlaps} through a bind or overlay mount: neither may contain the other",
                errno.EINVAL,
            )
        if (one.volume_id and other.volume_id) or await _show_same_files(
            source, one, target, other
        ):
            raise direct


async def refuse_link_to_itself(
    job: SyncJob, original: TreeEntry, slot: TreeSlot, present: TreeEntry
) -> None:
    """Raise EINVAL if a symbolic link would replace the file or directory that it leads into."""
    if original.kind != stat.S_IFLNK or present.kind == stat.S_IFLNK:
        return
    with job.reading(original.path):
        text = await job.source.readlink(original)
    # A link means one thing in the source, another in the target, and a third on a mount.
    meanings = [(job.source, original.path)]
    if text.startswith((b"/", b"../")):  # Otherwise, it names an entry that is being copied too.
        meanings.append((job.target, os.path.join(slot.directory.path, text)))
    if os.path.isabs(text):
        meanings.append((LocalTree(b"/"), text))
    replaced = _Operand(job.target, present.path, present)
    for tree, path in meanings:
        if await _leads_into(job, tree, path, replaced):
            raise FsError(
                f"the symbolic link {job.source.describe(original.path)} leads to it, and would"
                " replace it: exclude the link, or remove one of the two",
                errno.EINVAL,
            )


async def _leads_into(job: SyncJob, tree: FileTree, path: bytes, outer: _Operand) -> bool:
    try:
        found = await tree.resolve(path)
    except (FsError, OSError) as e:
        if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES):
            raise
        return False
    if tree is outer.tree and (found.path + b"/").startswith(outer.path + b"/"):
        return True
    inner = [each for each in _regions(job, _Operand(tree, found.path, found)) if not each.mount]
    return any(one.contains(other) for one, other in product(_regions(job, outer), inner))


async def _share_inode(source: _Operand, target: _Operand) -> bool:
    """Compare inodes, which also finds hard links and other spellings of a path."""
    if source.nearest.identity in await _lineage(target):
        return True
    return target.path == target.nearest.path and target.nearest.identity in await _lineage(source)


async def _lineage(operand: _Operand) -> set[tuple[int, int]]:
    """Identify an operand and all directories above it."""
    entries = [operand.nearest]
    while entries[-1].path != b"/":
        entries.append(await operand.tree.resolve(os.path.dirname(entries[-1].path)))
    return {entry.identity for entry in entries}


def _regions(job: SyncJob, operand: _Operand) -> Iterator[_Region]:
    tree = operand.tree
    path = PurePath(os.fsdecode(operand.path))
    if isinstance(tree, VolumeTree):
        if location := MountLocation.in_session(tree.fs.session, operand.path):
            yield _Region(f"dfs:{tree.volume_of(operand.nearest)}", path, location.volume_id)
        return
    if not isinstance(tree, LocalTree):
        return
    table = mounts()
    own = _mount_number(operand.nearest.path)
    for mount in table:
        if mount.number == own and path.is_relative_to(mount.point):
            yield from _regions_of(mount, path.relative_to(mount.point))
    for point, mount in {PurePath(mount.point): mount for mount in table}.items():
        if path in point.parents:
            below = point.relative_to(path)
            steps = (below, *below.parents[:-1])
            if not any(job.options.exclude.match(bytes(step), is_dir=True) for step in steps):
                for region in _regions_of(mount, PurePath()):
                    yield region._replace(mount=mount.point)


def _mount_number(path: bytes) -> int | None:
    """Return the ID of the mount that shows a path. Another mount may hide a closer mount point."""
    descriptor = os.open(reachable(path), os.O_PATH | os.O_NOFOLLOW)
    try:
        lines = Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines()
    finally:
        os.close(descriptor)
    return next((int(line.split()[1]) for line in lines if line.startswith("mnt_id:")), None)


def _regions_of(mount: MountEntry, below: PurePath) -> Iterator[_Region]:
    """Yield the regions of a path that is relative to a mount point."""
    if mount.kind == KIND:
        name, _, folder = mount.source.removeprefix("dfs:").partition(":")
        try:
            answer = os.getxattr(reachable(os.fsencode(mount.point)), LOCATION_XATTR)
        except OSError:  # COMPAT(0.4): Its mounts tell only the names with which they started.
            top = PurePath("/", unquote(folder, errors="surrogateescape"), mount.root.lstrip("/"))
            yield _Region(f"dfs:{name}", top / below)
        else:
            if location := MountLocation.decode(answer):
                yield _Region(f"dfs:{name}", os.fsdecode(location.path) / below, location.volume_id)
    yield _Region(mount.device, mount.root / below)
    for layer in overlay_layers(mount):
        path = PurePath(layer, mount.root.lstrip("/"), below)
        holders = [other for other in mounts() if path.is_relative_to(other.point)]
        if holder := max(reversed(holders), key=lambda other: len(other.point), default=None):
            yield _Region(holder.device, holder.root / path.relative_to(holder.point))


async def _show_same_files(
    source: _Operand, one: _Region, target: _Operand, other: _Region
) -> bool:
    """Tell a volume from its namesake in another cluster by the numbers of its inodes."""
    outer, inner = (source, target) if other.top.is_relative_to(one.top) else (target, source)
    outer_top, inner_top = sorted((one.top, other.top), key=lambda top: len(top.parts))
    if inner.path != inner.nearest.path:
        inner_top = inner_top.parent
    if outer.path != outer.nearest.path or not inner_top.is_relative_to(outer_top):
        return False
    below = bytes(inner_top.relative_to(outer_top))
    try:
        twin = await outer.tree.resolve(os.path.join(outer.path, below))
    except (FsError, OSError) as e:
        if e.errno not in (errno.ENOENT, errno.ENOTDIR):
            raise
        return False
    if not (twin.is_dir and inner.nearest.is_dir):
        return twin.ino == inner.nearest.ino
    # Every mount shows its root as inode 1, so only the entries of a directory identify it.
    ours = await listing_of(inner.tree, inner.nearest)
    theirs = await listing_of(outer.tree, twin)
    numbers = {entry.ino for _, entry in islice(ours, SAMPLE)}
    return any(entry.ino in numbers for _, entry in theirs) or not (ours or theirs)
