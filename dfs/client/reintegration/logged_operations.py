"""Committing the operations of a dead process.

The log of that process has only the values after each operation. Their items have not changed
since, so the volume supplies the values before them. The chunks that the process retained have died
with it. Its rewrites are therefore left out wherever garbage collection may have deleted theirs.
"""

import errno
from collections.abc import Sequence
from functools import partial

from dfs.client.chunks.store import ChunkStore
from dfs.client.posix.namespace import Namespace
from dfs.client.reintegration import merge
from dfs.client.reintegration.old_view import read_view
from dfs.client.reintegration.replay import group_operations, renew_written
from dfs.client.session.commit.change_recorder import Ranges
from dfs.client.session.commit.stranded import StrandedOperation
from dfs.client.session.commit.transactions import Change
from dfs.client.session.commit.write_lease import PER_ITEM
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.effects import TYPE_BYTE
from dfs.volume.items import EXTENT
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import View

Logged = Sequence[tuple[int, Ranges, Sequence[Change]]]  # see `Session.redo`


async def redo_logged(session: Session, chunks: ChunkStore, logged: Logged) -> None:
    """`Session.redo`, even if GC cycles have passed since the chunks were stored."""
    if any(0 < oldest < session.min_gc_epoch for oldest, _, _ in logged):
        generation = session.generation
        logged = await _renewed(session, chunks, logged)
        if session.generation != generation:
            raise FsError("the session that inherited the changes was lost", errno.EIO)
    await session.redo(logged)


async def _renewed(session: Session, chunks: ChunkStore, logged: Logged) -> Logged:
    """Return operations with the same result, whose chunks are renewed and come from no rewrite."""
    scratch = session.view.copy()
    operations = await _rebuild_all(session, scratch.copy(), logged)
    rewrites = {
        op.number
        for op, (oldest, _, _) in zip(operations, logged, strict=True)
        if oldest and merge.is_housekeeping(op)
    }
    others = [op for op in operations if op.number not in rewrites]
    try:
        oldest = await renew_written(session, chunks, others)
    except merge.ReplayConflict as conflict:
        raise _as_error(conflict) from conflict

    def plan(op: StrandedOperation, txn: LocalTxn) -> LocalTxn:
        if op.number not in rewrites:
            merge.plan_extents(txn, op)
        txn.ranges += [(start, end) for start, end in op.txn.ranges if start[TYPE_BYTE] != EXTENT]
        txn.changes |= {k: value for k, value in op.txn.changes.items() if k[TYPE_BYTE] != EXTENT}
        return txn

    planned = []
    for op in operations:
        txn = await read_view(session, scratch, partial(plan, op))
        if txn.changes or txn.ranges:
            scratch.commit_local(txn.changes, txn.ranges, 1)
            planned.append((oldest, txn.ranges, [*txn.changes.items()]))
    return planned


async def merge_logged(
    session: Session, namespace: Namespace, chunks: ChunkStore, logged: Logged
) -> None:
    """`Session.redo` for an exclusive session that the leader has closed.

    The operations are merged as in any reintegration, which keeps a removed file for a reader that
    has opened it meanwhile. After a `DfsError`, the volume has a prefix.
    """
    await session.refresh()
    scratch = await session.read(lambda txn: txn.view.copy())
    rebuilt = await _rebuild_all(session, scratch, logged)
    operations = [op for op in rebuilt if not merge.is_housekeeping(op)]
    try:
        oldest = await renew_written(session, chunks, operations)
        for group in group_operations(operations):
            apply = partial(merge.merge, namespace=namespace, operations=group)
            await session.transact(apply, oldest=oldest)
    except merge.ReplayConflict as conflict:
        raise _as_error(conflict) from conflict
    await session.commit_pending()


def _as_error(conflict: merge.ReplayConflict) -> FsError:
    return FsError(f"{conflict.why} inode {conflict.ino:x}", errno.EIO)


async def _rebuild_all(session: Session, scratch: View, logged: Logged) -> list[StrandedOperation]:
    operations = []
    for number, (_, ranges, changes) in enumerate(logged):
        txn = await read_view(session, scratch, partial(rebuild, ranges, changes))
        scratch.commit_local(txn.changes, txn.ranges, 1)
        size = sum(PER_ITEM + len(value or b"") for _, value in changes)
        operations.append(StrandedOperation(number, txn, size, time=0.0))
    return operations


def rebuild(ranges: Ranges, changes: Sequence[Change], txn: LocalTxn) -> LocalTxn:
    """Make `txn` a logged operation, with the values that its view has before it."""
    for key, _ in changes:
        txn.get(key)  # The transaction remembers the value.
    txn.ranges.extend(ranges)
    txn.changes.update(changes)
    return txn
