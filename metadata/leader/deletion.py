"""The end of a volume: who keeps it from being deleted, and what is told afterwards.

That a volume was deleted is an entry of its own journal, so it has a place among the sessions that
open and close: of a deletion and an open at the same moment one comes first, and the other is
refused.  The entry is a `SESSION` of mode "del" that is never closed.  Checkpoints repeat it like
any other, every home that takes over knows it, and programs that do not know the mode can read it.

Sessions that are silent for longer than a delegation would be left to them do not keep a volume:
they are closed, as for an exclusive session (`dfs.metadata.leader.exclusion`).

Once nobody has such a volume open and its name is gone, its homes forget the journal; `answer` is
what is told from then on.

Nothing here waits, reads a clock or does I/O.
"""

from collections.abc import Iterable
from typing import Any

from dfs.base.ids import SessionId
from dfs.errors import Fenced, InUse, VolumeDeleted
from dfs.metadata.leader.sessions import DELETED, SessionRecord

# Requests of sessions, which are over; and those that want what is so already.
_OF_SESSIONS = frozenset(
    [
        "vol.commit",
        "vol.watch",
        "vol.follow",
        "vol.held",
        "vol.delegate",
        "vol.return",
        "vol.lock",
        "vol.granted",
        "vol.rollback",
    ]
)
_DONE = frozenset(("vol.delete", "vol.close", "vol.withdraw", "vol.flushed"))

NAMED = 5  # users that a refusal names; the rest is counted


def client_sessions(sessions: Iterable[SessionRecord]) -> tuple[SessionRecord, ...]:
    """The sessions of somebody who uses the volume."""
    return tuple(session for session in sessions if session.mode != DELETED)


def in_use(volume: str, found: list[tuple[SessionRecord, float | None]]) -> InUse:
    """Why a volume is not deleted: sessions and how many seconds ago each was heard of."""
    names = [_who(session, silence) for session, silence in found[:NAMED]]
    if len(found) > NAMED:
        names.append(f"{len(found) - NAMED} more")
    first, silence = found[0]
    return InUse(
        f"volume {volume} is in use by {'; '.join(names)}: unmount or stop these clients first",
        first.sid,
        silence,
    )


def _who(session: SessionRecord, silence: float | None) -> str:
    name = session.name or f"session {session.sid} without a name"
    return name if silence is None else f"{name}, last seen {silence:.1f} s ago"


def deleted(params: dict[str, Any], end: SessionRecord) -> VolumeDeleted:
    """What is told who opens a volume that `end` stands at the end of."""
    by = f" by {end.name}" if end.name else ""
    return VolumeDeleted(f"volume {params.get('name', '')} was deleted{by}")


def session_ended(sid: SessionId, params: dict[str, Any], end: SessionRecord | None) -> Fenced:
    """What is told a session that is not open; `end`: see `deleted`, None for a volume that is."""
    if end is not None:
        return Fenced(f"session {sid} has ended: {deleted(params, end)}")
    return Fenced(f"session {sid} has ended or never existed: open the volume again")


def answer_for_deleted(method: str, volume: bytes, own: tuple[Any, ...]) -> tuple[Any, ...]:
    """The answer to a request about a volume of which only that it has ended is known.

    `own`: the method's arguments.  Raises `Fenced` or `VolumeDeleted`, as before it was forgotten.
    """
    if method in _DONE:
        return ()
    gone = VolumeDeleted(f"volume {volume.hex()} was deleted")
    if method in _OF_SESSIONS:
        raise Fenced(f"session {own[0]} has ended: {gone}")
    raise gone
