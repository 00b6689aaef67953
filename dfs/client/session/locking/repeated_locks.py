"""The locks that a session may borrow while another client is absent.

That client keeps its locks only if the leader can prove that no other session has had them. An
ordinary loan would end the proof, because the leader does not see what a borrower grants. So the
session borrows only locks that it has just had, and the leader records them as granted once more.
Programs such as SQLite take the same few locks again and again, and so keep their speed.
"""

from collections.abc import Iterable
from contextlib import suppress

from dfs.base.ids import NO_SESSION
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.errors import UnknownMethod
from dfs.volume.grants.lock_requests import (
    MAX_REQUESTS,
    TAKE,
    WAIT,
    LockRequestTuple,
    make_request,
    parts,
)
from dfs.volume.grants.locks import LockTarget, RangeLock
from dfs.wire.methods import lock_rpc

MAX_REPEATS = MAX_REQUESTS  # locks in a loan, which one request names
LoanLimit = frozenset[LockRequestTuple] | None  # the only locks of a loan, or None for all


def is_within(limit: LoanLimit, what: int, target: LockTarget, lock: RangeLock) -> bool:
    """Whether a request grants no lock outside the limit."""
    return limit is None or what not in (TAKE, WAIT) or _without_owner(target, lock) in limit


def _without_owner(target: LockTarget, lock: RangeLock) -> LockRequestTuple:
    return make_request(TAKE, 0, target, lock._replace(owner=(NO_SESSION, 0)))


class RepeatedLocks:
    """Remembers the leader's latest grants, and asks for them as a loan."""

    def __init__(self, state: SessionState) -> None:
        self._state = state
        self._granted: dict[LockRequestTuple, None] = {}  # the oldest first
        # A session that ends may have taken one of the locks since. Borrowing it would fence that
        # session's client, although no program here has asked for it again.
        state.hooks.closed.append(lambda _sids: self._granted.clear())
        state.hooks.opened.append(self._granted.clear)

    def note_grant(self, target: LockTarget, lock: RangeLock) -> None:
        """Record a lock that the leader has granted."""
        if self._state.open_sessions.has_absent_client:
            self._granted[_without_owner(target, lock)] = None
            if len(self._granted) > MAX_REPEATS:
                del self._granted[next(iter(self._granted))]

    async def send(self, request: lock_rpc.LockRequest) -> tuple[lock_rpc.LockReply, LoanLimit]:
        """Return the leader's reply, and the limit of the loan in it. Raises `DfsError`."""
        router = self._state.router
        if self._state.open_sessions.has_absent_client:
            repeats = self._worth_borrowing(request.asks)
            borrowing = lock_rpc.BorrowRequest(
                volume=request.volume,
                sid=request.sid,
                no=request.no,
                have=request.have,
                whole=request.whole,
                asks=request.asks,
                repeats=repeats,
            )
            with suppress(UnknownMethod):  # COMPAT(0.5)
                reply = await router.ask(lock_rpc.BORROW, borrowing, timeout=ATTEMPT_TIMEOUT)
                return reply, frozenset(repeats)
        return await router.ask(lock_rpc.LOCK, request, timeout=ATTEMPT_TIMEOUT), None

    def _worth_borrowing(self, asks: Iterable[LockRequestTuple]) -> tuple[LockRequestTuple, ...]:
        """Nothing, unless a loan would have served the asks. Each new lock would cost a report."""
        state = self._state
        wanted = {_without_owner(*parts(NO_SESSION, ask)) for ask in asks if ask[0] in (TAKE, WAIT)}
        if wanted and wanted <= self._granted.keys() and state.sid in state.lease_table.writers:
            return tuple(self._granted)
        return ()
