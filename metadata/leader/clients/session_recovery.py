"""Session recovery: a new session, the *successor*, replaces that of a dead process.

A mount that restarts after a crash would otherwise have to wait for its old session to time out. It
knows that the session is unused, and names it by its nonce. The leader then proceeds in order:

1. The successor opens. The old session does not block it, even if it is exclusive or has the lease.
2. One entry closes the old session and names the successor. It is a DELEGATION if the old session
   held write leases, so that no other session can intervene, and otherwise a CLOSE.
3. Only then does the successor get a reply.

Until step 2, a late request of the dead process still commits, and the reply to the successor
includes its outcome. Afterwards it is fenced. After a failover between the steps, the new leader
finds both sessions and continues when the request is resent. The successor has its own ID, so no
inode number is used twice. Older releases read both entries as ordinary ones.
"""

from collections.abc import Mapping

from dfs.base.ids import SessionId
from dfs.metadata.leader.commit.requests import Open, Succeed
from dfs.metadata.leader.sessions import Outcome, SessionRecord
from dfs.volume.grants.leases import LeaseStep, LeaseTable
from dfs.volume.records.entry_types import (
    CloseEntry,
    KnownEntry,
    SubtreeLeaseEntry,
    VolumeLeaseEntry,
)

Sessions = Mapping[SessionId, SessionRecord]


def replaces(request: Open, sid: SessionId, sessions: Sessions) -> bool:
    """Whether the opening session names `sid` as a predecessor."""
    session = sessions.get(sid)
    return session is not None and session.nonce in request.before


def hand_over(
    request: Succeed, old: SessionId, sessions: Sessions, table: LeaseTable
) -> tuple[Outcome, KnownEntry] | None:
    """Return the last outcome of `old`, and the entry that closes it.

    Returns None if either session is not open, or if they are the same.
    """
    if old not in sessions or request.sid not in sessions or old == request.sid:
        return None
    outcome = sessions[old].outcome
    successor = sessions[request.sid]
    if old == table.holder and successor.writes:
        return outcome, VolumeLeaseEntry(table.epoch + 1, holder=successor.sid, closed=old)
    if old in table.writers and successor.writes:
        roots = tuple(row.root for row in table.of(old) if row.write)
        return outcome, SubtreeLeaseEntry(
            table.epoch + 1, holder=successor.sid, step=LeaseStep.INHERIT, roots=roots, closed=old
        )
    return outcome, CloseEntry((old,), successor=successor.sid)


def predecessor_outcome(request: Succeed, sessions: Sessions) -> Outcome:
    """The recorded outcome of a predecessor that is already closed, or () if it is unknown."""
    successor = sessions.get(request.sid)
    return successor.predecessors.get(request.nonce, ()) if successor is not None else ()
