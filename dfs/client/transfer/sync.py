"""Makes one directory tree equal to another. README.md describes the phases."""

import errno
import os
import re
import unicodedata
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple, TypeVar

import trio

from dfs.base.clock import Clock
from dfs.base.formatting import count
from dfs.base.ids import ROOT_INO
from dfs.client.transfer.files import FileSync
from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.operands import resolve_operands, type_conflict
from dfs.client.transfer.staging import CLEANUP_TIMEOUT
from dfs.client.transfer.tree import (
    TEMPORARY,
    FileTree,
    TreeEntry,
    TreeListing,
    TreeSlot,
    listing_of,
)
from dfs.errors import FsError
from dfs.system.pacing import Paced
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet
from dfs.system.scratch_list import ScratchList

T = TypeVar("T")

WORKERS = 12  # concurrent operations, so that their commits are batched
LOCAL_WORKERS = 8  # for a local target, which has no commits
LOOKAHEAD = 10_000  # files by which the walk may be ahead of the copies
ABANDONED = 24 * 3600 * 10**9  # ns without a change after which a temporary file has no writer
S3_STAGING = b".dfs-s3"
RESERVED = (S3_STAGING, b".snapshots")  # in the root of a volume
_TEMPORARY = re.compile(re.escape(TEMPORARY) + b"[0-9a-f]{16}")


class _Pair(NamedTuple):
    """An entry of the source, and its place in the target."""

    original: TreeEntry
    slot: TreeSlot
    present: TreeEntry | None
    relative: bytes  # the path that patterns see


class _Extra(NamedTuple):
    """An entry that only the target has."""

    slot: TreeSlot
    entry: TreeEntry
    relative: bytes


_Match = tuple[bytes, TreeEntry | None, TreeEntry | None]  # a name, its original and its copy


class TreeSync:
    """Runs one job. Errors go to the job's observer."""

    def __init__(self, job: SyncJob, clock: Clock) -> None:
        self._job = job
        self._options = job.options
        self._clock = clock
        self._files = FileSync(job)
        self._scratch = Scratch()
        self._extras = ScratchList[_Extra]()
        self._blocked = ScratchList[_Pair]()  # files whose place is taken by one of the extras
        # The original and the copy of each directory, parents first.
        self._directories = ScratchList[tuple[TreeEntry, TreeEntry]]()
        self._retimed = ScratchSet[bytes](self._scratch)  # those that only get a new time

    def _tag(self, *paths: bytes) -> bytes:
        return self._scratch.tag(b"\0".join(paths))

    async def run(self, sources: Sequence[bytes], target: bytes, *, into: bool = False) -> None:
        """Copy each source to the target; see `resolve_operands` for `into`."""
        await self._run(await self._operands(sources, target, into=into))

    async def copy(self, operands: Sequence[tuple[TreeEntry, TreeSlot]]) -> None:
        """Copy each original to its slot. A slot without a name stands for its directory."""
        try:
            await self._run(_Pair(original, slot, None, b"") for original, slot in operands)
        except BaseException:
            if isinstance(self._job.target, LocalTree):  # or its new directories stay private
                with trio.CancelScope(relative_deadline=CLEANUP_TIMEOUT, shield=True):
                    await _for_each(reversed(self._directories), self._finish_directory)
            raise

    async def _run(self, tops: Iterable[_Pair]) -> None:
        send, receive = trio.open_memory_channel[_Pair](LOOKAHEAD)

        async def work() -> None:
            async for original, slot, present, _ in receive:
                await self._files.sync(original, slot, present)

        async with trio.open_nursery() as nursery, send:
            for _ in range(LOCAL_WORKERS if isinstance(self._job.target, LocalTree) else WORKERS):
                nursery.start_soon(work)
            await self._walk(tops, send)
        if self._extras and self._job.totals.errors:
            errors = count(self._job.totals.errors, "error")
            self._job.observer.notice(f"deletion was skipped because of {errors}")
        else:
            await self._delete_extras()
        if not self._options.dry_run:
            await _for_each(reversed(self._directories), self._finish_directory)

    async def _operands(
        self, sources: Sequence[bytes], target: bytes, *, into: bool
    ) -> Iterable[_Pair]:
        pairs, taken = ScratchList[_Pair](), ScratchSet[bytes](self._scratch)
        async for source in Paced(sources):
            with self._job.attempt(target):
                pair = _Pair(*await resolve_operands(self._job, source, target, into=into), b"")
                directory, name = pair.slot
                if name in RESERVED and _is_volume_root(self._job.target, directory):
                    raise FsError(
                        f"the name {name.decode()} is reserved in a volume's root: choose another",
                        errno.EINVAL,
                    )
                with self._job.reading(source):
                    if (place := self._tag(pair.slot.path)) in taken:
                        raise FsError("not copied: an earlier source has its name", errno.EEXIST)
                taken.add(place)
                pairs.append(pair)
        return pairs

    async def _walk(self, tops: Iterable[_Pair], files: "trio.MemorySendChannel[_Pair]") -> None:
        levels = [iter(tops)]  # the remaining entries of each directory on the current path
        while levels:
            if (pair := next(levels[-1], None)) is None:
                levels.pop()
                continue
            with self._job.attempt(pair.slot.path):
                if not pair.relative and pair.present is None:  # an earlier operand may create it
                    slot = pair.slot
                    present = await self._job.target.find(slot) if slot.name else slot.directory
                    pair = pair._replace(present=present)
                if pair.original.is_dir:
                    await trio.lowlevel.checkpoint()
                    levels.append(iter(await self._enter(pair)))
                    continue
                self._job.observer.progress(pair.original.size, 0)
                if pair.present is not None and pair.present.is_dir:
                    self._replace_directory(pair, pair.present)
                else:
                    await files.send(pair)

    async def _enter(self, pair: _Pair) -> Iterable[_Pair]:
        """Find or create the copy of a directory, and match the entries of both."""
        job, (original, _, copy, _) = self._job, pair
        with job.reading(original.path):
            originals = await listing_of(job.source, original)
        if copy and not copy.is_dir and job.options.lenient and isinstance(job.target, LocalTree):
            copy = job.target.enter_link(copy) or copy
        if copy is None or not copy.is_dir:
            try:
                copy, matches = await self._make_directory(pair), _match(originals, ())
            except (FsError, OSError) as e:  # Another copy may have created it meanwhile.
                copy = await job.target.find(pair.slot) if e.errno == errno.EEXIST else None
                if copy is None or not copy.is_dir:
                    raise
                return await self._enter(pair._replace(present=copy))
            self._directories.append((original, copy))
        else:
            copies = await listing_of(job.target, copy)
            matches = await self._match_spellings(copy, pair.relative, originals, copies)
            if self._options.lenient and not self._options.preserve:
                self._retimed.add(self._tag(original.path, copy.path))
            if self._options.existing == "update" or self._options.lenient:
                self._directories.append((original, copy))
                if await self._files.attributes_differ(original, copy):
                    job.record("update", copy.path)
        reserved = RESERVED if _is_volume_root(job.target, copy) else ()
        hidden = S3_STAGING if _is_volume_root(job.source, original) else None
        pairs = ScratchList[_Pair]()
        async for name, listed, present in Paced(matches):
            wanted = None if name == hidden else listed
            if (entry := wanted or present) is None:
                continue
            slot, relative = TreeSlot(copy, name), os.path.join(pair.relative, name)
            temporary = not self._options.lenient and _TEMPORARY.fullmatch(name)
            if temporary and not entry.is_dir:
                if (
                    present
                    and not wanted
                    and self._is_abandoned(present)
                    and not self._excludes(relative, present)
                ):
                    await self._remove(_Extra(slot, present, relative))
            elif self._excludes(relative, wanted):
                continue
            elif name in reserved or self._excludes(relative, present):
                if wanted is not None:
                    self._skip(wanted, "reserved" if name in reserved else "excluded")
            elif wanted is not None:
                pairs.append(_Pair(wanted, slot, present, relative))
            elif self._options.delete:
                self._extras.append(_Extra(slot, entry, relative))
        return pairs

    async def _match_spellings(
        self, directory: TreeEntry, relative: bytes, originals: TreeListing, copies: TreeListing
    ) -> Iterator[_Match]:
        """Match copies with their originals, also if the target takes two names as the same.

        Otherwise, a disk that ignores letter case would lose the copy as an extra.
        """
        if not isinstance(self._job.target, LocalTree):
            return _match(originals, copies)
        scratch, tag = Scratch(), self._tag
        unmatched = ScratchMap[bytes, list[bytes]](scratch)  # by folded name, and by identity
        async for name, wanted, present in Paced(_match(originals, copies)):
            if present and not wanted:
                for key in (tag(_folded(name)), present.key):
                    names = unmatched.get(key) or []
                    names.append(name)
                    unmatched[key] = names
        if not unmatched:
            return _match(originals, copies)
        revised = ScratchMap[bytes, _Match](scratch)
        async for name, wanted, present in Paced(_match(originals, copies)):
            slot = TreeSlot(directory, name)
            if wanted and not present and (found := await self._job.target.find(slot)):
                aliases = unmatched.get(tag(_folded(name))) or unmatched.get(found.key) or []
                for alias in aliases:
                    revised[tag(alias)] = alias, None, None
                if any(self._excludes(os.path.join(relative, alias), found) for alias in aliases):
                    self._skip(wanted, "excluded")
                    revised[tag(name)] = name, None, None
                else:
                    revised[tag(name)] = name, wanted, found
        return (revised.get(tag(match[0])) or match for match in _match(originals, copies))

    def _skip(self, original: TreeEntry, why: str) -> None:
        path = self._job.source.describe(original.path)
        self._job.observer.notice(f"{path} was skipped: its place in the target is {why}")

    def _excludes(self, relative: bytes, entry: TreeEntry | None) -> bool:
        return entry is not None and self._options.exclude.match(relative, is_dir=entry.is_dir)

    def _is_abandoned(self, temporary: TreeEntry) -> bool:
        """Without `delete`, another copy may be writing into the same directory."""
        return self._options.delete or self._clock.time_ns() - temporary.ctime > ABANDONED

    async def _make_directory(self, pair: _Pair) -> TreeEntry:
        job, (original, slot, present, _) = self._job, pair
        if present is not None and self._options.existing != "update":
            raise type_conflict(present)
        if self._options.dry_run:
            copy = original._replace(path=slot.path, ino=0)
        else:
            if present is not None:
                await job.target.remove(slot, present)
            copy = await self._files.make_directory(original, slot)
        job.record("mkdir", slot.path)
        return copy

    def _replace_directory(self, pair: _Pair, directory: TreeEntry) -> None:
        """Plan to put a file in the place of a directory. That waits for the deletions."""
        if self._options.existing != "update":
            raise type_conflict(directory)
        if not self._options.delete:
            raise FsError("a file replaces a directory only with --delete", errno.EISDIR)
        self._extras.append(_Extra(pair.slot, directory, pair.relative))
        self._blocked.append(pair)

    async def _delete_extras(self) -> None:
        """Remove the extras, except for excluded files and the directories that lead to them."""
        kept, tag = ScratchSet[bytes](self._scratch), self._tag  # paths that remain
        directories = ScratchList[_Extra]()  # parents first

        async def remove(extra: _Extra) -> None:
            if tag(extra.entry.path) in kept or not await self._remove(extra):
                kept.update((tag(extra.entry.path), tag(extra.slot.directory.path)))

        async def empty(extras: Iterable[_Extra]) -> None:
            files = ScratchList[_Extra]()
            async for extra in Paced(extras):
                (directories if extra.entry.is_dir else files).append(extra)
            await _for_each(files, remove)

        await empty(self._extras)
        for slot, directory, relative in directories:  # the list grows
            kept.add(tag(directory.path))
            with self._job.attempt(directory.path):
                entries = await listing_of(self._job.target, directory)
                await self._require_in_place(slot, directory)
                extras = ScratchList[_Extra]()
                async for name, entry in Paced(entries):
                    if not self._excludes(below := relative + b"/" + name, entry):
                        extras.append(_Extra(TreeSlot(directory, name), entry, below))
                if len(extras) == len(entries):
                    kept.discard(tag(directory.path))
                await empty(extras)
        for extra in reversed(directories):
            await remove(extra)
        for original, slot, _, _ in self._blocked:
            with self._job.attempt(slot.path):
                if tag(slot.path) in kept:
                    raise FsError(
                        "a file cannot replace this directory, which has excluded or undeletable"
                        " files: remove them first",
                        errno.ENOTEMPTY,
                    )
                await self._files.sync(original, slot, None)

    async def _require_in_place(self, slot: TreeSlot, directory: TreeEntry) -> None:
        """A volume lists by inode, also if the directory has left the target since the walk."""
        found = await self._job.target.find(slot)
        by_path = isinstance(self._job.target, LocalTree)  # whose inode numbers may be unstable
        if found is None or not found.is_dir or not (by_path or found.ino == directory.ino):
            raise FsError("not deleted: it was moved or replaced during the copy", errno.ENOENT)

    async def _remove(self, extra: _Extra) -> bool:
        """Remove one name, and return whether it is gone."""
        await trio.lowlevel.checkpoint()
        with self._job.attempt(extra.entry.path):
            if not self._options.dry_run:
                await self._job.target.remove(extra.slot, extra.entry)
            self._job.record("delete", extra.entry.path)
            return True
        return False  # type: ignore[unreachable]  # `attempt` has reported an error

    async def _finish_directory(self, pair: tuple[TreeEntry, TreeEntry]) -> None:
        original, copy = pair
        with self._job.attempt(copy.path):
            copy = await self._job.target.refresh(copy)
            if self._tag(original.path, copy.path) in self._retimed:
                await self._job.target.set_attributes(
                    copy, copy.mode, copy.owner, original.mtime, None, original.atime
                )
            elif self._options.lenient or await self._files.attributes_differ(original, copy):
                await self._files.copy_attributes(original, copy)
        await trio.lowlevel.checkpoint()


def _match(originals: TreeListing, copies: Iterable[tuple[bytes, TreeEntry]]) -> Iterator[_Match]:
    """Join two sorted listings by name."""
    left, right = iter(originals), iter(copies)
    one, other = next(left, None), next(right, None)
    while one or other:
        name = min(side[0] for side in (one, other) if side)
        wanted = present = None
        if one and one[0] == name:
            wanted, one = one[1], next(left, None)
        if other and other[0] == name:
            present, other = other[1], next(right, None)
        yield name, wanted, present


def _folded(name: bytes) -> bytes:
    text = unicodedata.normalize("NFD", os.fsdecode(name)).casefold()
    return text.encode(errors="surrogatepass")


def _is_volume_root(tree: FileTree, directory: TreeEntry) -> bool:
    return directory.ino == ROOT_INO and tree.volume_of(directory) is not None


async def _for_each(items: Iterable[T], function: Callable[[T], Awaitable[None]]) -> None:
    """Call a function on several items at once, starting them in order."""
    rest = iter(items)
    first = [*islice(rest, WORKERS)]
    left = chain(first, rest)

    async def work() -> None:
        for item in left:
            await function(item)

    async with trio.open_nursery() as nursery:
        for _ in first:
            nursery.start_soon(work)
