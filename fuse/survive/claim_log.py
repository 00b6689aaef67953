"""The claims for locked directories, and for a read-only mount's databases, in the handoff log."""

import os
from collections.abc import Sequence

from dfs.base.codec import pack, unpack
from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.client.session.commit.stranded import HeldLock
from dfs.fuse.locking.claims import ClaimedRange, DatabaseClaims
from dfs.fuse.locking.directory_locks import DirectoryLocks
from dfs.fuse.survive.handle_log import InheritedHandle
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.record_kinds import RecordKind


def restore_claims(
    fs: FileSystem, claims: DatabaseClaims, handoff: HandoffLog, open_inos: set[int]
) -> list[HeldLock]:
    """Take over the logged claims, and record all later changes.

    Returns their locks, which the session inherits or reclaims together with those of the programs.
    """

    def record() -> None:
        rows = tuple((anchor, tuple(map(tuple, ranges))) for anchor, ranges in claims.held())
        if rows:
            handoff.put(RecordKind.DATABASE_CLAIMS, 0, pack(rows))
        else:
            handoff.drop(RecordKind.DATABASE_CLAIMS, 0)

    data = handoff.first(RecordKind.DATABASE_CLAIMS)
    logged = {} if data is None else dict(unpack(data))
    in_use = sorted(logged.keys() & open_inos)
    claims.listeners.append(record)
    fs.crashes.listeners.append(record)
    locks = []
    for anchor in in_use:
        locks += claims.adopt(anchor, [ClaimedRange(*each) for each in logged[anchor]])
    record()
    return locks


def restore_directory_claims(
    fs: FileSystem, claims: DirectoryLocks, handoff: HandoffLog, handles: Sequence[InheritedHandle]
) -> list[HeldLock]:
    """Like `restore_claims`, for the directories that programs have locked."""

    def record() -> None:
        if rows := tuple(claims.held()):
            handoff.put(RecordKind.DIRECTORY_CLAIMS, 0, pack(rows))
        else:
            handoff.drop(RecordKind.DIRECTORY_CLAIMS, 0)

    data = handoff.first(RecordKind.DIRECTORY_CLAIMS)
    directories = [
        (handle.number, handle.ino)
        for handle in handles
        if handle.flags & os.O_DIRECTORY and handle.ino < HISTORY_INO
    ]
    locks = claims.adopt(directories, () if data is None else unpack(data))
    claims.listeners.append(record)
    fs.crashes.listeners.append(record)
    record()
    return locks
