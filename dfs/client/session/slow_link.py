"""Keeps a session and its operations alive while a slow link carries their messages.

An operation's deadline is meant for an outage. It moves while metadata is on its way, but only as
long as a majority confirms the leader, because resent requests move without a quorum too.

A watch is the session's heartbeat, but its reply can have megabytes of entries. The session then
sends `vol.held` as well, which the leader counts as contact and confirms with a majority. That
reply brings no recalls, so it neither renews a lease nor makes the view fresh.

The deadline moves in the same way while a lost session is reopened.

The limits for opening a volume, and for updating the kernel's caches after a lock, pause while slow
requests of the process move. The timeout of a key-value write starts again after a slow read of the
old value, and that of a strict keyspace pauses while slow requests move.

A journal message with 16 KiB of entries or more is not repeated while its bytes move. If requests
wait for such an entry, or for the intent logs of other nodes, the leader tells their clients. The
30 s of an operation then start again, as they do while the client's own metadata moves.
"""

import logging
from math import inf
from weakref import WeakSet

import trio

from dfs.base.clock import Clock
from dfs.base.ids import NO_SESSION, SessionId
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.view.freshness import Freshness
from dfs.env import Priority
from dfs.errors import DfsError, Fenced
from dfs.wire.methods import session_rpc

log = logging.getLogger(__name__)

HEARTBEAT_AFTER = 4.0  # seconds without a confirmed reply; the leader waits for 15 s


class SlowLinkGrace:
    """The deadlines and the extra heartbeats of one session. Times are monotonic seconds."""

    def __init__(
        self, clock: Clock, router: VolumeRouter, freshness: Freshness, deadline: float
    ) -> None:
        self._now = clock.monotonic
        self._router = router
        self._freshness = freshness
        self._deadline = deadline
        self._not_before = -inf  # No operation gives up earlier.
        self._scopes: WeakSet[trio.CancelScope] = WeakSet()
        self._heartbeat_at = -inf  # when the last confirmed one was sent
        self._awaits_heartbeat = False

    @property
    def contact_age(self) -> float:
        """Seconds since the last request was sent whose reply a majority confirmed."""
        return min(self._freshness.journal_age, self._now() - self._heartbeat_at)

    def left(self, give_up: float) -> float:
        """The seconds that remain of a wait which would end at `give_up` on a fast link."""
        return max(give_up, self._not_before) - self._now()

    def is_over(self, give_up: float) -> bool:
        """Whether nothing is `left`."""
        return self.left(give_up) <= 0

    def limit(self, give_up: float) -> trio.CancelScope:
        """A scope that is cancelled when nothing is `left`."""
        scope = trio.move_on_at(trio.current_time() + self.left(give_up))
        self._scopes.add(scope)
        return scope

    def extend(self) -> None:
        """Let all deadlines count from the last contact, because metadata is on its way."""
        age = self.contact_age
        if age < self._deadline < inf:
            left = self._deadline - age
            self._not_before = self._now() + left
            for scope in self._scopes:
                scope.deadline = max(scope.deadline, trio.current_time() + left)

    def keep_contact(self, volume: bytes, sid: SessionId) -> None:
        """Send a heartbeat if one is due."""
        if self._awaits_heartbeat or self.contact_age < HEARTBEAT_AFTER:
            return
        asked_at = self._now()

        def answered(reply: session_rpc.HeldReply | DfsError) -> None:
            self._awaits_heartbeat = False
            # The leader refuses that ID to a restricted user, but first confirms its majority.
            # A heartbeat without a session only asks whether the leader has a majority.
            is_confirmed = sid == NO_SESSION and isinstance(reply, Fenced)
            if isinstance(reply, DfsError) and not is_confirmed:
                log.debug("heartbeat for volume %s: %s", volume.hex(), reply)
            else:
                self._heartbeat_at = asked_at

        self._awaits_heartbeat = True
        try:
            self._router.ask_with_callback(
                session_rpc.HELD,
                session_rpc.HeldRequest(volume, sid=sid, seq=0),
                timeout=ATTEMPT_TIMEOUT,
                then=answered,
                priority=Priority.HEARTBEAT,
            )
        except DfsError as e:
            answered(e)
