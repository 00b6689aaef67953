"""Session recovery: a restarted client takes over from the sessions of its dead predecessor.

Those sessions would block it for 15 s. A client that knows the old process is dead names them by
their nonces, and the leader ends them at once (`metadata/leader/README.md`).
"""

from collections.abc import Mapping, Sequence
from types import MappingProxyType

from dfs.base.ids import SessionId
from dfs.client.session.naming import make_session_name
from dfs.wire.methods import session_rpc

# A session's last commit in the journal, or () if it is unknown.
LastCommit = session_rpc.LastCommit | tuple[()]


class SessionRecovery:
    """The default has no predecessors and records nothing; see `dfs.fuse.session_files`."""

    predecessors: tuple[bytes, ...] = ()  # nonces of the sessions that the next open ends
    # By nonce, the IDs of those whose commits, locks or leases this client relies on.
    predecessor_ids: Mapping[bytes, SessionId] = MappingProxyType({})
    last_commits: Sequence[LastCommit] = ()  # of those sessions, known after the open
    redone = True  # False until the operations under inherited leases are in the journal, or lost
    recovered = True  # False until this client knows its predecessors' open files and locks
    # A client that continues an earlier one has its name, and the journal entry at which that one
    # was first admitted. The leader then refuses it if the earlier one is evicted or fenced.
    client_name = ""
    since = 0
    resumes = False  # whether the first session already replaces one that this process has lost

    @property
    def lacks_writes(self) -> bool:
        """Whether a predecessor may have buffered writes that a flush would not commit."""
        return not self.recovered

    def session_name(self, what: str, now: int) -> str:
        """The name of the client's sessions; see `make_session_name`."""
        return self.client_name or make_session_name(what, now)

    def succeed(self, nonce: bytes, sid: SessionId) -> None:
        """Make this session the only predecessor of the next one."""
        self.predecessors = (nonce,)
        self.predecessor_ids = {nonce: sid}

    def checked_outcome(self, nonce: bytes, outcome: LastCommit) -> LastCommit:
        """Return the `outcome` of a predecessor, or () if it describes another session."""
        sid = self.predecessor_ids.get(nonce)
        return outcome if outcome and (sid is None or outcome.is_of(sid)) else ()

    def before_open(self, nonce: bytes) -> None:
        """Called before an open request with this nonce is sent."""

    def note_admitted(self, seq: int) -> None:
        """Called with the journal's position in the reply to an open."""
        self.since = self.since or seq

    def note_session_id(self, sid: SessionId) -> None:
        """Called with the ID in the reply to an open, before `after_open`."""

    def start_over(self) -> None:
        """Called if an exclusive session is lost before `redone`. It may end the process."""

    def after_open(self, outcomes: Sequence[LastCommit]) -> None:
        """Called when the session is open, with the last commits of the predecessors."""
        self.predecessors = ()
        self.last_commits = outcomes
