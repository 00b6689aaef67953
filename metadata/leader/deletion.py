"""Volume deletion: the errors that prevent it, and the errors that follow it.

A deletion is an entry in the volume's own journal, so it is ordered against concurrent opens. The
entry is a `SESSION` of mode "del" that is never closed. Checkpoints repeat it, every new leader
knows it, and releases that lack the mode can still read it. Unresponsive sessions do not prevent a
deletion; they are closed, as in `clients/exclusion.py`.

When the volume has neither sessions nor a name, its replicas remove the journal and reply with
`answer_for_deleted`. This module does no I/O and reads no clock.
"""

from collections.abc import Iterable

from dfs.base.ids import SessionId
from dfs.errors import Fenced, InUse, VolumeDeleted
from dfs.metadata.leader.routed_methods import SESSION_ARGUMENTS, WITHOUT_RESULT
from dfs.metadata.leader.sessions import DELETED, SessionRecord
from dfs.volume.grants.evictions import refusal_of_session
from dfs.volume.records.params import VolumeParams
from dfs.wire.message_format import WireTuple

NAMED = 5  # sessions that an error names; the others are only counted


def client_sessions(sessions: Iterable[SessionRecord]) -> tuple[SessionRecord, ...]:
    """The sessions of clients, without the marker of a deletion."""
    return tuple(session for session in sessions if session.mode != DELETED)


def in_use(volume: str, found: list[tuple[SessionRecord, float | None]]) -> InUse:
    """The error for a volume that is in use; `found` is (session, seconds since last seen)."""
    names = [_describe(session, idle) for session, idle in found[:NAMED]]
    if len(found) > NAMED:
        names.append(f"{len(found) - NAMED} more")
    first, idle = found[0]
    return InUse(
        f"volume {volume} is in use by {'; '.join(names)}: unmount or stop these clients first",
        first.sid,
        idle,
    )


def _describe(session: SessionRecord, idle: float | None) -> str:
    name = session.name or f"session {session.sid} without a name"
    return name if idle is None else f"{name}, last seen {idle:.1f} s ago"


def deleted(params: VolumeParams, end: SessionRecord) -> VolumeDeleted:
    """The error for an open of a deleted volume; `end` is the deletion's marker session."""
    by = f" by {end.name}" if end.name else ""
    return VolumeDeleted(f"volume {params.get('name', '')} was deleted{by}")


def session_ended(sid: SessionId, params: VolumeParams, end: SessionRecord | None) -> Fenced:
    """The error for a session that is not open; `end` is the deletion's marker, if any."""
    if end is not None:
        return Fenced(f"session {sid} has ended: {deleted(params, end)}")
    unknown = f"session {sid} has ended or never existed: open the volume again"
    return refusal_of_session(params, sid) or Fenced(unknown)


def answer_for_deleted(method: str, volume: bytes, own: WireTuple) -> tuple[()]:
    """Answer a request, with arguments `own`, for a volume whose journal was removed.

    Raises `Fenced` or `VolumeDeleted`, as the leader did before the removal.
    """
    if method in WITHOUT_RESULT:
        return ()
    gone = VolumeDeleted(f"volume {volume.hex()} was deleted")
    kind, position = SESSION_ARGUMENTS.get(method, ("", 0))
    if kind == "sid":
        raise Fenced(f"session {own[position]} has ended: {gone}")
    raise gone
