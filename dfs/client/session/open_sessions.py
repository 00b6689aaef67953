"""Who else is there: the sessions that the journal shows open."""

from collections.abc import Sequence
from typing import Any

from dfs.base.ids import SessionId
from dfs.volume import entries


class OpenSessions:
    """Sessions open for writing and for reading, followed through control entries.

    Known only once the journal was seen from a place where one can tell: its beginning, or a
    checkpoint entry, which repeats the home's control state.
    """

    __slots__ = ("_holders", "_known", "_sids")

    def __init__(self) -> None:
        """Nothing is known."""
        self._sids: set[SessionId] = set()  # that write
        self._holders: set[SessionId] = set()  # that tell which files without a name they have open
        self._known = False

    def forget(self) -> None:
        """The journal was skipped: nothing is known any more."""
        self._sids.clear()
        self._holders.clear()
        self._known = False

    def note(self, entry: entries.JournalEntry) -> None:
        """Follow one entry."""
        kind, _, body = entry
        if kind == entries.SESSION:
            self._add(body)
        elif ended := entries.closed(entry):
            self._sids.difference_update(ended)
            self._holders.difference_update(ended)
        elif kind == entries.GENESIS:
            self._known = True
        elif kind == entries.CHECKPOINT and not self._known:
            # Control state of the home: (version, params, ((sid, mode, nonce, ...), ...), ...)
            for session in body[2][2]:
                self._add(session)
            self._known = True

    def _add(self, session: Sequence[Any]) -> None:
        sid, mode, nonce, *_ = session
        if mode != "ro":
            self._sids.add(sid)
        if nonce.startswith(entries.REPORTS_ORPHANS):
            self._holders.add(sid)

    def only(self, sid: SessionId) -> bool:
        """Whether this is known to be the only one that writes."""
        return self._known and self._sids == {sid}

    def company(self, sid: SessionId) -> bool:
        """Whether another one may have files open, and go on when they lose their names.

        Those of older programs cannot.
        """
        return not self._known or not self._holders <= {sid}
