"""The uncommitted changes in a handoff log, in the form in which they are saved on a disk."""

from dfs.client.saved.changes import SavedCommit, SavedFile, SavedWrite, UnsyncedChanges
from dfs.client.session.commit.stranded import StrandedChanges, StrandedOperation
from dfs.client.session.recovery import SessionRecovery
from dfs.fuse.survive.change_log import LoggedChanges
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.fuse.survive.recovery import logged_volume
from dfs.fuse.survive.session_log import LoggedSessions
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.trees.tree import EMPTY
from dfs.volume.view import View


def export_changes(
    handoff: HandoffLog, now: int, *, exclusive: bool
) -> tuple[bytes, UnsyncedChanges] | None:
    """Return the volume's ID and the changes, or None if there are none. `now` is in ns."""
    backlog = LoggedChanges(handoff).backlog()
    if not (backlog.operations or backlog.writes):
        return None
    sessions = LoggedSessions(handoff, SessionRecovery())
    nonce, sid = sessions.owner
    view = View(NodeCache(), EMPTY, 0, b"")
    operations = []
    for number, (_, ranges, changes) in backlog.operations:
        txn = LocalTxn(view)
        txn.ranges += ranges
        txn.changes.update(changes)
        size = sum(len(key) + len(value or b"") for key, value in changes)
        operations.append(StrandedOperation(number, txn, size, time=0.0))
    files = []
    for ino, pieces in backlog.writes.items():
        commit = None
        upto = 0
        if ino in backlog.commits:
            upto, number, position = backlog.commits[ino]
            commit = SavedCommit(nonce, number, position, committed=None, has_appends=False)
        writes = [SavedWrite(offset, data, record <= upto) for record, offset, data in pieces]
        files.append(SavedFile(ino, now, -1, None, commit, writes))
    stranded = StrandedChanges(
        sid=sid,
        nonce=nonce,
        view=view,
        operations=operations,
        last_sent=0,
        since=0,
        had_write_lease=True,
        had_commit_in_flight=False,
        locks=[],
        has_conflict=not backlog.is_exact,
    )
    return logged_volume(handoff), UnsyncedChanges(
        client_name=sessions.session_name("mount", now),
        admitted_at=sessions.since,
        exclusive=exclusive,
        timeline=int(handoff.first(RecordKind.TIMELINE) or 0),
        stranded=stranded,
        files=files,
        inodes={},
        from_log=True,
    )
