"""What `dfs mkdir`, `dfs mv` and `dfs rm` do with their operands."""

import errno
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from dfs.cli.common.invocation import warn
from dfs.cli.common.location import VolumeLocation
from dfs.cli.common.lookup import (
    expand_locations,
    final_target,
    find_location,
    prefix_errors,
    stat_entry,
    stat_location,
)
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.display.progress_line import ProgressLine
from dfs.client.filesystem import FileSystem
from dfs.client.paths import make_directories, real_path, resolve_parent, split
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.posix.namespace import RENAME_NOREPLACE
from dfs.client.transfer.globs import has_wildcards
from dfs.client.transfer.operands import entry_name
from dfs.client.transfer.preserve import caller
from dfs.client.treeremoval import remove_tree
from dfs.errors import AlreadyExists, FsError, InvalidArgument
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch import Scratch, ScratchSet
from dfs.system.umask import current_umask


async def make_directory(fs: FileSystem, place: VolumeLocation, *, parents: bool) -> None:
    """Create the directory that an operand of `dfs mkdir` names."""
    if parents:
        await make_directories(fs, place.path, caller=caller())
        return
    if place.path == b"/":
        raise AlreadyExists(f"{place} is the root of the volume, which always exists")
    if not entry_name(place.spelling):
        await stat_location(fs, place)
        raise fs_error(errno.EEXIST)
    parent, name = await resolve_parent(fs, place.path)
    await fs.mkdir(parent, name, 0o777, caller(), umask=current_umask())


class OperandMover:
    """One run of `dfs mv`."""

    def __init__(self, fs: FileSystem, *, force: bool, no_clobber: bool, glob: bool) -> None:
        self._fs = fs
        self._force = force
        self._no_clobber = no_clobber
        self._glob = glob
        self._scratch = Scratch()
        self._arrived = ScratchSet[bytes](self._scratch)  # the new names of the moved files

    async def run(
        self, sources: Sequence[VolumeLocation], target: VolumeLocation, problems: ErrorReporter
    ) -> None:
        """Move the sources in their order; raises only errors that affect all of them."""
        if self._glob:
            sources = await expand_locations(self._fs, *sources)
        if len(sources) > 1:
            target = target._replace(directory=True, dot=True)
            with prefix_errors(target):  # One of the sources may be a part of the target's path.
                target = target._replace(path=await real_path(self._fs, target.spelling))
        async for source in Paced(sources):
            with problems.reporting():
                await self._move(source, target)
                problems.note_progress()

    async def _move(self, source: VolumeLocation, target: VolumeLocation) -> None:
        fs = self._fs
        if source.path == b"/":
            raise InvalidArgument(f"{source} is the root of the volume, which cannot be moved")
        with prefix_errors(source):
            moved = await _named_entry(fs, source, glob=self._glob)
            parent, name = await resolve_parent(fs, source.path)
        with prefix_errors(target):
            into = await final_target(fs, moved, name, target)
        with prefix_errors(into):
            new_parent, new_name = await resolve_parent(fs, into.path)
            if (new_parent, new_name) == (parent, name) and not self._no_clobber:
                warn(f"{source} is at its target already")  # COMPAT(0.5): mv(1) fails here.
                return
            if present := await fs.find(new_parent, new_name):
                await self._require_replaceable(source, moved, into, present)
            # Another client may have taken the name since the lookup.
            flags = RENAME_NOREPLACE if self._no_clobber else 0
            _, replaced = await fs.rename(parent, name, new_parent, new_name, flags)
        if not moved.is_dir:
            self._arrived.add(self._scratch.tag(new_name))
            if replaced and not self._force:
                warn(f"replaced {into}: -n keeps an existing file, and -f replaces it silently")

    async def _require_replaceable(
        self, source: VolumeLocation, moved: Attr, into: VolumeLocation, present: Attr
    ) -> None:
        behind = await find_location(self._fs, source) if moved.is_symlink else None
        if present.ino in (moved.ino, behind and behind.ino):
            raise InvalidArgument(f"{source} and {into} are the same file")
        if self._scratch.tag(into.name) in self._arrived:
            raise AlreadyExists(f"{source}: not moved: an earlier source has its name")
        if self._no_clobber:
            raise AlreadyExists(f"{into} exists already, so {source} was not moved")


@dataclass(kw_only=True)
class OperandRemover:
    """One run of `dfs rm`."""

    recursive: bool
    force: bool
    glob: bool
    preview: Callable[[bytes], None] | None  # receives the paths in a dry run
    _last_tree: VolumeLocation | None = field(default=None, init=False)

    async def remove(self, fs: FileSystem, place: VolumeLocation, problems: ErrorReporter) -> None:
        """Remove one operand, or one match of a pattern."""
        if self.glob and self._went_with_last_tree(place):
            return
        if place.path == b"/":
            raise InvalidArgument(
                f"{place} is the root of the volume: name the entries in it, or use `dfs volume "
                f"delete {place.volume}`"
            )
        try:
            await self._remove(fs, place, problems)
        except FsError as e:
            if not self.force or e.errno not in (errno.ENOENT, errno.ENOTDIR):
                raise
            if not self.glob and (await expand_locations(fs, place))[0] != place:
                warn(f"{place} was taken literally and removed nothing; --glob expands patterns")

    def _went_with_last_tree(self, place: VolumeLocation) -> bool:
        tree = self._last_tree
        if tree is None or not place.text.startswith(f"{tree.text}/"):
            return False
        return b".." not in split(place.path.removeprefix(tree.path))

    async def _remove(self, fs: FileSystem, place: VolumeLocation, problems: ErrorReporter) -> None:
        if (await _named_entry(fs, place, glob=self.glob)).is_dir:
            if not self.recursive:
                raise InvalidArgument(f"{place} is a directory: use -r")
            self._last_tree = place
        if self.preview is not None:
            self.preview(os.fsencode(place.text))
        elif self.recursive:
            with ProgressLine(f"removing {place}") as line:
                progress = partial(line.update, "files")
                await remove_tree(fs, place.path, problems.below(place), progress)
        else:
            await fs.unlink(*await resolve_parent(fs, place.path))


async def _named_entry(fs: FileSystem, place: VolumeLocation, *, glob: bool) -> Attr:
    """Call `stat_entry`, and explain the error for a pattern that was not expanded."""
    try:
        return await stat_entry(fs, place)
    except FsError as e:
        if e.errno == errno.ENOENT and not glob and has_wildcards(place.path):
            raise FsError(f"{os.strerror(e.errno)}; --glob expands patterns", e.errno) from e
        raise
