"""Committing stranded operations exactly once, however often the session for that is lost."""

from collections.abc import Iterable
from functools import partial
from itertools import accumulate
from typing import NamedTuple

from dfs.client.chunks.renewal import renew_chunks
from dfs.client.chunks.store import ChunkStore
from dfs.client.data.contents import nearby_runs
from dfs.client.posix.namespace import Namespace
from dfs.client.reintegration import merge
from dfs.client.reintegration.journal_search import last_commit_of
from dfs.client.reintegration.moved_directories import MovedDirectories
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import Session
from dfs.client.session.stranded import StrandedChanges, StrandedOperation
from dfs.errors import DfsError, NotFound
from dfs.volume.extents import Extent
from dfs.volume.view import Txn

GROUP, GROUP_BYTES = 200, 256 << 10  # operations and bytes per transaction
LOOKUP_BYTES = 2 << 10  # count for each further place in a file, whose tree nodes must be cached


class SentOperations(NamedTuple):
    """The first waiting operations, which a session has sent without getting a result."""

    sid: int
    since: int  # an entry that precedes their commit
    operations: list[StrandedOperation]
    rejected: set[int] | None  # by the transaction that merges them; None: sent under the lease


async def renew_extents(
    session: Session, chunks: ChunkStore, wanted: Iterable[Extent]
) -> tuple[int, set[bytes]]:
    """Renew chunks; returns the `oldest` for their commit, and those that no longer exist."""
    sizes = {extent.chunk_id: extent.chunk_length for extent in wanted if extent.data is None}
    renew = partial(renew_chunks, chunks, session.cluster.clock, least=session.min_gc_epoch)
    failed: dict[bytes, DfsError] = {}
    oldest = await renew(sizes, lost=failed)
    for error in failed.values():
        if not isinstance(error, NotFound):
            raise error
    if failed:
        oldest = await renew({name: size for name, size in sizes.items() if name not in failed})
    return oldest, set(failed)


class StrandedReplay:
    """Works off `waiting`. Each operation ends in the journal or in `rejected`."""

    def __init__(self, stranded: StrandedChanges, namespace: Namespace, chunks: ChunkStore) -> None:
        self.waiting = [op for op in stranded.operations if not merge.is_housekeeping(op)]
        self.rejected: list[StrandedOperation] = []
        sent = [op for op in self.waiting if op.number <= stranded.last_sent]
        self._sent: SentOperations | None
        self._sent = SentOperations(stranded.sid, stranded.since, sent, None)
        self._barred: set[int] = set()
        self._stranded = stranded
        self._namespace = namespace
        self._chunks = chunks

    async def run(self, session: Session, router: VolumeRouter) -> None:
        """Continue in a session that was opened after all earlier ones were closed.

        After a `DfsError`, call this again with another such session.
        """
        if self._sent is not None and self._sent.operations:
            await self._resolve_sent(self._sent, session, router)
        self._sent = None
        oldest = await self._renew(session)
        moved = MovedDirectories(self._stranded, self._namespace, session)
        self._barred |= await moved.endangered_by(self.waiting)
        while self.waiting:
            sizes = accumulate(map(_weight, self.waiting[:GROUP]))
            group = self.waiting[: max(1, sum(size <= GROUP_BYTES for size in sizes))]
            self._barred |= await moved.endangered_by(group)
            commit = partial(self._merge, session, group, moved)
            if (rejected := await session.transact(commit, oldest=oldest)) is not None:
                self._advance(len(group), rejected)

    def _merge(
        self, session: Session, group: list[StrandedOperation], moved: MovedDirectories, txn: Txn
    ) -> set[int] | None:
        """Return the rejected operations, or change nothing and return None after a new rename."""
        if not moved.confirm(txn):
            self._sent = None
            return None
        rejected = merge.merge(txn, self._namespace, group, self._barred)
        self._sent = SentOperations(session.sid, txn.base, group, rejected)
        return rejected

    def _advance(self, count: int, rejected: set[int]) -> None:
        for op in self.waiting[:count]:
            if op.number in rejected:
                self.rejected.append(op)
                self._barred |= merge.subjects(op)
        del self.waiting[:count]
        self._sent = None

    async def _resolve_sent(
        self, sent: SentOperations, session: Session, router: VolumeRouter
    ) -> None:
        last = await last_commit_of(sent.sid, sent.since, session, router)
        if last is None:
            self._advance(*await session.read(partial(_infer_outcome, sent)))
        elif sent.rejected is None:
            self._advance(sum(op.number <= last for op in sent.operations), set())
        elif last:
            self._advance(len(sent.operations), sent.rejected)

    async def _renew(self, session: Session) -> int:
        """Renew the chunks of the waiting operations, and bar the files that have lost some.

        A file that a later operation changes or removes is barred too, unless it is new. It may be
        the source of the lost data.
        """
        written = [merge.written_extents(op) for op in self.waiting]
        wanted = (extent for files in written for found in files.values() for extent in found)
        oldest, gone = await renew_extents(session, self._chunks, wanted)
        damaged: set[int] = set()
        created: set[int] = set()
        for op, files in zip(self.waiting, written, strict=True) if gone else ():
            damaged.update(ino for ino in files if any(e.chunk_id in gone for e in files[ino]))
            created.update(c.ino for c in merge.inode_changes(op) if c.before is None)
            if damaged:
                self._barred |= merge.subjects(op) - created
        self._barred |= damaged
        return oldest


def _weight(op: StrandedOperation) -> int:
    places = sum(len([*nearby_runs(new)]) - 1 for new in merge.written_extents(op).values())
    return op.size + places * LOOKUP_BYTES


def _infer_outcome(sent: SentOperations, txn: Txn) -> tuple[int, set[int]]:
    """Judge sent operations by the volume's state; returns the arguments of `_advance`.

    The journal has a prefix of them. An operation that may or may not be in it is rejected, because
    a repetition could bring back a file that another client has consumed.
    """
    operations, rejected = sent.operations, sent.rejected or set()
    telling = [(at, op) for at, op in enumerate(operations) if op.number not in rejected]
    present = max((at + 1 for at, op in telling if merge.left_its_mark(txn, op)), default=0)
    untouched = (at for at, op in telling if at >= present and merge.left_no_mark(txn, op))
    absent = next(untouched, len(operations))
    if sent.rejected is not None and (present or absent < len(operations)):  # one transaction
        return (len(operations) if present else 0), rejected
    return absent, {op.number for op in operations[present:absent]}
