"""Committing the operations of a dead process whose exclusive session the leader has closed.

The log of that process has only the values after each operation. The volume has not changed since,
so it supplies the values before them. The operations are then merged as in any reintegration, which
renews their chunks, and keeps a removed file for a reader that has opened it meanwhile.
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
from dfs.volume.localtxn import LocalTxn


async def merge_logged(
    session: Session,
    namespace: Namespace,
    chunks: ChunkStore,
    logged: Sequence[tuple[int, Ranges, Sequence[Change]]],
) -> None:
    """`Session.redo` without an inherited lease. After a `DfsError`, the volume has a prefix."""
    await session.refresh()
    scratch = await session.read(lambda txn: txn.view.copy())
    operations = []
    for number, (_, ranges, changes) in enumerate(logged):
        txn = await read_view(session, scratch, partial(_rebuild, ranges, changes))
        scratch.commit_local(txn.changes, txn.ranges, 1)
        size = sum(PER_ITEM + len(value or b"") for _, value in changes)
        operation = StrandedOperation(number, txn, size, time=0.0)
        if not merge.is_housekeeping(operation):
            operations.append(operation)
    try:
        oldest = await renew_written(session, chunks, operations)
        for group in group_operations(operations):
            apply = partial(merge.merge, namespace=namespace, operations=group)
            await session.transact(apply, oldest=oldest)
    except merge.ReplayConflict as conflict:
        raise FsError(f"{conflict.why} inode {conflict.ino:x}", errno.EIO) from conflict
    await session.commit_pending()


def _rebuild(ranges: Ranges, changes: Sequence[Change], txn: LocalTxn) -> LocalTxn:
    for key, _ in changes:
        txn.get(key)  # The transaction remembers the value.
    txn.ranges.extend(ranges)
    txn.changes.update(changes)
    return txn
