"""Makes one directory tree equal to another. README.md describes the phases."""

import errno
import os
import re
import unicodedata
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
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
from dfs.client.transfer.tree import TEMPORARY, FileTree, TreeEntry, TreeSlot
from dfs.errors import FsError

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


class TreeSync:
    """Runs one job. Errors go to the job's observer."""

    def __init__(self, job: SyncJob, clock: Clock) -> None:
        self._job = job
        self._options = job.options
        self._clock = clock
        self._files = FileSync(job)
        self._extras: list[_Extra] = []
        self._blocked: list[_Pair] = []  # files whose place is taken by one of the extras
        self._directories: list[tuple[TreeEntry, TreeEntry]] = []  # (original, copy), parents first
        self._retimed: set[tuple[bytes, bytes]] = set()  # those that only get a new time

    async def run(self, sources: Sequence[bytes], target: bytes, *, into: bool = False) -> None:
        """Copy each source to the target; see `resolve_operands` for `into`."""
        await self._run(await self._operands(sources, target, into=into))

    async def copy(self, operands: Sequence[tuple[TreeEntry, TreeSlot]]) -> None:
        """Copy each original to its slot. A slot without a name stands for its directory."""
        try:
            await self._run([_Pair(original, slot, None, b"") for original, slot in operands])
        except BaseException:
            if isinstance(self._job.target, LocalTree):  # or its new directories stay private
                with trio.CancelScope(relative_deadline=CLEANUP_TIMEOUT, shield=True):
                    await _for_each(self._directories[::-1], self._finish_directory)
            raise

    async def _run(self, tops: list[_Pair]) -> None:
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
            await _for_each(self._directories[::-1], self._finish_directory)

    async def _operands(
        self, sources: Sequence[bytes], target: bytes, *, into: bool
    ) -> list[_Pair]:
        pairs: dict[bytes, _Pair] = {}
        for source in sources:
            with self._job.attempt(target):
                pair = _Pair(*await resolve_operands(self._job, source, target, into=into), b"")
                directory, name = pair.slot
                if name in RESERVED and _is_volume_root(self._job.target, directory):
                    raise FsError(
                        f"the name {name.decode()} is reserved in a volume's root: choose another",
                        errno.EINVAL,
                    )
                with self._job.reading(source):
                    if pairs.setdefault(pair.slot.path, pair) is not pair:
                        raise FsError("not copied: an earlier source has its name", errno.EEXIST)
        return list(pairs.values())

    async def _walk(self, tops: list[_Pair], files: "trio.MemorySendChannel[_Pair]") -> None:
        pending = tops[::-1]
        while pending:
            pair = pending.pop()
            with self._job.attempt(pair.slot.path):
                if not pair.relative and pair.present is None:  # an earlier operand may create it
                    slot = pair.slot
                    present = await self._job.target.find(slot) if slot.name else slot.directory
                    pair = pair._replace(present=present)
                if pair.original.is_dir:
                    await trio.lowlevel.checkpoint()
                    pending += reversed(await self._enter(pair))
                    continue
                self._job.observer.progress(pair.original.size, 0)
                if pair.present is not None and pair.present.is_dir:
                    self._replace_directory(pair, pair.present)
                else:
                    await files.send(pair)

    async def _enter(self, pair: _Pair) -> list[_Pair]:
        """Find or create the copy of a directory, and match the entries of both."""
        job, (original, _, copy, _) = self._job, pair
        with job.reading(original.path):
            originals = await job.source.list(original)
        if copy and not copy.is_dir and job.options.lenient and isinstance(job.target, LocalTree):
            copy = job.target.enter_link(copy) or copy
        if copy is None or not copy.is_dir:
            try:
                copy, copies = await self._make_directory(pair), {}
            except (FsError, OSError) as e:  # Another copy may have created it meanwhile.
                copy = await job.target.find(pair.slot) if e.errno == errno.EEXIST else None
                if copy is None or not copy.is_dir:
                    raise
                return await self._enter(pair._replace(present=copy))
            self._directories.append((original, copy))
        else:
            copies = await job.target.list(copy)
            await self._match_spellings(copy, pair.relative, originals, copies)
            if self._options.lenient and not self._options.preserve:
                self._retimed.add((original.path, copy.path))
            if self._options.existing == "update" or self._options.lenient:
                self._directories.append((original, copy))
                if await self._files.attributes_differ(original, copy):
                    job.record("update", copy.path)
        reserved = RESERVED if _is_volume_root(job.target, copy) else ()
        if _is_volume_root(job.source, original):
            originals.pop(S3_STAGING, None)
        pairs = []
        for name in sorted(originals.keys() | copies.keys()):
            wanted, present = originals.get(name), copies.get(name)
            slot, relative = TreeSlot(copy, name), os.path.join(pair.relative, name)
            temporary = not self._options.lenient and _TEMPORARY.fullmatch(name)
            if temporary and not (wanted or copies[name]).is_dir:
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
                self._extras.append(_Extra(slot, copies[name], relative))
        return pairs

    async def _match_spellings(
        self,
        directory: TreeEntry,
        relative: bytes,
        originals: dict[bytes, TreeEntry],
        copies: dict[bytes, TreeEntry],
    ) -> None:
        """Give copies the names of their originals, if the target takes both names as the same.

        Otherwise, a disk that ignores letter case would lose the copy as an extra.
        """
        if not isinstance(self._job.target, LocalTree) or copies.keys() <= originals.keys():
            return
        unmatched: defaultdict[object, list[bytes]] = defaultdict(list)
        for name in copies.keys() - originals.keys():
            unmatched[_folded(name)].append(name)
            unmatched[copies[name].identity].append(name)
        for name in sorted(originals.keys() - copies.keys()):
            if found := await self._job.target.find(TreeSlot(directory, name)):
                aliases = unmatched[_folded(name)] or unmatched[found.identity]
                for alias in aliases:
                    copies.pop(alias, None)
                if any(self._excludes(os.path.join(relative, alias), found) for alias in aliases):
                    self._skip(originals.pop(name), "excluded")
                else:
                    copies[name] = found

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
        kept: set[bytes] = set()  # paths that remain
        directories: list[_Extra] = []  # parents first

        async def remove(extra: _Extra) -> None:
            if extra.entry.path in kept or not await self._remove(extra):
                kept.update((extra.entry.path, extra.slot.directory.path))

        async def empty(extras: list[_Extra]) -> None:
            directories.extend(extra for extra in extras if extra.entry.is_dir)
            await _for_each([extra for extra in extras if not extra.entry.is_dir], remove)

        await empty(self._extras)
        for _, directory, relative in directories:  # the list grows
            kept.add(directory.path)
            with self._job.attempt(directory.path):
                entries = await self._job.target.list(directory)
                extras = [
                    _Extra(TreeSlot(directory, name), entry, relative + b"/" + name)
                    for name, entry in sorted(entries.items())
                    if not self._excludes(relative + b"/" + name, entry)
                ]
                if len(extras) == len(entries):
                    kept.remove(directory.path)
                await empty(extras)
        for extra in reversed(directories):
            await remove(extra)
        for original, slot, _, _ in self._blocked:
            with self._job.attempt(slot.path):
                if slot.path in kept:
                    raise FsError(
                        "a file cannot replace this directory, which has excluded or undeletable"
                        " files: remove them first",
                        errno.ENOTEMPTY,
                    )
                await self._files.sync(original, slot, None)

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
            if (original.path, copy.path) in self._retimed:
                await self._job.target.set_attributes(
                    copy, copy.mode, copy.owner, original.mtime, None, original.atime
                )
            elif self._options.lenient or await self._files.attributes_differ(original, copy):
                await self._files.copy_attributes(original, copy)
        await trio.lowlevel.checkpoint()


def _folded(name: bytes) -> str:
    return unicodedata.normalize("NFD", os.fsdecode(name)).casefold()


def _is_volume_root(tree: FileTree, directory: TreeEntry) -> bool:
    return directory.ino == ROOT_INO and tree.volume_of(directory) is not None


async def _for_each(items: Sequence[T], function: Callable[[T], Awaitable[None]]) -> None:
    """Call a function on several items at once, starting them in order."""
    left = iter(items)

    async def work() -> None:
        for item in left:
            await function(item)

    async with trio.open_nursery() as nursery:
        for _ in items[:WORKERS]:
            nursery.start_soon(work)
