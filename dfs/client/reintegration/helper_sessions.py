"""The sessions in which a reintegration works, one for each attempt."""

import contextlib
from collections.abc import AsyncIterator, Sequence

import trio

from dfs.client.session.commit.stranded import StrandedChanges
from dfs.client.session.recovery import LastCommit, SessionRecovery
from dfs.client.session.requests import closing
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.wire.methods.session_rpc import KEEP_LOCK_HISTORY


class HelperSessions(SessionRecovery):
    """Opens each session as the successor of the previous one, which thus cannot commit any more.

    These sessions take no leases, so the leader validates all their transactions. They hold the
    locks of the lost session, and pass them on without a gap in which another client could get one.
    They hold and pass on the exclusivity of an exclusive client in the same way.
    """

    resumes = True

    def __init__(self, lost: Session, stranded: StrandedChanges, router: VolumeRouter) -> None:
        self.sids = [stranded.sid]  # of the lost session, and of each attempt
        self.nonce = b""  # of the newest session
        # If this is set, the newest session stays open for a successor, even without locks.
        self.keeps_locks = bool(stranded.locks) or lost.exclusive
        # The lost session's last commit, if the leader still had that session and so its locks.
        self.lost_commit: LastCommit = ()
        self.since = lost.admitted_at
        self._lost = lost
        self._stranded = stranded
        self._router = router
        self._opening: Session | None = None  # Its open request may have reached the leader.
        self._has_locks = True  # whether the newest session, at first the lost one, has got them
        self._holders = [stranded.sid]  # the sessions that had the locks until their end

    @property
    def lacks_writes(self) -> bool:
        """The buffered writes wait for the client's next session."""
        return True

    def before_open(self, nonce: bytes) -> None:
        """See `SessionRecovery`."""
        self.nonce = nonce

    def after_open(self, outcomes: Sequence[LastCommit]) -> None:
        """See `SessionRecovery`."""
        by_nonce = dict(zip(self.predecessors, outcomes, strict=False))
        self.lost_commit = by_nonce.get(self._stranded.nonce) or self.lost_commit
        # A predecessor without an outcome had already ended, and the leader has freed its locks.
        self._has_locks = self._has_locks and self.keeps_locks and any(outcomes)
        if self._has_locks and self._opening is not None:
            self._opening.locks.adopt(self._stranded.locks)
        super().after_open(outcomes)

    async def reclaim_locks(self, session: Session) -> bool:
        """Get the locks back unless the open session has inherited them; see `LockClient.reclaim`.

        The history since the end of any holder is proof, and the leader may have only one of them.
        """
        if self._has_locks:
            return True
        for holder in reversed(self._holders):
            if await session.locks.reclaim(holder, self._stranded.locks):
                self._has_locks = True
                self._holders.append(session.sid)
                return True
        return False

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[Session]:
        """Run the session of one attempt. Errors are not wrapped in a group."""
        session = self._opening or await self._prepare()
        self._opening = session
        error: Exception | None = None
        async with trio.open_nursery() as nursery:
            try:
                await nursery.start(session.run)
                self._note_open(session)
                session.end_on_loss()  # Its replacement would not notice a rollback.
                yield session
            except trio.Cancelled:
                self.keeps_locks = False
                raise
            except Exception as e:
                error = e
            finally:
                await self._leave(session, failed=error is not None)
                nursery.cancel_scope.cancel()
        if error is not None:
            raise error

    def _note_open(self, session: Session) -> None:
        self._opening = None
        self.sids.append(session.sid)
        if self._has_locks:
            self._holders.append(session.sid)

    async def _prepare(self) -> Session:
        lost = self._lost
        is_first = len(self.sids) == 1
        if is_first and not self._stranded.had_write_lease:
            self.succeed(self._stranded.nonce, self._stranded.sid)
            if self._stranded.locks:  # The leader may close a successor before its ID is known.
                self.predecessors += (KEEP_LOCK_HISTORY,)
        elif is_first and self._stranded.locks:  # A successor would also inherit the leases.
            await closing.leave_locks(self._router, lost.volume, self.sids[0], self._stranded.nonce)
        elif is_first or not self.keeps_locks:
            await closing.fence(self._router, lost.volume, self.sids[-1])
        else:
            self.succeed(self.nonce, self.sids[-1])
        # Quotas are read from the client's own view, so the nodes that they miss must reach its
        # cache. A new view must not evict the old tree from the cache of the stranded one, though.
        nodes = None if lost.view.nodes is self._stranded.view.nodes else lost.view.nodes
        return Session(
            lost.cluster,
            lost.volume,
            mode="rwx" if lost.exclusive else lost.mode,
            name=lost.name,
            deadline=lost.deadline,
            nodes=nodes,
            succession=self,
        )

    async def _leave(self, session: Session, *, failed: bool) -> None:
        if session is self._opening and session.generation:  # It is open, but failed to read.
            self._note_open(session)
        retries_open = failed and session is self._opening
        if not (retries_open or self.keeps_locks):
            with trio.CancelScope(shield=True), contextlib.suppress(DfsError):
                await session.close()
