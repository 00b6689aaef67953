"""Makes one directory tree equal to another.

In the first phase, one task lists each directory on both sides and creates missing directories,
while several workers compare and copy the files (`FileSync`). The second phase deletes the extras
(`ExtraRemover`), unless there was an error, and then copies the files that replace directories.
With `delete_before`, a walk of its own finds the extras, and this phase comes first. The last phase
sets the attributes of directories, because the other phases change their times.
"""

import contextlib
import errno
import os
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from dataclasses import replace
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

import trio

from dfs.base.clock import Clock
from dfs.base.formatting import count
from dfs.client.transfer.attributes import AttributeSync, Surroundings
from dfs.client.transfer.deletion import ExtraEntry, ExtraRemover
from dfs.client.transfer.directories import DirectorySync
from dfs.client.transfer.download.partial_files import partial_paths, unused
from dfs.client.transfer.download.turns import download_workers
from dfs.client.transfer.files import FileSync, download_target
from dfs.client.transfer.job import SourceError, SyncJob
from dfs.client.transfer.local import LocalTree, reachable
from dfs.client.transfer.matching import (
    RESERVED,
    DirectoryPair,
    NameMatch,
    NameMatcher,
    NameRole,
    is_volume_root,
)
from dfs.client.transfer.operands import resolve_operands, type_conflict
from dfs.client.transfer.overlap import refuse_link_to_itself
from dfs.client.transfer.staging import CLEANUP_TIMEOUT
from dfs.client.transfer.tree import TreeEntry, TreeSlot
from dfs.client.transfer.workers import LOCAL_WORKERS, WORKERS, WorkOrder, WorkTurn
from dfs.errors import FsError
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet
from dfs.system.scratch_list import ScratchList

LOOKAHEAD = 10_000  # files by which the walk may be ahead of the copies
ABANDONED = 24 * 3600 * 10**9  # ns without a change after which a temporary file has no writer


class _Pair(NamedTuple):
    """An entry of the source, and its place in the target."""

    original: TreeEntry
    slot: TreeSlot
    present: TreeEntry | None
    relative: bytes = b""  # the path that patterns see; empty for an operand
    surroundings: Surroundings | None = None  # None for an operand

    def shared_inodes(self) -> list[Hashable]:
        """Return a key for each of the two files that has further names."""
        sides = enumerate((self.original, self.present))
        return [(side, entry.key) for side, entry in sides if entry and entry.nlink > 1]


class TreeSync:
    """Runs one job. Errors go to the job's observer."""

    def __init__(self, job: SyncJob, clock: Clock) -> None:
        self._job = job
        self._options = job.options
        self._clock = clock
        self._scratch = scratch = Scratch()
        self._attributes = AttributeSync(job)
        self._files = FileSync(job)
        self._matcher = NameMatcher(job, scratch)
        self._directories = DirectorySync(job, self._matcher, scratch)
        self._remover = ExtraRemover(job, self._matcher, scratch)
        self._extras = ScratchList[ExtraEntry]()
        self._partial_files = ScratchList[ExtraEntry]()
        self._blocked = ScratchList[_Pair]()  # files whose place is taken by one of the extras

    async def run(self, sources: Sequence[bytes], target: bytes, *, into: bool = False) -> None:
        """Copy each source to the target; see `resolve_operands` for `into`."""
        await self._run(await self._operands(sources, target, into=into))
        if not self._directories.awaits_deletion:
            return
        if self._job.totals.errors:
            path = self._job.target.describe(target)
            self._job.observer.notice(f"{path} keeps its owner, mode and ACL until a run succeeds")
        elif not self._options.dry_run:
            await self._adopt_permissions(sources, target, into=into)

    async def _adopt_permissions(
        self, sources: Sequence[bytes], target: bytes, *, into: bool
    ) -> None:
        """Run again after the deletion, so that the target gets the permissions of the source."""
        totals = self._job.totals
        unchanged = self._job.totals.unchanged
        limit = None if self._options.max_delete is None else 0
        options = replace(self._options, checksum=False, max_delete=limit)
        again = TreeSync(replace(self._job, options=options), self._clock)
        await again._run(await again._operands(sources, target, into=into))
        totals.unchanged = unchanged

    async def copy(self, operands: Sequence[tuple[TreeEntry, TreeSlot]]) -> None:
        """Copy each original to its slot. A slot without a name stands for its directory."""
        try:
            await self._run(ScratchList(_Pair(original, slot, None) for original, slot in operands))
        except BaseException:
            if isinstance(self._job.target, LocalTree):  # or read-only directories stay writable
                with trio.CancelScope(relative_deadline=CLEANUP_TIMEOUT, shield=True):
                    await self._directories.finish()
            raise

    async def _run(self, tops: ScratchList[_Pair]) -> None:
        options = self._options
        looks_ahead = options.delete_before or options.max_delete is not None
        has_deleted = options.delete and looks_ahead and await self._prepare_deletion(tops)
        has_several_files = len(tops) > 1 or any(top.original.is_dir for top in tops)
        self._files = FileSync(self._job, continues=has_several_files)
        for _, numbered in groupby(await self._in_rounds(tops), itemgetter(0)):
            await self._copy_files(pair for _, pair in numbered)
        if self._extras and self._job.totals.errors:
            if not has_deleted:
                self._explain_skipped_deletion()
        elif has_deleted or await self._delete_extras(self._extras):
            await self._copy_blocked()
        if not self._job.totals.errors:
            await self._remove_partial_files(self._partial_files)
        if not options.dry_run:
            await self._directories.finish()
            if not self._job.totals.errors:
                await self._directories.unmark()

    async def _operands(
        self, sources: Sequence[bytes], target: bytes, *, into: bool
    ) -> ScratchList[_Pair]:
        pairs = ScratchList[_Pair]()
        several = len(sources) > 1
        async for source in Paced(sources):
            with self._job.attempt(target):
                pair = _Pair(
                    *await resolve_operands(self._job, source, target, into=into, several=several)
                )
                directory, name = pair.slot
                if name in RESERVED and is_volume_root(self._job.target, directory):
                    raise FsError(
                        f"the name {name.decode()} is reserved in a volume's root: choose another",
                        errno.EINVAL,
                    )
                pairs.append(pair)
        return pairs

    async def _in_rounds(self, tops: Iterable[_Pair]) -> ScratchList[tuple[int, _Pair]]:
        """Give each operand the number of its round. The files of a round are copied in parallel.

        As with cp(1), directories with one place are merged, and the later one wins. An operand
        therefore starts a new round if an earlier one may write to the same names. A repeated
        operand is dropped, and so is a file that would replace the copy of an earlier operand.
        """
        job = self._job
        numbered = ScratchList[tuple[int, _Pair]]()
        seen = ScratchSet[bytes](self._scratch)
        has_file = ScratchMap[bytes, bool](self._scratch)  # by the places that are taken
        number = 0
        async for top in Paced(tops):
            source = top.original.path
            place = self._scratch.tag(top.slot.path)
            if (both := place + self._scratch.tag(source)) in seen:
                job.observer.notice(f"{job.source.describe(source)} is named more than once")
                continue
            seen.add(both)
            with job.attempt(top.slot.path), job.reading(source):
                if has_file.get(place) and not top.original.is_dir:
                    raise FsError("not copied: an earlier source has its name", errno.EEXIST)
                if numbered and (place in has_file or not top.slot.name):
                    number += 1
                numbered.append((number, top._replace(present=None) if number else top))
                has_file[place] = has_file.get(place) or not top.original.is_dir
                if not top.slot.name:  # Its entries may have the name of any later operand.
                    number += 1
        return numbered

    # ------------------------------------------------------------------ copying

    async def _copy_files(self, tops: Iterable[_Pair]) -> None:
        send, receive = trio.open_memory_channel[tuple[_Pair, WorkTurn]](LOOKAHEAD)
        order = WorkOrder()

        async def submit(pair: _Pair) -> None:
            # The first name of an inode decides which copy is kept. If workers raced for that, a
            # run could change other names than its dry run has listed.
            await send.send((pair, order.append(pair.shared_inodes())))

        async def work() -> None:
            async for pair, turn in receive:
                for event in turn.earlier:
                    await event.wait()
                await self._files.sync(pair.original, pair.slot, pair.present, pair.surroundings)
                turn.done.set()

        async with trio.open_nursery() as nursery, send:
            for _ in range(self._worker_count()):
                nursery.start_soon(work)
            await self._walk(tops, submit)

    def _worker_count(self) -> int:
        if download_target(self._job) is not None:
            return download_workers()
        return LOCAL_WORKERS if isinstance(self._job.target, LocalTree) else WORKERS

    async def _walk(
        self, tops: Iterable[_Pair], submit: Callable[[_Pair], Awaitable[None]]
    ) -> None:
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
                if pair.original.is_dir and self._yields_to_newer_file(pair):
                    continue
                if pair.original.is_dir:
                    await trio.lowlevel.checkpoint()
                    levels.append(iter(await self._enter(pair)))
                    continue
                if pair.present is not None and self._options.existing != "refuse":
                    await refuse_link_to_itself(self._job, pair.original, pair.slot, pair.present)
                self._job.observer.progress(pair.original.size, 0)
                if pair.present is not None and pair.present.is_dir:
                    self._replace_directory(pair, pair.present)
                else:
                    await submit(pair)

    def _yields_to_newer_file(self, directory: _Pair) -> bool:
        if directory.present is None or not self._options.skips(
            directory.original, directory.present
        ):
            return False
        path = self._job.source.describe(directory.original.path)
        self._job.observer.notice(f"{path} was skipped: its place in the target has a newer file")
        return True

    async def _enter(self, pair: _Pair) -> Iterable[_Pair]:
        """Find or create the copy of a directory, and match the entries of both."""
        job = self._job
        original = pair.original
        copy = pair.present
        originals = await self._matcher.originals(original)
        around = pair.surroundings or await self._attributes.surroundings(pair.slot.directory)
        if copy and not copy.is_dir and job.options.lenient and isinstance(job.target, LocalTree):
            copy = job.target.enter_link(copy) or copy
        if copy is not None and copy.is_dir:
            both = DirectoryPair(original, copy, pair.relative)
            is_new = False
            copy, inside = await self._directories.enter(both, around)
        else:
            try:
                (copy, inside), is_new = await self._make_directory(pair, around), True
            except (FsError, OSError) as e:  # Another copy may have created it meanwhile.
                copy = await job.target.find(pair.slot) if e.errno == errno.EEXIST else None
                if copy is None or not copy.is_dir:
                    raise
                return await self._enter(pair._replace(present=copy))
        both = DirectoryPair(original, copy, pair.relative)
        pairs = ScratchList[_Pair]()
        partial_files: dict[bytes, ExtraEntry] = {}  # by path
        async for name in Paced(await self._matcher.match(both, originals, is_new=is_new)):
            if name.role is NameRole.COPIED and name.original:
                pairs.append(_Pair(name.original, name.slot, name.present, name.relative, inside))
            elif name.role is NameRole.PARTIAL and name.present:
                partial_files[name.slot.path] = ExtraEntry(name.slot, name.present, name.relative)
            else:
                await self._pass_over(name)
        if partial_files:
            await self._sort_out(partial_files, pairs)
        return pairs

    async def _sort_out(
        self, partial_files: dict[bytes, ExtraEntry], pairs: Iterable[_Pair]
    ) -> None:
        """Remove the partial files that no copy will continue, before their space is needed."""
        async for pair in Paced(pairs):
            for path in partial_paths(pair.slot.path):
                if extra := partial_files.pop(path, None):
                    self._partial_files.append(extra)
        await self._remove_partial_files(partial_files.values())

    async def _pass_over(self, name: NameMatch) -> None:
        """Deal with a name that is not copied."""
        if name.original is not None:
            path = self._job.source.describe(name.original.path)
            why = name.role.value
            self._job.observer.notice(f"{path} was skipped: its place in the target is {why}")
        elif name.present is not None:
            extra = ExtraEntry(name.slot, name.present, name.relative)
            if name.role is NameRole.EXTRA and self._options.delete:
                self._extras.append(extra)
            elif name.role is NameRole.TEMPORARY and self._is_abandoned(name.present):
                await self._remover.remove(extra)

    async def _remove_partial_files(self, partial_files: Iterable[ExtraEntry]) -> None:
        """Remove those that downloads have abandoned."""
        is_download = download_target(self._job) is not None
        is_local = isinstance(self._job.target, LocalTree)
        for extra in partial_files:
            with self._job.attempt(extra.slot.path):
                left = await self._job.target.find(extra.slot)
                if left is None or not self._is_abandoned(left):
                    continue
                if not (self._options.delete or (is_download and left.owner.uid == os.geteuid())):
                    continue
                lock = unused(reachable(left.path)) if is_local else contextlib.nullcontext(True)
                with lock as is_unused:
                    if is_unused:
                        await self._remover.remove(extra)

    def _is_abandoned(self, temporary: TreeEntry) -> bool:
        """Without `delete`, another copy may be writing into the same directory."""
        return self._options.delete or self._clock.time_ns() - temporary.ctime > ABANDONED

    async def _make_directory(
        self, pair: _Pair, around: Surroundings
    ) -> tuple[TreeEntry, Surroundings]:
        if pair.present is not None:
            if self._options.existing != "update":
                raise type_conflict(pair.present)
            if not self._options.dry_run:
                await self._job.target.remove(pair.slot, pair.present)
        made = await self._directories.create(pair.original, pair.slot, pair.relative, around)
        self._job.record("mkdir", pair.slot.path)
        return made

    def _replace_directory(self, pair: _Pair, directory: TreeEntry) -> None:
        """Plan to put a file in the place of a directory. That waits for the deletions."""
        if self._options.existing != "update":
            raise type_conflict(directory)
        if not self._options.delete:
            raise FsError("a file replaces a directory only with --delete", errno.EISDIR)
        self._extras.append(ExtraEntry(pair.slot, directory, pair.relative))
        self._blocked.append(pair)

    async def _copy_blocked(self) -> None:
        for pair in self._blocked:
            with self._job.attempt(pair.slot.path):
                if self._remover.remains(pair.slot.path):
                    raise FsError(
                        "a file cannot replace this directory, which has excluded or undeletable"
                        " files: remove them first",
                        errno.ENOTEMPTY,
                    )
                await self._files.sync(pair.original, pair.slot, None, pair.surroundings)

    # ------------------------------------------------------------------ deleting

    async def _prepare_deletion(self, tops: Iterable[_Pair]) -> bool:
        """Apply `max_delete` and `delete_before`. Returns whether that settles the deletion."""
        extras = ScratchList[ExtraEntry]()
        try:
            for top in tops:
                if top.present is not None and top.present.is_dir:
                    await self._find_extras(DirectoryPair(top.original, top.present, b""), extras)
        except SourceError, FsError, OSError:  # The copy meets the error again, and reports it.
            return False
        if not await self._is_within_limit(extras):
            # The extras stay, so their directories must be treated as without `delete`.
            keeping = replace(self._job, options=replace(self._options, delete=False))
            self._directories = DirectorySync(keeping, self._matcher, self._scratch)
            return True
        if self._options.delete_before:
            await self._remover.remove_trees(extras)
        return self._options.delete_before

    async def _find_extras(self, top: DirectoryPair, extras: ScratchList[ExtraEntry]) -> None:
        async with contextlib.aclosing(self._matcher.walk(top, whole_source=True)) as names:
            async for role, original, slot, present, relative in names:
                if present is None or role not in (NameRole.EXTRA, NameRole.COPIED):
                    continue
                if original is not None:
                    await refuse_link_to_itself(self._job, original, slot, present)
                if original is None or (present.is_dir and not original.is_dir):
                    extras.append(ExtraEntry(slot, present, relative))

    async def _delete_extras(self, extras: ScratchList[ExtraEntry]) -> bool:
        """Delete the extras unless they are too many, and return whether that was tried."""
        if is_allowed := await self._is_within_limit(extras):
            await self._remover.remove_trees(extras)
        return is_allowed

    async def _is_within_limit(self, extras: ScratchList[ExtraEntry]) -> bool:
        if not extras:
            return True
        top = extras[0].slot.path.removesuffix(extras[0].relative).rstrip(b"/") or b"/"
        with self._job.attempt(top):
            await self._remover.require_within_limit(extras)
            return True
        return False  # type: ignore[unreachable]  # `attempt` has reported an error

    def _explain_skipped_deletion(self) -> None:
        text = f"deletion was skipped because of {count(self._job.totals.errors, 'error')}"
        if self._job.error_codes & {errno.ENOSPC, errno.EDQUOT}:
            text += ": --delete-before makes room first"
        self._job.observer.notice(text)
