"""Serves a request at the volume's leader: here, at another replica, or after a take-over.

The handlers share some names. `local` serves the request if this node leads, and `waits` is the
seconds for which it may block on purpose. `ctx.grants` is None unless the caller is a restricted
user.
"""

from collections.abc import Awaitable, Callable

import trio

from dfs.base.ids import NodeNumber, SessionId
from dfs.cluster.map import ClusterMap
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import Busy, DeadlineExceeded, DfsError, NoQuorum, NotHome, Unreachable
from dfs.metadata.leader.clients import session_owners
from dfs.metadata.leader.clients.session_owners import user_of
from dfs.metadata.leader.deletion import answer_for_deleted
from dfs.metadata.leader.dispatch.failover import FailoverPolicy
from dfs.metadata.leader.dispatch.forwarding import (
    ON_DETOUR,
    TO_LEADER,
    UNDECIDED,
    RequestForwarder,
    volume_and_hops,
)
from dfs.metadata.leader.dispatch.local_volumes import LocalVolumes
from dfs.metadata.leader.dispatch.prevote import LeaderPreVote
from dfs.metadata.leader.leases.write_lease import Delegated
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.routed_methods import SESSION_ARGUMENTS
from dfs.metadata.leader.service import VolumeService
from dfs.metadata.leader.term import OwnershipLost
from dfs.rpc import calls
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods.session_rpc import LEADER_IS_SENDING

SLOW_LINK_POLL = 0.2  # seconds between the attempts of a request behind a slow entry
MAX_HANDLING = 30.0  # seconds, whatever deadline the caller has

type Local[RequestT: WireTuple, ReplyT: WireTuple] = Callable[
    [VolumeService, RequestT], Awaitable[ReplyT]
]


def _waits_for_link(replica: VolumeReplica) -> bool:
    return replica.is_leader() and replica.current_term().waits_for_link


class LeaderRouter:
    """Routes the requests that begin with `volume` and end with `hops`."""

    def __init__(
        self,
        env: Env,
        number: NodeNumber,
        get_map: Callable[[], ClusterMap],
        volumes: LocalVolumes,
        failover: FailoverPolicy,
        forwarder: RequestForwarder,
        prevote: LeaderPreVote,
    ) -> None:
        self.prevote = prevote
        self._env = env
        self._number = number
        self._get_map = get_map
        self._volumes = volumes
        self._failover = failover
        self._forwarder = forwarder

    def route[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        method: Method[RequestT, ReplyT],
        local: Local[RequestT, ReplyT],
        *,
        waits: float = 0.0,
    ) -> tuple[str, Handler]:
        """Like `calls.serve`, for a method whose handler would only call `serve`."""
        return calls.serve(
            method, lambda ctx, request, _data: self.serve(ctx, method, request, local, waits=waits)
        )

    def service_nowait(
        self, ctx: RequestContext, volume: bytes, sid: SessionId
    ) -> VolumeService | None:
        """The service for a fast path, if this node leads and the caller may use the session."""
        service = self._volumes.services.get(volume)
        if service is None or not service.replica.is_leader():
            return None
        user = user_of(ctx, volume)
        core = service.replica.current_term().core
        admitted = user is None or session_owners.owns_open_session(user, core, sid)
        return service if admitted and sid not in core.evicted else None

    async def serve[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        ctx: RequestContext,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        local: Local[RequestT, ReplyT],
        *,
        waits: float = 0.0,
    ) -> Answer[ReplyT]:
        """Run `local` if this node leads; otherwise forward the request or take over.

        A request with an unknown outcome is retried until the deadline.
        """
        volume, hops = volume_and_hops(request)
        forwarded = bool(hops) and hops != ON_DETOUR  # The sender takes this node for the leader.
        own = request[1:]
        clock = self._env.clock
        random = self._env.random
        arrived = clock.monotonic()
        deadline = min(ctx.deadline, arrived + MAX_HANDLING)
        hint: NodeNumber | None = None  # the leader that the last `NotHome` error has named
        user = user_of(ctx, volume) if method.name in SESSION_ARGUMENTS else None
        while True:
            service = self._volumes.service(volume)
            if service is None:
                if self._volumes.was_removed(volume):
                    return method.reply.decode(answer_for_deleted(method.name, volume, own)), b""
                return await self._forwarder.serve_without_journal(
                    method, request, deadline, waits, user
                )
            replica = service.replica
            route = self._volumes.routes[volume]
            started = clock.monotonic()
            leader = replica.journal.leader
            try:
                if replica.is_leader():
                    is_admitted = user is None or await session_owners.admit(
                        user, replica.current_term(), method.name, own
                    )
                    session_owners.refuse_evicted(replica.current_term().core, method.name, own)
                    if not is_admitted:  # Only a method with an empty reply can be skipped.
                        return method.reply.decode(()), b""
                    return await local(service, request), b""
                target = self._failover.target(replica, route, forwarded, hint, started)
                if target is None:
                    if await self.prevote.find_leader(replica, route):
                        continue
                    error: DfsError = self._no_majority(volume)
                    break
                goal = route.detour.leader if route.detour else target
                if forwarded or (hops and goal != target):
                    error = self._not_leader(replica, goal)
                    break
                hint = None
                self._failover.probe(replica.journal.members)
                next_hops = ON_DETOUR if route.detour and not hops else TO_LEADER
                with self.prevote.asking_if_overdue(replica, route, target, waits):
                    reply = await self._forwarder.forward(
                        target, method, request, deadline, waits, user, next_hops
                    )
            except OwnershipLost as e:
                error = e
            except UNDECIDED as e:
                if isinstance(e, NoQuorum) and _waits_for_link(replica):
                    # A resent request loads the link, but the reply must not come too late.
                    if clock.monotonic() < (arrived + deadline) / 2:
                        await trio.sleep(SLOW_LINK_POLL)
                        continue
                    text = f"volume {volume.hex()} waits for a slow link between its replicas"
                    raise Busy(f"{text}: try again", LEADER_IS_SENDING) from e
                if forwarded:
                    raise
                error = e
                # A failure of the previous leader does not count against a new one, and a request
                # that was already late counts against no leader.
                is_same_leader = replica.journal.leader in (leader, None, self._number)
                if not replica.is_leader() and is_same_leader and started < deadline:
                    hint = self._failover.record_failure(route, e, started)
            except DfsError as e:
                self._failover.record_reply(route)  # Even an error shows that the leader is alive.
                if isinstance(e, Delegated) and _waits_for_link(replica):
                    raise Delegated(str(e), *e.details, LEADER_IS_SENDING) from e
                raise
            else:
                self._failover.record_reply(route)
                return reply
            pause = random.uniform(0.02, 0.1)
            if clock.monotonic() + pause >= deadline:
                # the caller would blame this node
                if isinstance(error, Unreachable | DeadlineExceeded):
                    raise NoQuorum(f"volume {volume.hex()} has no leader: {error}") from error
                break
            await trio.sleep(pause)
        raise error

    def _not_leader(self, replica: VolumeReplica, leader: NodeNumber) -> NotHome:
        name = self._get_map().name_of
        return NotHome(
            f"{name(leader)} is the leader of volume {replica.volume.hex()}, not"
            f" {name(self._number)}",
            leader,
            *(member for member in replica.journal.members if member != leader),
        )

    def _no_majority(self, volume: bytes) -> NoQuorum:
        return NoQuorum(
            f"volume {volume.hex()} has no leader: {self._get_map().name_of(self._number)} reaches"
            " no majority of its replicas"
        )
