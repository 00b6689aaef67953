"""A session's answers to `dfs locks`; see `dfs.metadata.leader.clients.client_service`."""

import logging
import os
from itertools import islice

from dfs.client.session.locking.lock_client import LockClient
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.errors import DfsError
from dfs.volume.grants.lock_requests import MAX_SURVEYED, surveyed
from dfs.wire.methods import lock_rpc

log = logging.getLogger(__name__)


class LockSurvey:
    """Describes the session's locks when a journal entry asks for them."""

    def __init__(self, state: SessionState, locks: LockClient) -> None:
        self.pids: dict[int, int] | None = None  # by owner, if locks are taken for other processes
        self.gap = ""  # why programs may have locks that the session does not know
        self._state = state
        self._locks = locks
        self._newest = 0  # the number of the last survey that was noted

    def note(self, number: int) -> None:
        """Record a survey. Its answer also serves the earlier ones that are not answered yet."""
        self._newest = number

    def _pid_of(self, owner: int) -> int:
        return os.getpid() if self.pids is None else self.pids.get(owner, 0)

    async def answer(self, number: int) -> None:
        """Send the answer once. If it is lost, the leader reports the session as silent."""
        if number != self._newest:
            return
        state = self._state
        gap = self.gap
        if not state.recovery.recovered:
            gap = "it is still recovering from a restart"
        rows = tuple(
            surveyed(target, lock, waiting=waiting, pid=self._pid_of(lock.owner[1]))
            for target, lock, waiting in islice(self._locks.held_and_awaited(), MAX_SURVEYED + 1)
        )
        if len(rows) > MAX_SURVEYED:
            gap = f"it has more than the {MAX_SURVEYED} locks that a client reports"
        request = lock_rpc.SurveyedRequest(
            volume=state.volume, sid=state.sid, seq=number, locks=rows[:MAX_SURVEYED], gap=gap
        )
        try:
            await state.router.ask_any(lock_rpc.SURVEYED, request, timeout=ATTEMPT_TIMEOUT)
        except DfsError as e:
            log.info("the locks on volume %s were not reported: %s", state.volume.hex(), e)
