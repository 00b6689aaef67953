"""The handlers of `watch_rpc`, with which clients follow the journal."""

from dfs.env import Answer, Env, Handler, HandlerResult, RequestContext
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.leader.clients.format_gate import client_knows_format_6
from dfs.metadata.leader.dispatch.forwarding import FORWARD_TIMEOUT
from dfs.metadata.leader.dispatch.local_volumes import LocalVolumes
from dfs.metadata.leader.dispatch.serving import LeaderRouter
from dfs.metadata.leader.service import VolumeService
from dfs.metadata.leader.view.change_feed import read_changes
from dfs.metadata.leader.view.watch_groups import WatchGroups
from dfs.metadata.leader.view.watch_service import LONG_WATCH, MAX_WATCH
from dfs.rpc import calls
from dfs.wire.methods import watch_rpc
from dfs.wire.methods.watch_rpc import (
    ChangesReply,
    ChangesRequest,
    ClaimReply,
    ClaimRequest,
    FollowRequest,
    LookReply,
    LookRequest,
    PromisedReply,
    PromisedRequest,
    TailReply,
    TailRequest,
    WatchedReply,
    WatchReply,
    WatchRequest,
)


class WatchHandlers:
    """Times the long polls, and answers a look without a task where it can."""

    def __init__(
        self, env: Env, router: LeaderRouter, volumes: LocalVolumes, journals: JournalHost
    ) -> None:
        self._env = env
        self._router = router
        self._volumes = volumes
        self._journals = journals
        self._groups = WatchGroups(env.clock)

    def handlers(self) -> dict[str, Handler]:
        """The handlers by RPC name."""
        route = self._router.route
        return dict(
            [
                calls.serve(watch_rpc.WATCH, self._watch),
                calls.serve(watch_rpc.FOLLOW, self._follow),
                calls.serve(watch_rpc.TAIL, self._tail),
                calls.serve(watch_rpc.CHANGES, self._changes),
                calls.serve(watch_rpc.LOOK, self._look),
                calls.serve(watch_rpc.CLAIM, self._claim),
                calls.serve(watch_rpc.PROMISED, self._promised),
                calls.serve(watch_rpc.WATCHED, self._watched),
                route(watch_rpc.OMIT, lambda s, r: s.watches.omit(r.sid)),
                route(
                    watch_rpc.ACCESSED, lambda s, r: s.watches.accessed(r.sid, r.root, r.accesses)
                ),
                route(watch_rpc.PARTS, lambda s, r: s.watches.parts(r.sid, r.parts)),
            ]
        )

    async def _watch(
        self, ctx: RequestContext, request: WatchRequest, _data: memoryview
    ) -> Answer[WatchReply]:
        waits = self._watch_time(ctx, request.wait)

        async def local(service: VolumeService, request: WatchRequest) -> WatchReply:
            _note_release(ctx, service, request)
            wait = self._groups.join(waits)
            return await service.watches.watch(request.sid, request.have, wait)

        return await self._router.serve(ctx, watch_rpc.WATCH, request, local, waits=waits)

    async def _follow(
        self, ctx: RequestContext, request: FollowRequest, _data: memoryview
    ) -> Answer[WatchReply]:
        waits = self._watch_time(ctx, request.wait)

        async def local(service: VolumeService, request: FollowRequest) -> WatchReply:
            _note_release(ctx, service, request)
            wait = self._groups.join(waits)
            return await service.watches.watch(request.sid, request.have, wait, request.held)

        return await self._router.serve(ctx, watch_rpc.FOLLOW, request, local, waits=waits)

    async def _tail(
        self, ctx: RequestContext, request: TailRequest, _data: memoryview
    ) -> Answer[TailReply]:
        waits = self._watch_time(ctx, request.wait)

        async def local(service: VolumeService, request: TailRequest) -> TailReply:
            _note_release(ctx, service, request)
            wait = self._groups.join(waits)
            return await service.watches.tail(
                request.sid, request.have, wait, request.held, request.echo, request.needs
            )

        return await self._router.serve(ctx, watch_rpc.TAIL, request, local, waits=waits)

    async def _changes(
        self, ctx: RequestContext, request: ChangesRequest, _data: memoryview
    ) -> Answer[ChangesReply]:
        waits = self._watch_time(ctx, request.wait)

        async def local(service: VolumeService, request: ChangesRequest) -> ChangesReply:
            return await read_changes(service.replica, request.have, request.stamp, waits)

        return await self._router.serve(ctx, watch_rpc.CHANGES, request, local, waits=waits)

    def _watch_time(self, ctx: RequestContext, wait: float) -> float:
        """Seconds to hold a watch. Older releases forward long watches with a short deadline."""
        left = ctx.deadline - self._env.clock.monotonic()
        return min(wait, LONG_WATCH, max(MAX_WATCH, left - FORWARD_TIMEOUT))

    def _look(
        self, ctx: RequestContext, request: LookRequest, _data: memoryview
    ) -> HandlerResult[LookReply]:
        asked = (request.sid, request.have, request.held)
        service = self._router.service_nowait(ctx, request.volume, request.sid)
        if service is not None and (reply := service.watches.look_nowait(*asked)):
            return reply, b""
        return self._router.serve(ctx, watch_rpc.LOOK, request, lambda s, _: s.watches.look(*asked))

    def _claim(
        self, ctx: RequestContext, request: ClaimRequest, _data: memoryview
    ) -> HandlerResult[ClaimReply]:
        asked = (
            request.sid,
            request.have,
            request.held,
            request.serial,
            request.keys,
            request.confirm,
        )
        service = self._router.service_nowait(ctx, request.volume, request.sid)
        if service is not None and (reply := service.watches.acquire_oplocks_nowait(*asked)):
            return reply, b""
        return self._router.serve(
            ctx, watch_rpc.CLAIM, request, lambda s, _: s.watches.acquire_oplocks(*asked)
        )

    def _promised(
        self, _ctx: RequestContext, request: PromisedRequest, _data: memoryview
    ) -> Answer[PromisedReply]:
        return PromisedReply(self._journals.promised(request.volume, request.leader)), b""

    def _watched(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[WatchedReply]:
        services = self._volumes.services.values()
        return WatchedReply(any(s.replica.retention.keeps_old_trees for s in services)), b""


def _note_release(
    ctx: RequestContext, service: VolumeService, request: WatchRequest | FollowRequest | TailRequest
) -> None:
    knows = client_knows_format_6(ctx, request.hops)
    service.format_gate.note(service.replica.current_term(), request.sid, knows_format_6=knows)
