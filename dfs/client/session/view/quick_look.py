"""A linearizable read of the journal in one round trip.

A leader normally confirms a read with a majority, which makes two round trips in a row. Here the
client does that itself: it asks the leader and, at the same time, enough other replicas for the
highest ballot that they have promised. If a majority has promised nothing above the leader's
ballot after the read began, no other leader can have committed anything before it.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

import trio

from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.cluster.map import METADATA
from dfs.errors import DfsError, UnknownMethod
from dfs.rpc import calls
from dfs.wire.methods import watch_rpc

if TYPE_CHECKING:
    from dfs.env import Buffer

log = logging.getLogger(__name__)

GRACE = 0.05  # seconds by which the other replicas may at least be slower than the leader
PAUSE = 2.0  # seconds without quick looks after a failure, times the failures in a row
MAX_FAILURES = 15

_Ballot = tuple[int, int]


class QuickLook:
    """Sends `vol.look` and `vol.promised` side by side."""

    def __init__(self, state: SessionState) -> None:
        self._state = state
        self._now = state.clock.monotonic
        self._not_before = float("-inf")
        self._failures = 0
        self._rotation = 0

    async def send(self, held: tuple[int, ...]) -> watch_rpc.LookReply | None:
        """A confirmed reply, or None if the caller must send `vol.tail` instead.

        `held` are the open orphans. Raises the errors of the leader.
        """
        state = self._state
        request = watch_rpc.LookRequest(state.volume, sid=state.sid, have=state.view.seq, held=held)
        return await self.confirm(
            partial(state.router.ask_any, watch_rpc.LOOK, request, timeout=ATTEMPT_TIMEOUT)
        )

    async def confirm[ReplyT: (watch_rpc.LookReply, watch_rpc.ClaimReply)](
        self, ask: Callable[[], Awaitable[ReplyT]]
    ) -> ReplyT | None:
        """The reply of `ask`, or None unless a majority confirms its leader."""
        state = self._state
        router = self._state.router
        began = self._now()
        leader = router.leader
        replicas = router.replicas()
        if began < self._not_before or leader not in replicas:
            return None
        promises: dict[int, _Ballot | None] = {}
        arrived = trio.lowlevel.ParkingLot()

        def on_reply(
            node: int, answer: "tuple[watch_rpc.PromisedReply, Buffer] | DfsError"
        ) -> None:
            if isinstance(answer, DfsError):
                promises[node] = None
            else:
                promised, _ = answer
                promises[node] = promised.ballot
            arrived.unpark_all()

        current = state.cluster.get_map()
        others = [node for node in replicas if node != leader]
        asked = [others[(self._rotation + n) % len(others)] for n in range(len(replicas) // 2)]
        try:
            for node in asked:
                calls.call_with_callback(
                    state.cluster.rpc,
                    current.address(METADATA, node),
                    watch_rpc.PROMISED,
                    watch_rpc.PromisedRequest(state.volume, leader),
                    timeout=ATTEMPT_TIMEOUT,
                    on_reply=partial(on_reply, node),
                )
            reply = await ask()
        except UnknownMethod:  # COMPAT(0.2)
            self._failures = MAX_FAILURES
            self._fail()
            return None
        if (leadership := reply.leadership) is not None:
            with trio.move_on_after(max(GRACE, self._now() - began)):
                while len(promises) < len(asked):
                    await arrived.park()
            if reply.leader != leader or not is_confirmed(
                leader, leadership.ballot, leadership.members, promises
            ):
                self._fail()
                return None
            self._failures = 0
        return reply

    def _fail(self) -> None:
        log.debug("volume %s: the replicas did not confirm a read", self._state.volume.hex())
        self._failures = min(self._failures + 1, MAX_FAILURES)
        self._not_before = self._now() + PAUSE * self._failures
        self._rotation += 1


def is_confirmed(
    leader: int, ballot: _Ballot, members: tuple[int, ...], promises: dict[int, _Ballot | None]
) -> bool:
    """Whether the leader and the replicas that promised no higher ballot are a majority."""
    loyal = {node for node, seen in promises.items() if seen is not None and seen <= ballot}
    return len({leader, *loyal}.intersection(members)) > len(members) // 2
