"""Succession: a session takes the place of one whose process has died.

Who starts a mount again after a crash would have to wait until the old session was silent for as
long as it might rely on an answer.  He knows that nobody uses it any more, and names it by its
nonce.  Then the home does this, in the order in which it is asked for:

1. The new session opens beside the old one, which keeps it out neither as a writer nor by having
   the delegation.
2. One entry ends the old one and gives what it had to its heir: a DELEGATION with both of them if
   it had the delegation, so that nobody gets in between, else a CLOSE that names the heir.
3. Only now the heir is told anything.

Until that entry the old session is what it was: a late request of the dead process is its own, and
counts in what the heir is told of its last request.  Afterwards it is refused like those of every
session that is over.  If the ballot is lost in between, the next owner finds both sessions, and
goes on when it is asked again.  The heir has an id of its own, so no inode number is given out
twice.

To homes that do not know of this, both entries are what they always were.

Nothing here waits, reads a clock or does I/O.
"""

from collections.abc import Mapping
from typing import Any

from dfs.base.ids import SessionId
from dfs.metadata.leader.requests import Open, Succeed
from dfs.metadata.leader.sessions import Outcome, SessionRecord
from dfs.volume import entries

Sessions = Mapping[SessionId, SessionRecord]


def replaces(request: Open, sid: SessionId, sessions: Sessions) -> bool:
    """Whether a session that opens names `sid` as one that it will succeed."""
    session = sessions.get(sid)
    return session is not None and session.nonce in request.before


def hand_over(
    request: Succeed, old: SessionId, sessions: Sessions, epoch: int, holder: SessionId
) -> tuple[Outcome, int, tuple[Any, ...]] | None:
    """What became of the last request of `old`; kind and body of the entry that ends it.

    None if one of the two is not open, or if they are the same.
    """
    if old not in sessions or request.sid not in sessions or old == request.sid:
        return None
    outcome, heir = sessions[old].outcome, sessions[request.sid]
    if old == holder and heir.writes:
        return outcome, entries.DELEGATION, (epoch + 1, heir.sid, old)
    return outcome, entries.CLOSE, ((old,), entries.SUCCEEDED, heir.sid)


def predecessor_outcome(request: Succeed, sessions: Sessions) -> Outcome:
    """What an heir is told of a session that is over: again, or that nobody knows."""
    heir = sessions.get(request.sid)
    return heir.predecessors.get(request.nonce, ()) if heir is not None else ()
