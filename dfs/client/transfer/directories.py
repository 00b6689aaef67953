"""Creates the directories of a copy, and decides about the permissions of those that exist.

An existing directory may *adopt* the permissions of its original. It then loses readers at once,
before any file arrives. It gains readers only in the last phase, after a second walk has shown that
nothing below it belongs to the target alone.

Otherwise the directory *keeps* its permissions. If it lets in users that its original keeps out,
the original becomes a *gate*: each copy in the directory loses the readers that the gate would have
stopped.

The top directory of the target keeps permissions that its owner has chosen for as long as it has
extras. After a successful deletion, the copy runs a second time, and the directory then adopts.
A dry run has only one pass, in which it also lists what the second would change.
"""

import contextlib
import enum
import os
import re
import stat
from typing import NamedTuple

import trio

from dfs.client.posix import acl, permission_rule
from dfs.client.transfer.attributes import SPECIAL, AttributeSync, EntryState, Surroundings
from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.matching import DirectoryPair, NameMatch, NameMatcher, NameRole
from dfs.client.transfer.preserve import caller
from dfs.client.transfer.resumption import UNFINISHED, is_unfinished_copy, mark_of
from dfs.client.transfer.tree import TreeEntry, TreeSlot, make_directory_with
from dfs.client.transfer.workers import for_each
from dfs.errors import FsError
from dfs.system.scratch import Scratch, ScratchSet
from dfs.system.scratch_list import ScratchList

_STAGED = re.compile(rb"\.dfs-(?:sync|put|get)-[0-9a-f]{16}")  # an incomplete copy


class _Plan(enum.Enum):
    """What happens to a directory at the end of the copy."""

    NEW = "It gets the attributes of its original."
    ADOPT = "Likewise, unless that gives a reader to a file that only the target has."
    KEEP = "It gets only the times of its original."


class _Entered(NamedTuple):
    plan: _Plan
    pair: DirectoryPair
    surroundings: Surroundings  # of the directory itself


class DirectorySync:
    """The directories of one job."""

    def __init__(self, job: SyncJob, matcher: NameMatcher, scratch: Scratch) -> None:
        self._job = job
        self._options = job.options
        self._attributes = AttributeSync(job)
        self._matcher = matcher
        self._scratch = scratch
        self._entered = ScratchList[_Entered]()  # parents first
        self._marked = ScratchList[DirectoryPair]()  # as unfinished
        self._covered = ScratchSet[bytes](scratch)  # directories without files of their own
        self.awaits_deletion = False
        """Whether a directory has kept its permissions only until its extras are deleted."""
        # The owner needs every right to fill a local directory, so it gets its own ones last.
        is_checked = isinstance(job.target, LocalTree) and os.geteuid() != 0
        self._working_rights = stat.S_IRWXU if is_checked else 0

    async def create(
        self, original: TreeEntry, slot: TreeSlot, relative: bytes, surroundings: Surroundings
    ) -> tuple[TreeEntry, Surroundings]:
        """Create a directory that has its attributes from the start, so no interruption loses them.

        Returns the directory, and the surroundings of its entries.
        """
        source = await self._attributes.of_original(original)
        fresh = surroundings.new_directory()
        wanted = self._attributes.wanted(stat.S_IFDIR, source, fresh, surroundings)
        copy = original._replace(path=slot.path, ino=0)
        if self._options.dry_run:
            return copy, Surroundings(wanted.inheritance)
        is_marked = not relative and self._options.existing != "update"
        marks = {UNFINISHED: mark_of(self._job.source, original)} if is_marked else {}

        async def make(state: EntryState) -> None:
            nonlocal copy
            owner = None if state.owner == fresh.owner else state.owner
            mode = state.mode | self._working_rights
            working = state.having(permission_rule.with_mode(state.permissions, mode))
            copy = await make_directory_with(self._job.target, slot, mode, owner, working.xattrs)

        marked = wanted._replace(xattrs=wanted.xattrs | marks)
        accepted = await self._attributes.offer(make, marked, fresh.owner)
        pair = DirectoryPair(original, copy, relative)
        self._entered.append(_Entered(_Plan.NEW, pair, surroundings))
        if UNFINISHED in accepted.xattrs:
            self._marked.append(pair)
        return copy, Surroundings(accepted.inheritance)

    async def enter(
        self, pair: DirectoryPair, surroundings: Surroundings
    ) -> tuple[TreeEntry, Surroundings]:
        """Make an existing directory safe for the files that will arrive. Returns like `create`."""
        job = self._job
        options = self._options
        source = await self._attributes.of_original(pair.original)
        present = await self._attributes.of_copy(pair.copy)
        wanted = self._attributes.wanted(stat.S_IFDIR, source, present, surroundings)
        plan = await self._plan(pair, present, wanted)
        self._entered.append(_Entered(plan, pair, surroundings))
        if not pair.relative and await is_unfinished_copy(
            job.target, pair.copy, job.source, pair.original
        ):
            self._marked.append(pair)
        is_changed = plan is not _Plan.KEEP and wanted != present
        is_reported = options.existing == "update" or options.lenient
        is_waiting = self.awaits_deletion and not pair.relative and plan is _Plan.KEEP
        is_predicted = (options.dry_run and is_waiting) or self._attributes.predicts_widening(
            stat.S_IFDIR, source, present, surroundings
        )
        if is_reported and (is_changed or is_predicted or pair.copy.mtime != pair.original.mtime):
            job.record("update", pair.copy.path)
        if plan is not _Plan.KEEP and await self._narrow(pair.copy, present, wanted):
            copy = await job.target.refresh(pair.copy) if is_changed else pair.copy
            return copy, Surroundings(wanted.inheritance)
        # The directory stays as it is, so its entries must keep out whom the original keeps out.
        original = source.permissions._replace(uid=wanted.owner.uid, gid=wanted.owner.gid)
        limits = original, *surroundings.gates
        found = present.permissions
        if found.uid == wanted.owner.uid:  # The owner of a copy is no additional reader.
            found = found._replace(uid=0)
        gates = [permission_rule.gate_of(limit, found) for limit in limits]
        if gates[0] is not None and not self.awaits_deletion:
            path = job.target.describe(pair.copy.path)
            job.observer.notice(
                f"{path} lets in more users than its original, so the copies in it get narrower"
                " modes: change the mode of either directory to avoid that"
            )
        return pair.copy, Surroundings(present.inheritance, tuple(filter(None, gates)), is_waiting)

    async def _plan(self, pair: DirectoryPair, present: EntryState, wanted: EntryState) -> _Plan:
        options = self._options
        if options.existing != "update" and not (options.lenient and options.preserve):
            # A killed run leaves a directory that differs only in the rights of its owner.
            working = permission_rule.with_mode(
                wanted.permissions, wanted.mode | self._working_rights
            )
            is_left_over = present.permissions == working != wanted.permissions
            return _Plan.NEW if is_left_over else _Plan.KEEP
        if _access(present) == _access(wanted):
            return _Plan.ADOPT
        is_guarded = not pair.relative and _is_chosen(present)
        if is_guarded and options.existing == "update" and not options.delete:
            self._notice(pair, "which only a run with --delete replaces")
            return _Plan.KEEP
        if (is_guarded or _opens(present, wanted)) and await self._has_own_files(
            pair, counts_extras=False
        ):
            self._notice(pair, "because it holds files that only the target has")
            return _Plan.KEEP
        # An error or a kill can prevent the deletion, and the extras would then have lost readers.
        would_be_gone = options.dry_run and options.delete_before
        may_wait = is_guarded and options.delete and not would_be_gone
        if may_wait and await self._has_own_files(pair, counts_extras=True):
            self.awaits_deletion = True
            return _Plan.KEEP
        return _Plan.ADOPT

    def _notice(self, pair: DirectoryPair, why: str) -> None:
        path = self._job.target.describe(pair.copy.path)
        self._job.observer.notice(f"{path} keeps its owner, mode and ACL, {why}")

    async def _narrow(self, copy: TreeEntry, present: EntryState, wanted: EntryState) -> bool:
        """Shut out the users that `wanted` lacks, and return whether that was possible."""
        if self._options.dry_run or not _opens(wanted, present):
            return True
        state = wanted
        if _opens(present, wanted):  # Old files are still there, so new readers have to wait.
            ours = present.permissions._replace(uid=caller().uid)
            state = present.having(permission_rule.within(ours, wanted.permissions, is_dir=True))
        mode = state.mode | self._working_rights
        state = state.having(permission_rule.with_mode(state.permissions, mode))
        try:
            await self._job.target.set_attributes(copy, mode, state.owner, copy.mtime, state.xattrs)
        except FsError, OSError:  # `finish` makes the change again, and reports the error.
            return False
        return True

    async def _has_own_files(self, top: DirectoryPair, *, counts_extras: bool) -> bool:
        """Whether the target has anything below a directory that is no copy.

        Without `counts_extras`, the answer assumes that the run will succeed.
        """
        visited = ScratchList[bytes]()

        def enters(pair: DirectoryPair) -> bool:
            tag = self._scratch.tag(
                b"\0".join((pair.original.path, pair.copy.path, bytes(counts_extras)))
            )
            visited.append(tag)
            return tag not in self._covered

        async with contextlib.aclosing(self._matcher.walk(top, enters)) as names:
            async for name in names:
                if self._is_own(name, counts_extras=counts_extras):
                    return True
        self._covered.update(visited)
        return False

    def _is_own(self, name: NameMatch, *, counts_extras: bool) -> bool:
        options = self._options
        original = name.original
        present = name.present
        if present is None or name.role is NameRole.RESERVED or _STAGED.fullmatch(name.slot.name):
            return False
        if name.role is NameRole.EXCLUDED:
            return True
        if original is None or (present.is_dir and not original.is_dir):
            return counts_extras or not options.delete
        if original.is_dir and present.is_dir:
            return False
        may_be_old = options.skips(original, present) or (
            counts_extras and self._job.totals.errors > 0
        )
        return may_be_old and (original.size, original.mtime) != (present.size, present.mtime)

    async def finish(self) -> None:
        """Set the attributes of all directories, whose times the copy has changed."""
        self._covered = ScratchSet[bytes](self._scratch)  # The copy has outdated the answers.
        await for_each(reversed(self._entered), self._finish)

    async def _finish(self, entered: _Entered) -> None:
        original = entered.pair.original
        with self._job.attempt(entered.pair.copy.path):
            copy = await self._job.target.refresh(entered.pair.copy)
            if (
                entered.plan is _Plan.KEEP
                and self._working_rights
                and copy.owner.uid != caller().uid
            ):
                return  # Only its owner may set the times of a local directory.
            present = await self._attributes.of_copy(copy)
            wanted = await self._final_state(entered, present)
            if self._options.lenient or (wanted, original.mtime) != (present, copy.mtime):
                await self._attributes.apply(original, copy, wanted)
        await trio.lowlevel.checkpoint()

    async def _final_state(self, entered: _Entered, present: EntryState) -> EntryState:
        plan, pair, surroundings = entered
        if plan is _Plan.KEEP:
            return present
        source = await self._attributes.of_original(pair.original)
        wanted = self._attributes.wanted(stat.S_IFDIR, source, present, surroundings)
        # A deletion may have failed, or another program may have added a file during the copy.
        may_expose = plan is _Plan.ADOPT and _opens(present, wanted)
        if may_expose and await self._has_own_files(pair, counts_extras=True):
            path = self._job.target.describe(pair.copy.path)
            self._job.observer.notice(
                f"{path} was not opened to more users, because it holds files that only the"
                " target has"
            )
            return present
        if UNFINISHED in present.xattrs and self._options.existing != "update":
            return wanted._replace(xattrs=wanted.xattrs | {UNFINISHED: present.xattrs[UNFINISHED]})
        return wanted

    async def unmark(self) -> None:
        """Declare the copy complete."""
        target = self._job.target
        for pair in self._marked:
            with self._job.attempt(pair.copy.path):
                copy = await target.refresh(pair.copy)
                xattrs = await target.xattrs(copy)
                xattrs.pop(UNFINISHED, None)
                await target.set_attributes(copy, copy.mode, copy.owner, copy.mtime, xattrs)


def _access(state: EntryState) -> tuple[object, ...]:
    return state.permissions, state.mode & SPECIAL, state.xattrs.get(acl.DEFAULT)


def _is_chosen(state: EntryState) -> bool:
    """Whether a directory has other permissions than a plain `mkdir` gives."""
    has_acl = acl.ACCESS in state.xattrs or acl.DEFAULT in state.xattrs
    return has_acl or state.mode & ~stat.S_IRWXU != 0o055


def _opens(before: EntryState, after: EntryState) -> bool:
    return permission_rule.adds_readers(after.permissions, before.permissions, is_dir=True)
