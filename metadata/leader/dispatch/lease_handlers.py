"""The handlers of `lease_rpc`, and those for the witnesses of a lease holder's intents."""

from dfs.base.ids import NodeNumber
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import Busy, NotHome, UnknownMethod
from dfs.metadata.leader.commit.users import UserRestrictions
from dfs.metadata.leader.dispatch.fitness import LeaderFitness
from dfs.metadata.leader.dispatch.forwarding import LEAVE
from dfs.metadata.leader.dispatch.local_volumes import LocalVolumes
from dfs.metadata.leader.dispatch.serving import LeaderRouter
from dfs.metadata.leader.leases.support import FEATURES
from dfs.metadata.leader.service import VolumeService
from dfs.rpc import calls
from dfs.volume.grants.leases import LeaseStep
from dfs.wire.methods import intent_rpc, lease_rpc, lock_rpc
from dfs.wire.methods.lease_rpc import DelegateReply, FeaturesReply, LeaseReply, LeaseRequest
from dfs.wire.volume_fields import LeaderReply, ReplicaRequest, SessionRequest, VolumeRequest

STAYS = 5.0  # minimum seconds between leader changes that sessions request
CLOSED = 30.0  # seconds until a user may ask again for the lease of a delete-only volume
_NO_LEADER = -1


class LeaseHandlers:
    """Refuses users the write leases of delete-only volumes, and moves the leader to a holder."""

    def __init__(
        self,
        env: Env,
        number: NodeNumber,
        router: LeaderRouter,
        volumes: LocalVolumes,
        users: UserRestrictions,
        fitness: LeaderFitness,
    ) -> None:
        self._env = env
        self._number = number
        self._router = router
        self._volumes = volumes
        self._users = users
        self._fitness = fitness

    def handlers(self) -> dict[str, Handler]:
        """The handlers by RPC name."""
        route = self._router.route
        return dict(
            [
                calls.serve(lease_rpc.DELEGATE, self._delegate),
                calls.serve(lease_rpc.LEASE, self._lease),
                calls.serve(lease_rpc.FEATURES, lambda *_: (FeaturesReply(FEATURES), b"")),
                calls.serve(lease_rpc.LEAD, self._lead),
                route(lock_rpc.AWAITED, self._awaited),
                route(lease_rpc.RETURN, lambda s, r: s.leases.return_volume(r.sid, r.epoch)),
                route(intent_rpc.PERMIT, lambda s, r: s.permit(r.epoch)),
                route(intent_rpc.REPLAY, lambda s, r: s.replay(r.epoch, r.upto)),
            ]
        )

    async def _delegate(
        self, ctx: RequestContext, request: SessionRequest, _data: memoryview
    ) -> Answer[DelegateReply]:
        # A lease holder sends whole items instead of patches, which a delete-only volume rejects.
        if ctx.grants is not None and self._users.is_delete_only(request.volume):
            return DelegateReply(epoch=0, seq=0, wait=CLOSED, leader=_NO_LEADER), b""
        return await self._router.serve(
            ctx, lease_rpc.DELEGATE, request, lambda s, r: s.leases.grant_volume(r.sid)
        )

    async def _lease(
        self, ctx: RequestContext, request: LeaseRequest, _data: memoryview
    ) -> Answer[LeaseReply]:
        writes = request.step >= LeaseStep.WRITE
        if writes and ctx.grants is not None and self._users.is_delete_only(request.volume):
            return LeaseReply(wait=CLOSED, seq=0, entries=(), leader=_NO_LEADER), b""
        return await self._router.serve(
            ctx,
            lease_rpc.LEASE,
            request,
            lambda s, r: s.leases.change_subtrees(r.sid, r.have, r.step, r.roots, r.proof),
        )

    async def _lead(
        self, ctx: RequestContext, request: ReplicaRequest, _data: memoryview
    ) -> Answer[LeaderReply]:
        """Handle `vol.lead`: become the leader, at the request of a lease holder or the leader."""
        volume = request.volume
        service = self._volumes.service(volume)
        if service is None or self._number not in service.replica.journal.members:
            raise NotHome(f"node {self._number} is not a replica of volume {volume.hex()}")
        if not service.replica.is_leader():
            now = self._env.clock.monotonic()
            route = self._volumes.routes[volume]
            if now < route.stays_until:
                raise Busy(
                    f"the leader of volume {volume.hex()} moved to this node less than {STAYS:g} s"
                    " ago"
                )
            await self._router.prevote.check_transfer(service.replica)
            if await self._leader_awaits_client(ctx, volume):
                raise Busy(f"the leader of volume {volume.hex()} waits for a client to return")
            route.stays_until = now + STAYS
            # After an early `Busy`, an impaired leader would ask a second replica to take over too.
            left = LEAVE * (ctx.deadline - self._env.clock.monotonic())
            await service.replica.take_over(prepared=True, wait=left)
            route.reset()
        return LeaderReply(self._number), b""

    async def _awaited(
        self, service: VolumeService, _request: VolumeRequest
    ) -> lock_rpc.AwaitedReply:
        """Serve `vol.awaited`. An impaired leader must not delay all clients for an absent one."""
        reply = await service.locks.awaited()
        return reply._replace(awaited=False) if self._fitness.impairment() else reply

    async def _leader_awaits_client(self, ctx: RequestContext, volume: bytes) -> bool:
        """Whether a change of the leader would lose a `LockHistory` that is still needed."""
        asking = self._router.serve(ctx, lock_rpc.AWAITED, VolumeRequest(volume), self._awaited)
        try:
            reply, _ = await asking
        except UnknownMethod:  # COMPAT(0.4): that leader has no history.
            return False
        return lock_rpc.AWAITED.reply.decode(reply).awaited
