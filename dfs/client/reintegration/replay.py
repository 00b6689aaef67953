"""Committing all stranded operations exactly once, or finding out that this is impossible."""

from collections.abc import Container, Iterable, Iterator
from functools import partial
from itertools import accumulate
from typing import NamedTuple

from dfs.base.ids import SessionId
from dfs.client.chunks.renewal import renew_chunks
from dfs.client.chunks.store import ChunkStore
from dfs.client.data.contents import nearby_runs
from dfs.client.posix.namespace import Namespace
from dfs.client.reintegration import merge
from dfs.client.reintegration.journal_search import RecentCommits, last_commit_of
from dfs.client.reintegration.known_places import KnownPlaces
from dfs.client.reintegration.merge import CHANGED, COLLECTED, ReplayConflict
from dfs.client.reintegration.moved_directories import MovedDirectories
from dfs.client.reintegration.old_view import read_view
from dfs.client.session.commit.retained_chunks import Retained
from dfs.client.session.commit.stranded import StrandedChanges, StrandedOperation
from dfs.client.session.session import Session
from dfs.errors import DfsError, NotFound
from dfs.volume import items
from dfs.volume.extents import Extent
from dfs.volume.items import Inode
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import Txn, View

GROUP, GROUP_BYTES = 200, 256 << 10  # operations and bytes per transaction
LOOKUP_BYTES = 2 << 10  # count for each further place in a file, whose tree nodes must be cached


class SentOperations(NamedTuple):
    """The first waiting operations, which a session has sent without getting a result."""

    sid: SessionId
    since: int  # an entry that precedes their commit
    operations: list[StrandedOperation]
    atomic: bool  # They are one transaction. Otherwise the journal may have any prefix of them.


async def renew_extents(
    session: Session, chunks: ChunkStore, wanted: Iterable[Extent], retained: Retained | None = None
) -> tuple[int, set[bytes]]:
    """Renew chunks; returns the `oldest` for their commit, and those that no longer exist."""
    sizes = {extent.chunk_id: extent.chunk_length for extent in wanted if extent.data is None}
    renew = partial(
        renew_chunks, chunks, session.cluster.clock, least=session.min_gc_epoch, retained=retained
    )
    failed: dict[bytes, DfsError] = {}
    oldest = await renew(sizes, lost=failed)
    for error in failed.values():
        if not isinstance(error, NotFound):
            raise error
    if failed:
        oldest = await renew({name: size for name, size in sizes.items() if name not in failed})
    return oldest, set(failed)


class StrandedReplay:
    """Works off `waiting`, the operations that are not known to be in the journal.

    Each attempt calls `resolve`, `rehearse` and `apply`, in a session that was opened after all
    earlier ones were closed. They raise `ReplayConflict`, or a `DfsError` that needs a new attempt.
    """

    def __init__(
        self,
        stranded: StrandedChanges,
        namespace: Namespace,
        chunks: ChunkStore,
        places: KnownPlaces,
    ) -> None:
        self.waiting = [op for op in stranded.operations if not merge.is_housekeeping(op)]
        sent = [op for op in self.waiting if stranded.in_doubt or op.number <= stranded.last_sent]
        self._sent: SentOperations | None = None
        if sent:
            self._sent = SentOperations(stranded.sid, stranded.since, sent, atomic=False)
        self._stranded = stranded
        self._namespace = namespace
        self._chunks = chunks
        self._places = places

    def remainder(self) -> StrandedChanges:
        """What another process needs to continue from this point."""
        stranded = self._stranded._replace(operations=[*self.waiting])
        if self._sent is None:
            return stranded._replace(last_sent=0)
        return stranded._replace(in_doubt=stranded.in_doubt or self._sent.sid != stranded.sid)

    async def resolve(self, session: Session, recent: RecentCommits) -> None:
        """Remove the operations that earlier sessions have committed from `waiting`."""
        sent = self._sent
        if sent is None:
            return
        is_unknown = self._stranded.in_doubt and not sent.atomic
        last = () if is_unknown else last_commit_of(sent.sid, sent.since, recent)
        if not last:
            outcome = await session.read(partial(_infer_outcome, sent))
        elif sent.atomic:
            outcome = _Outcome(len(sent.operations) if last[0] else 0)
        else:
            outcome = _Outcome(sum(op.number <= last[0] for op in sent.operations))
        del self.waiting[: outcome.committed]
        self._sent = None
        if outcome.next_is_unknown:  # A repetition could bring back a file that was consumed.
            why = "the cluster no longer knows whether it has received the change of"
            raise ReplayConflict(why, *merge.subjects(self.waiting[0]))

    async def require_names_unused(
        self, session: Session, recent: RecentCommits, own: Container[int]
    ) -> None:
        """Look for names that another client has created and removed again, like a lock file.

        The state of the volume does not show such a use, so only the journal can. If the leader
        has dropped a part of it, any change of the directory may have been that use.
        """
        changes = (key for op in self.waiting for key in op.txn.changes)
        names = {key for key in changes if key[8] == items.ENTRY}
        known = self._stranded.view.seq
        for key in recent.by_others(own, known):
            if key in names:
                raise ReplayConflict("another client has used the same name in", _inode_of(key))
        if recent.since <= known:
            return
        for directory in sorted({_inode_of(key) for key in names}):
            current = await session.read(partial(merge.find_inode, ino=directory))
            if current is not None and not self._is_as_first_seen(directory, current):
                raise ReplayConflict("another client may have used the same name in", directory)

    def _is_as_first_seen(self, directory: int, current: Inode) -> bool:
        """Whether a directory is as the first operation in it found it."""
        key = items.inode_key(directory)
        for op in self.waiting:
            if value := op.txn.seen.get(key):
                return merge.same_version(current, Inode.decode(value))
        return False

    async def rehearse(self, session: Session, scratch: View) -> None:
        """Apply all operations to a copy of the session's view.

        A part of them must not reach the volume before a conflict in the rest is found. That would
        be a prefix, but one that arrives after other clients have recovered from its absence.
        """
        moved = MovedDirectories(self._stranded, self._namespace, self._places, session)
        await _require_in_place(moved, self.waiting)
        for group in group_operations(self.waiting):
            txn = await read_view(session, scratch, partial(self._merge_locally, group))
            scratch.commit_local(txn.changes, txn.ranges, 1)

    def _merge_locally(self, group: list[StrandedOperation], txn: LocalTxn) -> LocalTxn:
        merge.merge(txn, self._namespace, group)
        return txn

    async def apply(self, session: Session) -> None:
        """Commit the operations in order.

        Another client may still cause a conflict between two transactions. The volume then has a
        prefix that was applied while nothing conflicted, as if this client had crashed just now.
        """
        oldest = await renew_written(session, self._chunks, self.waiting, self._stranded.retained)
        if any(op.copies_again for op in self.waiting):  # Their sources can conflict too.
            await self.rehearse(session, await session.read(lambda txn: txn.view.copy()))
        moved = MovedDirectories(self._stranded, self._namespace, self._places, session)
        await _require_in_place(moved, self.waiting)  # It notes the files that did not exist yet.
        while self.waiting:
            group = next(group_operations(self.waiting))
            await _require_in_place(moved, group)
            commit = partial(self._merge, session, group, moved)
            if await session.transact(commit, oldest=oldest):
                del self.waiting[: len(group)]
            self._sent = None

    def _merge(
        self, session: Session, group: list[StrandedOperation], moved: MovedDirectories, txn: Txn
    ) -> bool:
        """Apply a group, or change nothing and return False after a new rename of a directory."""
        self._sent = None  # An earlier attempt of this transaction was refused.
        if not moved.confirm(txn):
            return False
        merge.merge(txn, self._namespace, group)
        self._sent = SentOperations(session.sid, txn.base, group, atomic=True)
        return True


async def renew_written(
    session: Session,
    chunks: ChunkStore,
    operations: list[StrandedOperation],
    retained: Retained | None = None,
) -> int:
    """Renew the chunks of operations, and return the `oldest` for their commits.

    A copy whose chunks are gone is replaced in the list by one that `copies_again`.
    """
    written = [
        (index, ino, found)
        for index, op in enumerate(operations)
        for ino, found in merge.written_extents(op).items()
    ]
    wanted = (extent for _, _, found in written for extent in found)
    oldest, gone = await renew_extents(session, chunks, wanted, retained)
    for index, ino, found in written if gone else ():
        if any(extent.chunk_id in gone for extent in found):
            if operations[index].txn.copied is None:
                raise ReplayConflict(COLLECTED, ino)
            operations[index] = operations[index]._replace(copies_again=True)
    return oldest


async def _require_in_place(moved: MovedDirectories, operations: list[StrandedOperation]) -> None:
    if endangered := await moved.endangered_by(operations):
        raise ReplayConflict(f"{CHANGED} a directory above", min(endangered))


def _inode_of(key: bytes) -> int:
    return int.from_bytes(key[:8])


def group_operations(operations: list[StrandedOperation]) -> Iterator[list[StrandedOperation]]:
    """Split operations into the groups that form one transaction each."""
    start = 0
    while start < len(operations):
        sizes = accumulate(map(_weight, operations[start : start + GROUP]))
        count = max(1, sum(size <= GROUP_BYTES for size in sizes))
        yield operations[start : start + count]
        start += count


def _weight(op: StrandedOperation) -> int:
    places = sum(len([*nearby_runs(new)]) - 1 for new in merge.written_extents(op).values())
    return op.size + places * LOOKUP_BYTES


class _Outcome(NamedTuple):
    committed: int  # how many of the first operations are in the journal
    next_is_unknown: bool = False


def _infer_outcome(sent: SentOperations, txn: Txn) -> _Outcome:
    """Judge sent operations by the volume's state. The journal has a prefix of them."""
    numbered = [*enumerate(sent.operations)]
    present = max((at + 1 for at, op in numbered if merge.left_its_mark(txn, op)), default=0)
    untouched = (at for at, op in numbered[present:] if merge.left_no_mark(txn, op))
    absent = next(untouched, len(numbered))
    if sent.atomic and present:
        return _Outcome(len(numbered))
    if sent.atomic and absent < len(numbered):
        return _Outcome(0)
    return _Outcome(present, next_is_unknown=present < absent)
