"""The course of a reintegration, from the loss of a session to the report."""

import errno
import logging
from functools import partial

from dfs.client.chunks.store import ChunkStore
from dfs.client.data.files import Files
from dfs.client.data.inode_paths import InodePaths
from dfs.client.posix.namespace import Namespace
from dfs.client.reintegration import merge
from dfs.client.reintegration.conflict_copies import ConflictCopies
from dfs.client.reintegration.old_view import items_of, read_view
from dfs.client.reintegration.replay import StrandedReplay
from dfs.client.session import closing
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import Session, open_session
from dfs.client.session.state import timeline_of
from dfs.client.session.stranded import StrandedChanges
from dfs.client.session.write_lease import inodes_of
from dfs.errors import DfsError, InvalidArgument, NotFound
from dfs.volume import items
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

MAX_FAILURES = 100  # attempts that fail although the leader responds
CONFLICT = "the write lease was lost, and the changes could not be applied safely afterwards"
LOCKED = "the changes were made under a file lock, and the session was lost"


class Reintegrator:
    """Handles the lost sessions of one file system."""

    def __init__(
        self, session: Session, files: Files, namespace: Namespace, chunks: ChunkStore
    ) -> None:
        self._session = session
        self._errors = files.errors
        self._begin = partial(Reintegration, session, files, namespace, chunks)
        self._current: Reintegration | None = None
        session.on_fenced(self._on_fenced)
        session.set_reintegrator(self._run)

    def _on_fenced(self, discard: bool, inos: set[int]) -> None:
        self._abandon("the session has ended")
        if (stranded := self._session.stranded) is None:
            self._errors.record_loss(discard, inos)
        else:
            self._current = self._begin(stranded)

    async def _run(self) -> bool:
        losses = self._errors.report.count
        if self._current is not None:
            await self._current.attempt()
            self._current = None
        return self._errors.report.count == losses

    def report_unfinished(self) -> None:
        """Log the changes that are not durable, because the file system stops."""
        why = "the client stopped before the cluster had confirmed them"
        self._abandon(why)
        self._errors.report_losses(self._errors.uncommitted() | self._session.volatile_inodes, why)

    def _abandon(self, why: str) -> None:
        current, self._current = self._current, None
        if current is not None:
            current.abandon(why)


class Reintegration:
    """The state of one reintegration, across its attempts."""

    def __init__(
        self,
        session: Session,
        files: Files,
        namespace: Namespace,
        chunks: ChunkStore,
        stranded: StrandedChanges,
    ) -> None:
        self._lost = session
        self._files = files
        self._errors = files.errors
        self._stranded = stranded
        self._router = VolumeRouter(session.cluster, session.volume)
        self._paths = InodePaths(items_of(stranded))
        self._replay = StrandedReplay(stranded, namespace, chunks)
        self._copies = ConflictCopies(stranded.view, self._paths, namespace, chunks)
        self._failures = 0
        self._last_sid = stranded.sid  # of the last session, which may commit until it is fenced
        files.table.request_orphan_check()
        if stranded.locked:  # A lock on one file may protect any other.
            self._errors.record_loss(True, set())
        self._dirty = self._errors.uncommitted()

    async def attempt(self) -> None:
        """Apply, save or report everything. After a `DfsError`, the caller tries again."""
        lost, replay = self._lost, self._replay
        if not (replay.waiting or replay.rejected or self._dirty):
            return
        await closing.fence(self._router, lost.volume, self._last_sid)
        opening = open_session(lost.cluster, lost.volume, name=lost.name, deadline=lost.deadline)
        async with opening as session:
            self._last_sid = session.sid
            if timeline_of(session.params) != timeline_of(lost.params):
                self.abandon("the volume was rolled back")
                return
            session.end_on_loss()  # Its replacement would not notice a rollback.
            try:
                await replay.run(session, self._router)
                await self._finish(session)
            except DfsError as e:
                self._failures += session.in_touch
                refused = isinstance(e.__cause__, InvalidArgument) and e.errno != errno.ENOSPC
                if not refused and self._failures < MAX_FAILURES:
                    raise
                self.abandon(f"the write lease was lost, and applying the changes failed: {e}")

    def abandon(self, why: str) -> None:
        """Report everything that is not known to be in the journal as lost."""
        left = [*self._replay.rejected, *self._replay.waiting]
        inos = self._dirty.union(*(merge.subjects(op) or inodes_of(op.txn.changes) for op in left))
        for ino in sorted(inos):
            self._errors.report_loss(ino, self._cached_path(ino), why)
        self._errors.fail_next_calls(inos | inodes_of(k for op in left for k in op.txn.changes))

    def _cached_path(self, ino: int) -> bytes:
        return self._paths.path(ino, LocalTxn(self._stranded.view), cached=True)

    async def _finish(self, session: Session) -> None:
        """Save and report what was rejected, and decide about the buffered writes."""
        rejected = self._replay.rejected
        await session.refresh()
        lost, to_save = await self._sort_rejected(session)
        await self._copies.save(session, sorted(to_save))
        lost |= {ino for ino in sorted(self._dirty) if not await self._may_commit(session, ino)}
        locked = {ino for op in rejected if op.locked for ino in merge.subjects(op)}
        failing, reports, current_paths = set(lost), [], InodePaths()
        for ino in sorted(lost):
            try:
                path = await read_view(session, self._stranded.view, partial(self._paths.path, ino))
            except NotFound:
                path = self._cached_path(ino)
            copy = self._copies.saved.get(ino)
            saved = await session.read(partial(current_paths.path, copy.ino)) if copy else b""
            reports.append((ino, path, saved, bool(copy and copy.whole) and ino not in self._dirty))
        for op in rejected:
            if not lost.isdisjoint(merge.subjects(op)):
                failing |= inodes_of(op.txn.changes)
                failing |= await session.read(partial(_now_under_names, op.txn))
        for ino, path, saved, whole in reports:
            why = LOCKED if ino in locked else CONFLICT
            self._errors.report_loss(ino, path, why, saved, whole=whole)
        self._errors.fail_next_calls(failing)
        total = len(self._stranded.operations)
        log.info(
            "reintegrated %d of %d operations of the lost session", total - len(rejected), total
        )

    async def _sort_rejected(self, session: Session) -> tuple[set[int], set[int]]:
        """Return the inodes that have lost changes, and those among them that need a copy."""
        final, written = {}, set()
        for op in self._stranded.operations:
            for ino, before, after in merge.inode_changes(op):
                final[ino] = after
                if after is not None and (before is None or before.dataver != after.dataver):
                    written.add(ino)
        lost, to_save = set(), set()
        for ino in sorted({ino for op in self._replay.rejected for ino in merge.subjects(op)}):
            ours, theirs = final[ino], await session.read(partial(merge.find_inode, ino=ino))
            if ours is not None and ours.nlink:
                lost.add(ino)
                if ino in written and (ours.kind != items.DIR or theirs is None):
                    to_save.add(ino)
            elif (theirs is not None and theirs.nlink) or self._files.is_open(ino):
                lost.add(ino)
        return lost, to_save

    async def _may_commit(self, session: Session, ino: int) -> bool:
        """Whether the buffered writes of a file overwrite nothing that another client wrote."""
        find = partial(merge.find_inode, ino=ino)
        theirs, file = await session.read(find), self._files.table.files.get(ino)
        if file is None or (theirs and file.buffer and 0 <= file.append_start <= file.buffer.start):
            return True
        try:
            return merge.same_version(theirs, await read_view(session, self._stranded.view, find))
        except NotFound:
            return False


def _now_under_names(rejected: LocalTxn, txn: Txn) -> set[int]:
    """The inodes that a program finds under the names that a rejected operation has set."""
    keys = (key for key, value in rejected.changes.items() if key[8] == items.ENTRY and value)
    buckets = filter(None, map(txn.get, keys))
    return {ino for value in buckets for _, ino, _ in items.decode_entries(value)}
