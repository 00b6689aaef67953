"""Copies the lock history to the journal while a client is absent, and back in the next term.

`absences.py` describes the record. One rule keeps it sound: before a session learns of a grant or a
loan, the journal either has that grant, or has closed the placeholders whose record would lack it.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable

from dfs.base.ids import SessionId
from dfs.errors import DfsError
from dfs.metadata.leader.commit.requests import Close, NoteAbsence, NoteGrants, Request
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.locking.absences import absent_id, placeholder_id
from dfs.metadata.leader.locking.lock_table import LeaderLockTable
from dfs.metadata.leader.sessions import EXCLUSIVE
from dfs.system.scheduling.future import ResultCallback

log = logging.getLogger(__name__)


class LockHistoryKeeper:
    """Connects the `LockHistory` of one term with the volume's `ClientAbsences`."""

    def __init__(
        self,
        core: LeaderCore,
        table: LeaderLockTable,
        submit: Callable[[Request], None],
        execute: Callable[[Request], Awaitable[object]],
    ) -> None:
        """`submit` and `execute` are those of the `LeaderTerm`."""
        self._core = core
        self._absences = core.absences
        self._table = table
        self._history = table.history
        self._submit = submit
        self._execute = execute
        self._inherit()
        self._saved = self._history.last_event  # The journal needs no grant up to this event.

    def _inherit(self) -> None:
        self._history.inherit(self._absences, self._core.seq, self._core.stamp)

    def begin_absence(self, sid: SessionId) -> None:
        """Queue the placeholder of an open session. The caller queues its close in the same step.

        The placeholder comes first, so that no failover finds the session closed without it.
        """
        if self._core.sessions[sid].mode == EXCLUSIVE:
            # The table does not know it. The next leader must still keep its unlinked files.
            self._history.note_end(sid)
        elif not self._table.may_have_locks(sid):
            return
        self._start(NoteAbsence(sid))

    async def save(self, *, for_loan: bool = False) -> None:
        """Wait until the rule above holds for all grants so far. Raises `DfsError`.

        `for_loan` prepares for a loan without a limit, which ends all records.
        """
        absences = self._absences
        last_event = self._history.last_event
        if absences.ends:
            granted = self._history.grants
            grants = absences.unrecorded(granted.exact_after(self._saved))
            gives_up = for_loan or not granted.is_exact_after(self._saved)
            if useless := [*absences.ends] if gives_up else self._useless():
                await self._execute(_closing(useless))
            if grants:
                await self._execute(NoteGrants(grants))
        self._saved = max(self._saved, last_event)

    def tidy(self) -> None:
        """Start to close the placeholders that no client can use any more."""
        if useless := self._useless():
            self._start(_closing(useless))

    def _useless(self) -> list[SessionId]:
        """The sessions whose placeholders are no longer needed, or whose history has a gap."""
        self._table.retain(self._core.sessions)
        sids = (absent_id(placeholder) for placeholder in self._absences.placeholders)
        return [sid for sid in sids if not self._is_useful(sid)]

    def _is_useful(self, sid: SessionId) -> bool:
        if sid in self._absences.ends:
            return self._history.is_worth_keeping(sid)
        return self._core.is_being_fenced(sid)

    def _start(self, request: Request) -> None:
        """Queue a request whose failure is safe: without a record, locks count as contested."""

        def note(outcome: object) -> None:
            if isinstance(outcome, DfsError):
                log.info("cannot update the record of absent clients now: %s", outcome)

        request.token = ResultCallback(note)
        self._submit(request)


def _closing(sids: Iterable[SessionId]) -> Close:
    return Close(tuple(placeholder_id(sid) for sid in sids))
