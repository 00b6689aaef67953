"""The handlers of `volume_rpc` that administer a volume or need its leader."""

import logging
from dataclasses import replace

import trio

from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import Busy, DfsError, NoQuorum, to_wire
from dfs.metadata.leader.clients.session_owners import label_for
from dfs.metadata.leader.clients.sessionids import SessionIds
from dfs.metadata.leader.commit.users import UserRestrictions
from dfs.metadata.leader.dispatch.forwarding import LEAVE
from dfs.metadata.leader.dispatch.local_volumes import LocalVolumes
from dfs.metadata.leader.dispatch.serving import MAX_HANDLING, LeaderRouter
from dfs.metadata.leader.replica import TAKE_OVER_WAIT
from dfs.metadata.leader.service import VolumeService
from dfs.metadata.leader.usage import WRITE_BACK, UsageReader
from dfs.metadata.leader.view.watch_service import MAX_WATCH
from dfs.rpc import calls
from dfs.wire.methods import volume_rpc
from dfs.wire.methods.volume_rpc import (
    ClosedRequest,
    EndedReply,
    ReaderRequest,
    UsageOutcome,
    UsageReply,
    UsagesReply,
    VolumeDeleteRequest,
    VolumesRequest,
)
from dfs.wire.volume_fields import LeaderReply, VolumeRequest

log = logging.getLogger(__name__)


class VolumeHandlers:
    """Serves operators and the collector. `../inspection.py` serves monitoring."""

    def __init__(
        self,
        env: Env,
        router: LeaderRouter,
        volumes: LocalVolumes,
        sids: SessionIds,
        usage_reader: UsageReader,
        users: UserRestrictions,
    ) -> None:
        self._env = env
        self._router = router
        self._volumes = volumes
        self._sids = sids
        self._usage_reader = usage_reader
        self._users = users

    def handlers(self) -> dict[str, Handler]:
        """The handlers by RPC name."""
        route = self._router.route
        return dict(
            [
                calls.serve(volume_rpc.USAGE, self._usage),
                calls.serve(volume_rpc.USAGES, self._usages),
                calls.serve(volume_rpc.ENDED, self._ended),
                calls.serve(volume_rpc.CLOSED, self._close_to_users),
                calls.serve(volume_rpc.READER, self._reader),
                route(volume_rpc.DELETE, self._delete),
                route(volume_rpc.MARK, lambda s, r: s.mark(r.round), waits=MAX_WATCH),
                route(volume_rpc.WROTE, lambda s, _: s.recent_writers()),
                route(volume_rpc.ROLLBACK, lambda s, r: s.roll_back(r.sid, r.root, force=r.force)),
                route(volume_rpc.CLIENTS, lambda s, _: s.clients.sessions()),
                route(volume_rpc.READERS, lambda s, _: s.clients.readers()),
                route(
                    volume_rpc.EVICT,
                    lambda s, r: s.evict(r.client, force=r.force, forget_oldest=r.forget_oldest),
                ),
                route(volume_rpc.FENCE, lambda s, r: s.fence_host(r.host, r.lifts)),
                route(volume_rpc.SILENCE, lambda s, r: s.clients.silence(r.host)),
            ]
        )

    async def _usage(
        self, ctx: RequestContext, request: VolumeRequest, _data: memoryview
    ) -> Answer[UsageReply]:
        async def local(service: VolumeService, _request: VolumeRequest) -> UsageReply:
            return await self._usage_reader.read(service.replica)

        return await self._router.serve(ctx, volume_rpc.USAGE, request, local, waits=WRITE_BACK)

    async def _usages(
        self, ctx: RequestContext, request: VolumesRequest, data: memoryview
    ) -> Answer[UsagesReply]:
        """Run `vol.usage` for many volumes. A failed or slow one does not affect the others."""
        now = self._env.clock.monotonic()
        seconds = min(LEAVE * max(0.0, ctx.deadline - now), MAX_HANDLING)
        each = replace(ctx, deadline=now + LEAVE * seconds)
        late = NoQuorum(f"no leader with a majority answered within {seconds:.1f} s")
        found = dict.fromkeys(request.volumes, UsageOutcome(usage=None, error=to_wire(late)))

        async def ask(volume: bytes) -> None:
            while True:
                try:
                    reply, _ = await self._usage(each, VolumeRequest(volume), data)
                except DfsError as e:
                    # A failover is in progress. An early `NoQuorum` means that its votes are slow.
                    is_early = self._env.clock.monotonic() + TAKE_OVER_WAIT < each.deadline
                    if isinstance(e, Busy) or (isinstance(e, NoQuorum) and is_early):
                        await trio.sleep(0.1)
                        continue
                    found[volume] = UsageOutcome(usage=None, error=to_wire(e))
                else:
                    encode = volume_rpc.USAGE.reply.encode
                    usage = encode(reply) if isinstance(reply, UsageReply) else reply
                    found[volume] = UsageOutcome(usage, error=None)
                return

        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for volume in found:
                    nursery.start_soon(ask, volume)
        return UsagesReply(tuple(found[volume] for volume in request.volumes)), b""

    async def _reader(
        self, ctx: RequestContext, request: ReaderRequest, _data: memoryview
    ) -> Answer[LeaderReply]:
        label = label_for(ctx, request.volume, request.name, request.hops or 0)
        return await self._router.serve(
            ctx,
            volume_rpc.READER,
            request._replace(name=label),
            lambda s, r: s.clients.note_reader(r.name, leaves=r.leaves),
        )

    async def _delete(self, service: VolumeService, request: VolumeDeleteRequest) -> tuple[()]:
        return await service.delete(await self._sids.mint(), request.name, force=request.force)

    async def _ended(
        self, _ctx: RequestContext, request: VolumesRequest, _data: memoryview
    ) -> Answer[EndedReply]:
        """Handle `vol.ended`: return those of the volumes that this node knows to be deleted."""
        found = []
        for volume in request.volumes:
            try:
                replica = self._volumes.replica(volume)
                if self._volumes.was_removed(volume) or (
                    replica is not None and await replica.is_deleted()
                ):
                    found.append(volume)
            except DfsError as e:
                log.info(
                    "volume %s: this node cannot determine whether it was deleted: %s",
                    volume.hex(),
                    e,
                )
        return EndedReply(tuple(found)), b""

    def _close_to_users(
        self, _ctx: RequestContext, request: ClosedRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        self._users.set_delete_only(dict(request.volumes))
        return (), b""
