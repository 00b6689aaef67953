"""Deletes what only the target has."""

import errno
from collections.abc import Iterable
from typing import NamedTuple

import trio

from dfs.base.formatting import count
from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.matching import NameMatcher
from dfs.client.transfer.tree import TreeEntry, TreeSlot, listing_of
from dfs.client.transfer.workers import for_each
from dfs.errors import FsError
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch import Scratch, ScratchSet
from dfs.system.scratch_list import ScratchList


class ExtraEntry(NamedTuple):
    """An entry that only the target has."""

    slot: TreeSlot
    entry: TreeEntry
    relative: bytes  # the path that patterns see


class ExtraRemover:
    """Removes extras, except for excluded files and the directories that lead to them."""

    def __init__(self, job: SyncJob, matcher: NameMatcher, scratch: Scratch) -> None:
        self._job = job
        self._matcher = matcher
        self._tag = scratch.tag
        self._kept = ScratchSet[bytes](scratch)  # paths that remain
        self._allowance = job.options.max_delete

    def remains(self, path: bytes) -> bool:
        """Whether `remove_trees` has left this extra in place."""
        return self._tag(path) in self._kept

    async def require_within_limit(self, extras: Iterable[ExtraEntry]) -> None:
        """Raise if `remove_trees` would remove more names than `max_delete` allows."""
        limit = self._job.options.max_delete
        if limit is None:
            return
        names, directories = 0, ScratchList[ExtraEntry]()  # parents first
        kept = ScratchSet[bytes](Scratch())

        async def add(found: Iterable[ExtraEntry]) -> None:
            nonlocal names
            async for extra in Paced(found):
                if extra.entry.is_dir:
                    directories.append(extra)
                elif (names := names + 1) > limit:
                    raise _too_many(limit)

        await add(extras)
        for directory in directories:  # the list grows
            below, is_everything = await self._entries(directory)
            if not is_everything:
                kept.add(self._tag(directory.entry.path))
            await add(below)
        async for directory in Paced(reversed(directories)):
            if self._tag(directory.entry.path) in kept:
                kept.add(self._tag(directory.slot.directory.path))
            elif (names := names + 1) > limit:
                raise _too_many(limit)

    async def remove_trees(self, extras: Iterable[ExtraEntry]) -> None:
        """Remove extras with everything below them. Errors go to the job's observer."""
        directories = ScratchList[ExtraEntry]()  # parents first

        async def empty(found: Iterable[ExtraEntry]) -> None:
            files = ScratchList[ExtraEntry]()
            async for extra in Paced(found):
                (directories if extra.entry.is_dir else files).append(extra)
            await for_each(files, self._remove_or_keep)

        await empty(extras)
        for directory in directories:  # the list grows
            self._kept.add(place := self._tag(directory.entry.path))
            with self._job.attempt(directory.entry.path):
                below, is_everything = await self._entries(directory)
                if is_everything:
                    self._kept.discard(place)
                await empty(below)
        for directory in reversed(directories):
            await self._remove_or_keep(directory)

    async def remove(self, extra: ExtraEntry) -> bool:
        """Remove one name, and return whether it is gone."""
        await trio.lowlevel.checkpoint()
        with self._job.attempt(extra.entry.path):
            if not self._job.options.dry_run:
                await self._job.target.remove(extra.slot, extra.entry)
            self._job.record("delete", extra.entry.path)
            return True
        return False  # type: ignore[unreachable]  # `attempt` has reported an error

    async def _remove_or_keep(self, extra: ExtraEntry) -> None:
        path = extra.entry.path
        if self.remains(path) or not self._take_allowance(path) or not await self.remove(extra):
            self._kept.update((self._tag(path), self._tag(extra.slot.directory.path)))

    def _take_allowance(self, path: bytes) -> bool:
        """Hold to `max_delete` even if files have appeared since they were counted."""
        if self._allowance is None:
            return True
        self._allowance -= 1
        if self._allowance == -1:
            with self._job.attempt(path):
                raise FsError("not deleted: the limit of --max-delete is reached", errno.ECANCELED)
        return self._allowance >= 0

    async def _entries(self, directory: ExtraEntry) -> tuple[Iterable[ExtraEntry], bool]:
        """Return the entries of a directory that are not excluded, and whether those are all."""
        entries = await listing_of(self._job.target, directory.entry)
        await self._require_in_place(directory)
        extras = ScratchList[ExtraEntry]()
        async for name, entry in Paced(entries):
            relative = directory.relative + b"/" + name
            if not self._matcher.excludes(relative, entry):
                extras.append(ExtraEntry(TreeSlot(directory.entry, name), entry, relative))
        return extras, len(extras) == len(entries)

    async def _require_in_place(self, directory: ExtraEntry) -> None:
        """A volume lists by inode, also if the directory has left the target since the walk."""
        found = await self._job.target.find(directory.slot)
        by_path = isinstance(self._job.target, LocalTree)  # whose inode numbers may be unstable
        if found is None or not found.is_dir or not (by_path or found.ino == directory.entry.ino):
            raise FsError("not deleted: it was moved or replaced during the copy", errno.ENOENT)


def _too_many(limit: int) -> FsError:
    return FsError(
        f"nothing was deleted, because --delete would remove more than {count(limit, 'name')}:"
        " check the source, or list them with --dry-run and raise --max-delete",
        errno.ECANCELED,
    )
