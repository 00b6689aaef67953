"""Asking all sessions of a volume to commit their buffered writes.

The request is a journal entry, so every session receives it, including a lease holder. An older
client reads the entry as the closing of no session, and is reported as unresponsive.

The mount of a block volume freezes its file system, commits, has the leader checkpoint that state
(`vol.frozen`), thaws, and only then confirms. The caller of the flush gets the checkpoint from the
leader. The mount never waits for that caller, whose death therefore cannot prolong a freeze.
"""

import logging
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

import trio

from dfs.client.connect import Cluster
from dfs.client.session.commit.committer import Committer
from dfs.client.session.requests.sending_reports import SendingReporter
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.state import SessionState
from dfs.errors import DfsError, Fenced, InvalidArgument, UnknownMethod, VolumeDeleted
from dfs.wire.methods import session_rpc

if TYPE_CHECKING:
    from dfs.base.ids import SessionId

log = logging.getLogger(__name__)

FLUSH_TIMEOUT = 10.0  # seconds that sessions have to confirm
SLOW_FLUSH_TIMEOUT = 600.0  # the same for those whose writes cross a slow link
LEADER_WAIT = 0.5  # seconds that the leader waits for confirmations before it replies
CONFIRM_ATTEMPTS = 5
RECOVERY_POLL = 0.1  # seconds
CHECKPOINT_TIMEOUT = 5.0  # seconds that a frozen file system waits for its checkpoint


class FlushOutcome(NamedTuple):
    """How the sessions of a volume have answered a flush."""

    unresponsive: tuple[str, ...]  # their names
    has_waited: bool  # Some session did not confirm at once.
    frozen: tuple[int, bytes] | None  # the (seq, root) of a frozen file system


async def flush_sessions(
    cluster: Cluster,
    volume: bytes,
    *,
    deadline: float,
    patience: float = FLUSH_TIMEOUT,
    slow_patience: float = SLOW_FLUSH_TIMEOUT,
) -> tuple[str, ...]:
    """Commit everything written before the call; returns the names of unresponsive sessions.

    Sessions have `patience` seconds, or `slow_patience` while they report that their writes move.

    Raises `VolumeDeleted`, `UnknownMethod` from an older leader, or `FsError` EIO at the deadline.
    """
    outcome = await request_flush(
        cluster, volume, deadline=deadline, patience=patience, slow_patience=slow_patience
    )
    return outcome.unresponsive


async def request_flush(
    cluster: Cluster,
    volume: bytes,
    *,
    deadline: float,
    patience: float = FLUSH_TIMEOUT,
    slow_patience: float = SLOW_FLUSH_TIMEOUT,
) -> FlushOutcome:
    """`flush_sessions`, with all that the leader has reported."""
    router = VolumeRouter(cluster, volume)
    clock = cluster.clock
    give_up = clock.monotonic() + deadline
    attempts = count(1)
    seq = 0
    began = 0.0
    has_waited = False
    waiting: dict[SessionId, str] = {}

    def make_request() -> session_rpc.FlushRequest:
        return session_rpc.FlushRequest(volume, call=seq)

    def check(error: DfsError) -> None:
        if clock.monotonic() > give_up:
            raise router.no_quorum(deadline, error) from error

    while True:
        reply = await router.ask_until(
            session_rpc.FLUSH,
            make_request,
            timeout=2 * ATTEMPT_TIMEOUT,
            waits=LEADER_WAIT,
            final=(InvalidArgument, UnknownMethod, VolumeDeleted),
            check=check,
            attempts=attempts,
        )
        unconfirmed = dict(reply.unflushed)
        if not seq:
            seq = reply.call
            began = clock.monotonic()
            waiting = unconfirmed
            has_waited = bool(waiting)
            give_up = max(give_up, began + patience)
        waiting = {sid: name for sid, name in waiting.items() if sid in unconfirmed}
        now = clock.monotonic()
        if now < began + slow_patience and waiting.keys() & (reply.sending or ()):
            give_up = max(give_up, now + deadline)
        elif not waiting or now >= began + patience:
            return FlushOutcome(tuple(waiting.values()), has_waited, reply.frozen)


class FlushResponder:
    """Answers flush requests: runs the `on_flush` hooks, commits, and confirms to the leader."""

    def __init__(
        self, state: SessionState, committer: Committer, reporter: SendingReporter
    ) -> None:
        self._reporter = reporter
        self._state = state
        self._committer = committer
        self.requested = 0  # the `seq` of the newest flush entry
        self._wakeup = trio.lowlevel.ParkingLot()
        state.hooks.flush_requested.append(self._on_flush)

    def _on_flush(self, seq: int) -> None:
        self.requested = seq
        self._wakeup.unpark_all()

    async def run(self) -> None:
        """Answer flush requests until cancelled."""
        done = 0
        while True:
            while self.requested == done:
                await self._wakeup.park()
            while self._state.recovery.lacks_writes:  # noqa: ASYNC110 - subclasses set a flag
                await trio.sleep(RECOVERY_POLL)
            done = self.requested
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._reporter.report_flush, lambda: self.requested)
                await self._flush(done)
                nursery.cancel_scope.cancel()

    async def _flush(self, seq: int) -> None:
        freeze = self._state.hooks.freeze
        try:
            if freeze is None:
                await self._commit()
            else:
                async with freeze():
                    await self._commit()
                    await self._checkpoint(seq)
            await self._confirm(seq)
        except DfsError as e:
            log.warning("volume %s was not flushed on this client: %s", self._state.volume.hex(), e)
            self._reporter.list_written_files(seq)

    async def _commit(self) -> None:
        for step in self._state.hooks.flush_steps:
            await step()
        await self._committer.commit_pending()

    async def _checkpoint(self, call: int) -> None:
        """Have the leader keep the frozen state. Any later state also has the flushed writes."""
        state = self._state
        request = session_rpc.FrozenRequest(
            state.volume, sid=state.sid, call=call, seq=state.view.seq
        )
        # COMPAT(0.5): its refusal would make the session's own router forget the leader.
        router = VolumeRouter(state.cluster, state.volume)
        router.note_leader(state.router.leader)
        try:
            with trio.fail_after(CHECKPOINT_TIMEOUT):
                for attempt in count(1):
                    reply = await router.ask_until(
                        session_rpc.FROZEN,
                        lambda: request,
                        timeout=2 * ATTEMPT_TIMEOUT,
                        waits=LEADER_WAIT,
                        final=(Fenced, InvalidArgument, UnknownMethod),
                    )
                    if reply.done:
                        return
                    await router.back_off(attempt)
        except (DfsError, trio.TooSlowError) as e:
            log.warning("the frozen state of volume %s was not kept: %r", state.volume.hex(), e)

    async def _confirm(self, seq: int) -> None:
        state = self._state
        failures = count(1)

        def check(error: DfsError) -> None:
            if next(failures) == CONFIRM_ATTEMPTS:
                raise error

        await state.router.ask_until(
            session_rpc.FLUSHED,
            lambda: session_rpc.FlushedRequest(volume=state.volume, sid=state.sid, call=seq),
            timeout=ATTEMPT_TIMEOUT,
            hedged=False,
            final=(Fenced, InvalidArgument, UnknownMethod),
            check=check,
        )
