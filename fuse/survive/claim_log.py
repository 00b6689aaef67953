"""The claims of a read-only mount's databases in the handoff log."""

from dfs.base.codec import pack, unpack
from dfs.client.filesystem import FileSystem
from dfs.fuse.locking.claims import ClaimedRange, DatabaseClaims
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.record_kinds import RecordKind


def restore_claims(
    fs: FileSystem,
    claims: DatabaseClaims,
    handoff: HandoffLog,
    open_inos: set[int],
    *,
    inherited: bool,
) -> bool:
    """Take over the logged claims, record all later changes, and return whether some are lost.

    `inherited` says whether the leader has passed the dead process's locks on to this one.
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
    if in_use and not inherited:
        return True
    for anchor in in_use:
        claims.adopt(anchor, [ClaimedRange(*each) for each in logged[anchor]])
    record()
    return False
