"""Exclusive sessions: which open sessions block a new one, and the resulting error.

An exclusive session is the volume's only writer. Databases need this, because two servers on one
data directory corrupt it. The mode is control state, so every leader decides an open in the same
way. Read-only sessions neither block nor are blocked.

A blocking session that was idle for `write_lease.SESSION_TIMEOUT` is closed, and thereby fenced, in
favour of the new one. This module does no I/O and reads no clock.
"""

from collections.abc import Iterable

from dfs.errors import DfsError, InUse
from dfs.metadata.leader.sessions import EXCLUSIVE, READ_ONLY, SessionRecord
from dfs.volume.grants.evictions import client_id, client_of
from dfs.volume.records.session_kinds import SessionKind


class Excluded(DfsError):
    """The core's answer to a request that open sessions block."""

    def __init__(self, rivals: tuple[SessionRecord, ...]) -> None:
        """`rivals` are the blocking sessions."""
        super().__init__(f"{len(rivals)} sessions conflict with this one")
        self.rivals = rivals


def conflicting(mode: str, sessions: Iterable[SessionRecord]) -> tuple[SessionRecord, ...]:
    """The sessions that block an open in `mode`."""
    if mode == READ_ONLY:
        return ()
    if mode == EXCLUSIVE:
        return tuple(s for s in sessions if s.writes)
    return tuple(s for s in sessions if s.mode == EXCLUSIVE)


def in_use(volume: str, mode: str, rival: SessionRecord, idle: float | None) -> InUse:
    """The error for a blocked open; `idle` is the rival's idle time in seconds, if known."""
    who = f"session {rival.sid} ({rival.name or 'without a name'})"
    heard = "" if idle is None else f", last seen {idle:.1f} s ago"
    if rival.kind is SessionKind.GEO_WORKER:
        text = f"volume {volume} cannot be opened exclusively while other sites write to it"
        if rival.mode == EXCLUSIVE:
            text = (
                f"volume {volume} is a read-only mirror: open it read-only, or make the change at"
                " its source"
            )
    elif rival.mode == EXCLUSIVE:
        text = (
            f"volume {volume} is in use exclusively by {who}{heard}:"
            " unmount it there first, or open the volume read-only"
        )
    else:
        text = (
            f"volume {volume} cannot be opened exclusively, {who} has it open for writing{heard}:"
            " unmount it there first"
        )
    if rival.host is not None:
        client = client_id(volume, client_of(rival.name, rival.owner))
        text += f"; if that client cannot be stopped, run `dfs client evict {client}`"
    return InUse(text, rival.sid, idle)
