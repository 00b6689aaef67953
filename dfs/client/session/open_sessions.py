"""The sessions that are open on a volume, according to its journal."""

from dfs.base.ids import SessionId
from dfs.volume import entries
from dfs.volume.records.entry_types import (
    CheckpointEntry,
    GenesisEntry,
    SessionEntry,
    TypedEntry,
    closed_by,
)
from dfs.volume.records.session_kinds import SessionKind, session_kind


class OpenSessions:
    """Tracks the open sessions through the journal's control entries.

    The set is known only after the genesis entry or a checkpoint entry, which lists all sessions.
    """

    __slots__ = ("_known", "_placeholders", "_reporters", "_workers", "_writers")

    def __init__(self) -> None:
        self._writers: set[SessionId] = set()
        self._workers: set[SessionId] = set()  # writers that the cluster itself has opened
        self._reporters: set[SessionId] = set()  # sessions that report their open orphans
        self._placeholders: set[SessionId] = set()  # which stand for absent clients
        self._known = False

    def forget(self) -> None:
        """Make the set unknown, because entries were skipped."""
        self._writers.clear()
        self._workers.clear()
        self._reporters.clear()
        self._placeholders.clear()
        self._known = False

    def note(self, entry: TypedEntry) -> None:
        """Process the next journal entry."""
        if isinstance(entry, SessionEntry):
            self._add(entry)
        elif ended := closed_by(entry):
            self._writers.difference_update(ended)
            self._workers.difference_update(ended)
            self._reporters.difference_update(ended)
            self._placeholders.difference_update(ended)
        elif isinstance(entry, GenesisEntry):
            self._known = True
        elif isinstance(entry, CheckpointEntry) and not self._known:
            for session in entry.read_control().open_sessions():
                self._add(session)
            self._known = True

    def _add(self, session: SessionEntry) -> None:
        sid = session.sid
        if sid & entries.PLACEHOLDER_BIT:
            self._placeholders.add(sid)
            return
        if session.mode != "ro":
            self._writers.add(sid)
            kind = session_kind(session.label)
            if kind.is_housekeeping or kind is SessionKind.GEO_WORKER:
                self._workers.add(sid)
        if session.nonce.startswith(entries.REPORTS_ORPHANS):
            self._reporters.add(sid)

    @property
    def has_absent_client(self) -> bool:
        """Whether the leader is known to record grants for a client that has lost its session."""
        return bool(self._placeholders)

    def lacks_writer(self, sid: SessionId) -> bool:
        """Whether `sid` is known not to be open for writing."""
        return self._known and sid not in self._writers

    def is_only_writer(self, sid: SessionId) -> bool:
        """Whether `sid` is known to be the only session open for writing."""
        return self._known and self._writers == {sid}

    def has_rival(self, sid: SessionId) -> bool:
        """Whether a program of this site may create names through a session other than `sid`."""
        return not self._known or len(self._writers) - len(self._workers) > (sid in self._writers)

    def other_writers(self, sid: SessionId) -> frozenset[SessionId] | None:
        """The sessions besides `sid` that are open for writing, or None if they are unknown."""
        return frozenset(self._writers - {sid}) if self._known else None

    def has_peers(self, sid: SessionId) -> bool:
        """Whether another session may keep unlinked files open, which older clients cannot."""
        return not self._known or not self._reporters <= {sid}
