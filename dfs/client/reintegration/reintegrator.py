"""The course of a reintegration, from the loss of a session to the next one or to a crash."""

import errno
import logging
import os
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from dfs.base.formatting import printable
from dfs.client.chunks.store import ChunkStore
from dfs.client.data.files import Files
from dfs.client.data.inode_paths import InodePaths
from dfs.client.data.openfile import BufferCover, OpenFile
from dfs.client.data.writing.write_errors import LossAudience
from dfs.client.data.writing.write_failures import WriteFate
from dfs.client.posix.namespace import Namespace
from dfs.client.reintegration import merge
from dfs.client.reintegration.conflict_copies import ConflictCopies
from dfs.client.reintegration.crash import ClientCrashes
from dfs.client.reintegration.helper_sessions import HelperSessions
from dfs.client.reintegration.journal_search import RecentCommits, last_commit_of, read_commits
from dfs.client.reintegration.known_places import KnownPlaces
from dfs.client.reintegration.merge import CHANGED, ReplayConflict
from dfs.client.reintegration.old_view import items_of, read_view
from dfs.client.reintegration.replay import StrandedReplay
from dfs.client.session.commit.stranded import ReintegrationResult, StrandedChanges
from dfs.client.session.commit.write_lease import inodes_of
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import Session
from dfs.client.session.state import timeline_of
from dfs.errors import DfsError, FsError, InvalidArgument, NoQuorum, NotFound
from dfs.volume import items
from dfs.volume.grants.evictions import rules_out_writers, self_eviction
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import View

if TYPE_CHECKING:
    from dfs.client.data.writing.writebuffer import WriteBuffer
    from dfs.client.session.recovery import LastCommit

log = logging.getLogger(__name__)

MAX_FAILURES = 100  # attempts that fail although the leader responds


class Unapplied(NamedTuple):
    """The changes of a client that are not known to be in the journal."""

    stranded: StrandedChanges
    files: list[OpenFile]  # with buffered writes


class Reintegrator:
    """Handles the lost sessions of one file system."""

    def __init__(
        self,
        session: Session,
        files: Files,
        namespace: Namespace,
        chunks: ChunkStore,
        crashes: ClientCrashes,
        places: KnownPlaces,
    ) -> None:
        self._session = session
        self._errors = files.errors
        self._begin = partial(Reintegration, session, files, namespace, chunks, crashes, places)
        self._current: Reintegration | None = None
        session.on_fenced(self._on_fenced)
        session.on_opened(self._on_opened)
        session.set_reintegrator(self._run)

    def _on_fenced(self, discard: bool, inos: set[int]) -> None:
        self._abandon("the session has ended")
        if (stranded := self._session.stranded) is None:
            self._errors.record_loss(discard, inos)
        else:
            self._current = self._begin(stranded)

    def _on_opened(self) -> None:
        self._current = None

    async def _run(self) -> ReintegrationResult:
        if self._current is None:
            return ReintegrationResult(complete=False)
        return await self._current.attempt()

    def strand(self, why: str) -> Unapplied | None:
        """Lose the session if it is open, and return what a reintegration would have to settle."""
        self._session.lose(why)
        return None if self._current is None else self._current.unapplied()

    def hand_over(self, why: str) -> None:
        """End the session without a report of losses, because the result of `strand` is saved."""
        if self._current is not None:
            self._current.hand_over(why)
        self._session.give_up(why)

    def report_unfinished(self) -> None:
        """Log the changes that are not durable, because the file system stops."""
        why = "the client stopped before the cluster had confirmed them"
        self._abandon(why)
        self._errors.report_losses(self._errors.uncommitted() | self._session.volatile_inodes, why)

    def _abandon(self, why: str) -> None:
        current = self._current
        self._current = None
        if current is not None:
            current.abandon(why)


class Reintegration:
    """The state of one reintegration, across its attempts. README.md has the steps."""

    def __init__(
        self,
        session: Session,
        files: Files,
        namespace: Namespace,
        chunks: ChunkStore,
        crashes: ClientCrashes,
        places: KnownPlaces,
        stranded: StrandedChanges,
    ) -> None:
        self._lost = session
        self._files = files
        self._errors = files.errors
        self._crashes = crashes
        self._stranded = stranded
        self._router = VolumeRouter(session.cluster, session.volume)
        self._sessions = HelperSessions(session, stranded, self._router)
        self._paths = InodePaths(items_of(stranded))
        self._replay = StrandedReplay(stranded, namespace, chunks, places)
        self._copies = ConflictCopies(stranded, self._paths, namespace, chunks, files.commits)
        self._last_commit: LastCommit = ()
        self._failures = 0
        self._deleted: set[int] = set()  # inodes, by the operations of all attempts
        self._conflict = ""  # why nothing more is applied
        self._buffers: dict[int, WriteBuffer] = {}  # which the conflict has taken from their files
        self._reported = False  # The losses are in the report, and nothing is left to do.
        files.table.request_orphan_check()

    async def attempt(self) -> ReintegrationResult:
        """Apply everything, or crash. After a `DfsError`, the caller tries again."""
        at_stake = self._has_unfinished_changes() or self._stranded.locks or self._lost.exclusive
        # The leader may have closed the last attempt's keeper, even if its writes are gone by now.
        if (at_stake or self._conflict or self._sessions.keeps_locks) and not self._reported:
            async with self._sessions.open() as session:
                await self._attempt_in(session)
        keeper = self._sessions.nonce if self._sessions.keeps_locks else b""
        return ReintegrationResult(
            complete=not self._reported,
            last_commit=self._last_commit,
            lock_keeper=keeper,
            has_unchecked_writes=self._has_unchecked_writes,
            lock_keeper_id=self._sessions.sids[-1],
        )

    def unapplied(self) -> Unapplied | None:
        """Return the work that is left, or None after a crash."""
        if self._reported:
            return None
        files = [file for file in self._files.dirty.files.values() if not file.orphan]
        for ino, buffer in self._buffers.items():
            files.append(OpenFile(ino))
            files[-1].buffer = buffer
        has_conflict = self._stranded.has_conflict or bool(self._conflict)
        has_conflict = has_conflict or any(file.failures.conflict for file in files)
        return Unapplied(self._replay.remainder()._replace(has_conflict=has_conflict), files)

    def hand_over(self, why: str) -> None:
        """Leave the work to another process. A sync that waits for it must still fail."""
        self._finish()
        for file in [*self._files.dirty.files.values()]:
            self._errors.record(file.ino, why)
            self._files.dirty.drop(file)

    def _has_unchecked_writes(self) -> bool:
        is_settled = self._reported or self._sessions.keeps_locks
        return not is_settled and bool(self._errors.uncommitted())

    def _has_unfinished_changes(self) -> bool:
        return bool(self._replay.waiting or self._errors.uncommitted()) or self._lacks_result

    @property
    def _lacks_result(self) -> bool:
        return self._stranded.had_commit_in_flight and not self._last_commit

    async def _attempt_in(self, session: Session) -> None:
        if self._lost.exclusive and not rules_out_writers(session.params, self._stranded.view.seq):
            self._sessions.keeps_locks = False
            raise self_eviction(
                "the exclusive session has ended, and either another client has opened the volume"
                " for writing, or a leader was too old to rule out another writer: mount again"
            )
        self._last_commit = self._last_commit or self._sessions.lost_commit
        if timeline_of(session.params) != timeline_of(self._lost.params):
            if self._replay.waiting or self._errors.uncommitted() or self._stranded.locks:
                self._stop_programs(session, "the volume was rolled back")
            if self._conflict:
                self._crash_without_saving()
            return
        try:
            if not self._conflict:
                try:
                    await self._apply_all(session)
                except ReplayConflict as conflict:
                    self._stop_programs(session, self._describe(conflict))
            if self._conflict:
                await self._save_and_crash(session)
        except DfsError as e:
            if self._waits_out(e):
                raise
            self._failures += session.in_touch
            refused = isinstance(e.__cause__, InvalidArgument) and e.errno != errno.ENOSPC
            if not refused and self._failures < MAX_FAILURES:
                raise
            self._stop_programs(session, f"its changes could not be applied: {e}")
            self._crash_without_saving()

    def _waits_out(self, error: DfsError) -> bool:
        """Whether to try again without a limit, because the cluster lacks space or servers."""
        if self._files.commits.keeps_writes:
            lacks_servers = isinstance(error, NoQuorum) or isinstance(error.__cause__, NoQuorum)
            return lacks_servers or error.errno == errno.ENOSPC
        return self._lost.hard and error.errno == errno.ENOSPC and not self._conflict

    # ------------------------------------------------------------------ applying everything

    async def _apply_all(self, session: Session) -> None:
        """Raises `ReplayConflict` if another client's work is in the way."""
        stranded = self._stranded
        replay = self._replay
        locks_are_safe = await self._retake_locks(session)
        versions: dict[int, int] = {}
        if self._has_unfinished_changes():
            await session.refresh()
            scratch = await _copy_of_view(session)
            recent = await read_commits(session, self._router, stranded.since)
            if not self._last_commit:
                self._last_commit = last_commit_of(stranded.sid, stranded.since, recent)
            await replay.resolve(session, recent)
            if stranded.has_conflict:
                changed = (ino for op in replay.waiting for ino in merge.subjects(op))
                why = "another client may have changed"
                raise ReplayConflict(why, *changed, *self._errors.uncommitted())
            if locks_are_safe:
                await replay.rehearse(session, scratch)
                await replay.require_names_unused(session, recent, self._sessions.sids)
                versions = await self._require_buffers_current(session, scratch, recent)
        # Locks that are released by now matter only if work from under them is still to come.
        relies_on_locks = replay.waiting or self._errors.uncommitted() or self._lost.locks.any_held
        if relies_on_locks and not locks_are_safe:
            target, _ = stranded.locks[0]
            why = "another client may have had one of its locks, which include one on"
            raise ReplayConflict(why, target.ino)
        self._deleted.update(
            int.from_bytes(key[:8])
            for op in replay.waiting
            for key, value in op.txn.changes.items()
            if key[8] == items.INODE and value is None
        )
        await replay.apply(session)
        self._files.orphans.expect_own(self._deleted)
        self._files.writeback.rights.guard_checked(versions)
        if self._errors.uncommitted():
            # Between two sessions, a site could overwrite the files that were just checked.
            self._sessions.keeps_locks = True
        log.info("the session was replaced without a loss of changes or locks")

    async def _retake_locks(self, session: Session) -> bool:
        """Return whether no other client has had one of the locks, which `session` now holds."""
        return not self._stranded.locks or await self._sessions.reclaim_locks(session)

    async def _require_buffers_current(
        self, session: Session, scratch: View, recent: RecentCommits
    ) -> dict[int, int]:
        """Check that the buffered writes will overwrite nothing that another client wrote.

        Returns the versions of the contents that they overwrite, by inode.
        """
        versions = {}
        known = self._stranded.view
        keys = recent.by_others(self._sessions.sids, known.seq)
        foreign = {int.from_bytes(key[:8]) for key in keys}
        for ino in sorted(self._errors.uncommitted()):
            file = self._files.dirty.files.get(ino)
            if file is not None and file.failures.conflict:
                raise ReplayConflict(file.failures.conflict, ino)
            if file is None or file.orphan:
                continue  # No other client sees its writes.
            # After a failure, the commit checks for itself, against an older version than this
            # view may have. A write that has had its right until now, or whose veto has failed,
            # rests on this view, and needs a copy even if its file is gone.
            needs_copy = self._stranded.was_due or file.cover is BufferCover.RIGHT
            if file.failures.fate is not WriteFate.COMMIT and not needs_copy:
                continue
            if self._files.commits.has_landed(file, self._last_commit):
                continue
            find = partial(merge.find_inode, ino=ino)
            theirs = await read_view(session, scratch, find)
            if theirs is None:
                raise ReplayConflict("another client has removed", ino)
            if file.only_appends and not self._stranded.in_doubt:  # It must not be repeated.
                continue
            versions[ino] = theirs.dataver
            # The version may also differ by a commit of the lost session that got no reply.
            if recent.since <= known.seq and ino not in foreign:
                continue
            try:
                ours = await read_view(session, known, find)
            except NotFound:  # The old tree was collected.
                ours = items.Inode.decode(file.last_inode) if file.last_inode else None
            if ours is None or ours.dataver != theirs.dataver:
                raise ReplayConflict(CHANGED, ino)
            if self._stranded.in_doubt and (doubt := file.failures.in_doubt) is not None:
                doubt.trace.committed = bool(doubt.trace.committed)  # It would show in `theirs`.
        return versions

    # ------------------------------------------------------------------ crashing

    def _describe(self, conflict: ReplayConflict) -> str:
        path = self._cached_path(conflict.ino) if conflict.ino else b"a file"
        return f"{conflict.why} {printable(os.fsdecode(path))}"

    def _stop_programs(self, session: Session, why: str) -> None:
        """Decide for a crash. From here on, no program adds to what must be saved."""
        if not self._conflict:
            self._conflict = f"this client had lost its session, and {why}"
            # If this process dies before the copies exist, the next one saves the logged writes.
            self._buffers = self._crashes.stop_programs(keep_records=True)
            if self._buffers and self._files.commits.keeps_writes:
                self._lost.note_conflict()
        self._sessions.keeps_locks = False
        session.locks.forfeit(FsError(self._conflict, errno.EIO))

    async def _save_and_crash(self, session: Session) -> None:
        await session.refresh()
        # The buffered writes may be in chunks that are collected by now, and must be put again.
        self._lost.note_gc_cycle(session.params.get("round", 0))
        lost, to_save = await self._sort_unapplied(session)
        await self._copies.save(session, sorted(to_save), self._buffers)
        current_paths = InodePaths()
        reports = []
        for ino in sorted(lost):
            try:
                path = await read_view(session, self._stranded.view, partial(self._paths.path, ino))
            except NotFound:
                path = self._cached_path(ino)
            copy = self._copies.saved.get(ino)
            saved = await session.read(partial(current_paths.path, copy.ino)) if copy else b""
            reports.append((ino, path, saved, bool(copy and copy.whole)))
        if self._reported:  # The file system has stopped meanwhile.
            return
        for ino, path, saved, whole in reports:
            description = self._errors.report.add(path, self._conflict, saved, whole=whole)
            self._errors.record(ino, self._conflict, description, LossAudience.NO_HANDLE)
        self._crashes.has_saved_copies = True
        self._crash()

    def _crash_without_saving(self) -> None:
        if not self._reported:
            self._report_unapplied(self._conflict, LossAudience.NO_HANDLE)
            self._crash()

    def _crash(self) -> None:
        self._finish()
        for ino in sorted(self._changed_directories()):
            self._errors.record(ino, self._conflict, audience=LossAudience.EVERY_CALL)
        self._crashes.finish(self._conflict, had_locks=bool(self._stranded.locks))

    def abandon(self, why: str) -> None:
        """Report everything that is not known to be in the journal, because the session ends."""
        if not self._reported:
            self._report_unapplied(why, LossAudience.EACH_HANDLE)
            self._finish()

    def _finish(self) -> None:
        """Record that all changes are saved or reported, so that no other process needs them."""
        self._reported = True
        for ino in self._buffers:
            self._files.dirty.drop_records(ino)

    def _report_unapplied(self, why: str, audience: LossAudience) -> None:
        inos = set(self._buffers)
        for op in self._replay.waiting:
            inos |= merge.subjects(op) or inodes_of(op.txn.changes)
        for ino in sorted(inos):
            description = self._errors.report.add(self._cached_path(ino), why)
            self._errors.record(ino, why, description, audience)

    def _changed_directories(self) -> set[int]:
        keys = (key for op in self._replay.waiting for key in op.txn.changes)
        return {int.from_bytes(key[:8]) for key in keys if key[8] == items.ENTRY}

    def _cached_path(self, ino: int) -> bytes:
        return self._paths.path(ino, LocalTxn(self._stranded.view), cached=True)

    async def _sort_unapplied(self, session: Session) -> tuple[set[int], set[int]]:
        """Return the inodes that have lost changes, and those among them that need a copy."""
        changed = set(self._buffers)
        written = set(self._buffers)
        for op in self._replay.waiting:
            changed |= merge.subjects(op)
            for ino, before, after in merge.inode_changes(op):
                if after is not None and (before is None or before.dataver != after.dataver):
                    written.add(ino)
        lost = set()
        to_save = set()
        for ino in sorted(changed):
            find = partial(merge.find_inode, ino=ino)
            try:
                ours = await read_view(session, self._stranded.view, find)
            except NotFound:  # Garbage collection has deleted the tree that had the inode.
                lost.add(ino)
                if self._buffers.get(ino):
                    to_save.add(ino)
                continue
            theirs = await session.read(find)
            if ours is not None and ours.nlink:
                lost.add(ino)
                if ino in written and ours.kind != items.DIR:
                    to_save.add(ino)
            elif theirs is not None and theirs.nlink:  # Its removal is lost.
                lost.add(ino)
        return lost, to_save


async def _copy_of_view(session: Session) -> View:
    """Return a copy of the view in which no other session's changes are pending."""
    return await session.read(lambda txn: txn.view.copy())
