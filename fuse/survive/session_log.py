"""The sessions of a mount's processes, recorded so that the next process can take their place."""

from collections.abc import Callable, Sequence
from struct import Struct

from dfs.base.ids import NO_SESSION, SessionId
from dfs.client.session.naming import make_session_name
from dfs.client.session.recovery import LastCommit, SessionRecovery
from dfs.client.session.session import Session
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.volume.grants.evictions import FINAL_COMMITS
from dfs.wire.methods import session_rpc

KEPT_NONCES = 4  # a process may die while it opens a session, so the newest nonce is not enough
MAX_PREDECESSORS = 16
_SESSION_ID = Struct("@Q")  # followed by the nonce


def is_unbroken(session: Session) -> bool:
    """Whether no other client can have had what this process has inherited at its start.

    Only the first session inherits locks and leases. If it is lost, a reintegration protects only
    what the recovery has already taken from the log. An exclusive client ends after another writer.
    """
    return session.exclusive or (session.generation == 1 and not session.over)


class LoggedSessions(SessionRecovery):
    """Makes the leader end the sessions of dead processes, and learns what they committed."""

    def __init__(
        self,
        handoff: HandoffLog,
        other_mounts: SessionRecovery,
        supervisor: int = 0,
        restart: Callable[[], None] = lambda: None,
    ) -> None:
        """`other_mounts` adds the sessions of earlier mounts of the volume that have crashed.

        `restart` ends this process as a kill would, and has the supervisor start the next one.
        """
        self._restart = restart
        self._handoff = handoff
        self._other_mounts = other_mounts
        self._supervisor = supervisor
        self._opened = max(handoff.numbers(RecordKind.SESSION_NONCE), default=0)
        self._owner = handoff.first(RecordKind.OWNING_SESSION) or b""
        # The newest session comes first, because it knows what became of the older ones.
        own = [nonce for _, nonce in handoff.records(RecordKind.SESSION_NONCE)][::-1]
        if self._owner:  # any number of processes may have died since, before they served
            own.append(self._owner)
        if handoff.numbers(RecordKind.LOCKS) or handoff.numbers(RecordKind.DATABASE_CLAIMS):
            # The leader may close the successor before this process has learned its ID.
            own.append(session_rpc.KEEP_LOCK_HISTORY)
        nonces = dict.fromkeys((*own, *other_mounts.predecessors))
        self.predecessors = tuple(nonces)[:MAX_PREDECESSORS]
        self.predecessor_ids = {
            record[_SESSION_ID.size :]: _SESSION_ID.unpack_from(record)[0]
            for _, record in handoff.records(RecordKind.OWNING_SESSION_ID)
        }
        self._nonce = b""
        self._sid = NO_SESSION
        self.since = int(handoff.first(RecordKind.ADMITTED_AT) or other_mounts.since)
        self.redone = self.recovered = not self._owner
        self.last_commit: LastCommit = ()  # of the session that made the changes in the log

    @property
    def owner(self) -> tuple[bytes, SessionId]:
        """The nonce and the ID of the session that has made the changes in the log."""
        return self._owner, self.predecessor_ids.get(self._owner, NO_SESSION)

    def session_name(self, what: str, now: int) -> str:
        """The name that the first process chose. It has the supervisor's process ID."""
        if recorded := self._handoff.first(RecordKind.SESSION_NAME):
            return recorded.decode()
        name = self._other_mounts.client_name or make_session_name(what, now, self._supervisor)
        self._handoff.put(RecordKind.SESSION_NAME, 0, name.encode())
        return name

    def before_open(self, nonce: bytes) -> None:
        """Record the nonce before the leader can know it."""
        self._opened += 1
        self._nonce = nonce
        self._handoff.put(RecordKind.SESSION_NONCE, self._opened, nonce)
        self._handoff.drop(RecordKind.SESSION_NONCE, self._opened - KEPT_NONCES)
        self._other_mounts.before_open(nonce)

    def note_admitted(self, seq: int) -> None:
        """Record the first admission, so that a fence of the host covers the next process too."""
        super().note_admitted(seq)
        self._handoff.put(RecordKind.ADMITTED_AT, 0, b"%d" % self.since)

    def note_session_id(self, sid: SessionId) -> None:
        """See `SessionRecovery`."""
        self._sid = sid

    def after_open(self, outcomes: Sequence[LastCommit]) -> None:
        """Set `last_commit`, and take the log over unless it must be recovered first."""
        self.last_commit = dict(zip(self.predecessors, outcomes, strict=False)).get(self._owner, ())
        super().after_open(outcomes)
        self._other_mounts.after_open(outcomes)
        if self.recovered:
            self.take_ownership()

    def start_over(self) -> None:
        """Leave the log to the next process, before this one records its operations as lost.

        A reintegration cannot take over a partial redo. The next process asks the leader again
        what the journal has, and whether another client has written.
        """
        self._restart()

    def find_final_commit(self, session: Session) -> bool:
        """Set an unknown `last_commit` from the leader's record of closed exclusive sessions.

        Returns whether that has happened. The volume is then as the closed session has left it.
        """
        if self.last_commit:
            return False
        for nonce, fields in session.params.get(FINAL_COMMITS, ()):
            final = session_rpc.LastCommit(*fields)
            if nonce == self._owner and self.checked_outcome(nonce, final):
                self.last_commit = final
                return True
        return False

    def take_ownership(self) -> None:
        """Record that the commit numbers in the log belong to the session that is open.

        The log has no operation left to redo, so the session now answers flushes and recalls. The
        rest of the recovery may wait for the lease of another successor, which waits for this one.
        """
        self.redone = True
        handoff = self._handoff
        # The process may die at any step, so the log has both IDs while the owner changes.
        earlier = [n for n in handoff.numbers(RecordKind.OWNING_SESSION_ID) if n != self._opened]
        handoff.put(
            RecordKind.OWNING_SESSION_ID, self._opened, _SESSION_ID.pack(self._sid), self._nonce
        )
        handoff.put(RecordKind.OWNING_SESSION, 0, self._nonce)
        handoff.drop(RecordKind.OWNING_SESSION_ID, *earlier)

    def finish_recovery(self) -> None:
        """Take ownership, and allow the session to report its open files and locks."""
        self.recovered = True
        self.take_ownership()
