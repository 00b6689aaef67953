"""Gives the changes from the handoff log of a dead mount process the base that the log lacks.

That log has only the values after each operation, and the writes in their order. They were made
under leases, so the volume is still their base unless another client has committed since the last
commit of their session. If the journal cannot rule that out, they count as a conflict.
"""

from functools import partial

from dfs.client.data.writing.writeback import APPENDED
from dfs.client.data.writing.writebuffer import WriteBuffer
from dfs.client.reintegration import merge
from dfs.client.reintegration.journal_search import last_commit_of, read_commits
from dfs.client.reintegration.logged_operations import rebuild
from dfs.client.reintegration.old_view import read_view
from dfs.client.saved.changes import SavedFile, SavedWrite, UnsyncedChanges
from dfs.client.session.commit.commit_trace import was_committed
from dfs.client.session.commit.stranded import StrandedOperation
from dfs.client.session.recovery import LastCommit
from dfs.client.session.requests import closing
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import Session
from dfs.volume import items
from dfs.volume.effects import TYPE_BYTE
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import View


async def rebase(reader: Session, logged: UnsyncedChanges) -> UnsyncedChanges:
    """Return the uncommitted part of changes that are `from_log`, on the current state."""
    lost = logged.stranded
    router = VolumeRouter(reader.cluster, reader.volume)
    await closing.fence(router, reader.volume, lost.sid)
    await reader.refresh()
    view = await reader.read(lambda txn: txn.view.copy())
    recent = await read_commits(reader, router, logged.admitted_at)
    last = last_commit_of(lost.sid, logged.admitted_at, recent)
    since = last.seq if last and last.no else logged.admitted_at
    has_conflict = lost.has_conflict or not last or any(recent.by_others([lost.sid], since))
    has_conflict = has_conflict or not all(map(_has_its_directories, lost.operations))
    operations = []
    for op in lost.operations:
        if not last or op.number > last.no:
            exactly = partial(rebuild, op.txn.ranges, [*op.txn.changes.items()])
            txn = await read_view(
                reader, view, partial(_for_copies, op) if has_conflict else exactly
            )
            view.commit_local(txn.changes, txn.ranges, 1)
            operations.append(op._replace(txn=txn))
    files = [await _uncommitted(reader, view, file, last) for file in logged.files]
    stranded = lost._replace(
        view=view, operations=operations, last_sent=0, since=view.seq, has_conflict=has_conflict
    )
    return logged._replace(
        stranded=stranded._replace(in_doubt=False),  # An earlier attempt was another client.
        files=[file for file in files if file.writes],
        from_log=False,
    )


def _has_its_directories(op: StrandedOperation) -> bool:
    """Under a shared lease, the log lacks what an operation adds to its directory's counters."""
    changes = op.txn.changes
    named = (int.from_bytes(key[:8]) for key in changes if key[TYPE_BYTE] == items.ENTRY)
    return all(items.inode_key(directory) in changes for directory in named)


def _for_copies(op: StrandedOperation, txn: LocalTxn) -> LocalTxn:
    """Apply an operation to files that may have any other content, and keep them well-formed."""
    merge.plan_extents(txn, op)
    txn.changes |= {k: value for k, value in op.txn.changes.items() if k[TYPE_BYTE] != items.EXTENT}
    for ino, _, after in merge.inode_changes(op):
        if after is not None and after.kind == items.REG:
            merge.cut_extents(txn, ino, after.size)
    txn.seen.clear()  # The changed files count as new, so each of them gets a copy.
    return txn


async def _uncommitted(reader: Session, view: View, file: SavedFile, last: LastCommit) -> SavedFile:
    """Drop the committed writes, and give the others their final places."""
    inode = await read_view(reader, view, partial(merge.find_inode, ino=file.ino))
    commit = file.commit
    has_landed = commit is not None and was_committed(last, commit.number, commit.position)
    buffer = WriteBuffer()
    for offset, data, was_sent in file.writes:
        if not (was_sent and has_landed):
            end = max(buffer.end, inode.size if inode else 0)
            buffer.write(end if offset == APPENDED else offset, data)
    writes = [
        SavedWrite(each.start, b"".join(each.read(each.start, each.length)), was_sent=False)
        for each in buffer
    ]
    return file._replace(commit=None, writes=writes)
