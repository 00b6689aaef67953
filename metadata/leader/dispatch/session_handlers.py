"""The handlers of `session_rpc`, which open and close sessions and commit their changes."""

from functools import partial

from dfs.env import Answer, Deferred, Handler, HandlerResult, RequestContext
from dfs.errors import DfsError
from dfs.metadata.leader.clients import session_owners
from dfs.metadata.leader.clients.foreign import UnusedSessionIds
from dfs.metadata.leader.clients.format_gate import (
    FormatPermit,
    client_knows_format_6,
    refuse_older_client,
)
from dfs.metadata.leader.clients.session_owners import label_for, user_of
from dfs.metadata.leader.commit.requests import Open
from dfs.metadata.leader.commit.users import UserRestrictions
from dfs.metadata.leader.dispatch.forwarding import UNDECIDED
from dfs.metadata.leader.dispatch.local_volumes import LocalVolumes
from dfs.metadata.leader.dispatch.serving import LeaderRouter
from dfs.metadata.leader.service import VolumeService
from dfs.metadata.leader.sessions import EXCLUSIVE, READ_ONLY
from dfs.metadata.leader.view.watch_service import MAX_WATCH
from dfs.rpc import calls
from dfs.volume.block import fs_type_of
from dfs.volume.records.session_kinds import SessionKind, session_kind
from dfs.wire.methods import session_rpc
from dfs.wire.methods.session_rpc import (
    CommitReply,
    CommitRequest,
    OpenReply,
    OpenRequest,
    ResumeRequest,
    SucceedReply,
    SucceedRequest,
    TakeRequest,
)
from dfs.wire.older_callers import refusal_to_open


class SessionHandlers:
    """Labels new sessions with their owner, and checks the commits of users."""

    def __init__(
        self,
        router: LeaderRouter,
        volumes: LocalVolumes,
        free_ids: UnusedSessionIds,
        users: UserRestrictions,
        format_permit: FormatPermit,
    ) -> None:
        self._router = router
        self._volumes = volumes
        self._free_ids = free_ids
        self._users = users
        self._format_permit = format_permit

    def handlers(self) -> dict[str, Handler]:
        """The handlers by RPC name."""
        route = self._router.route
        return dict(
            [
                calls.serve(session_rpc.OPEN, self._open),
                calls.serve(session_rpc.SUCCEED, self._succeed),
                calls.serve(session_rpc.RESUME, self._resume),
                calls.serve(session_rpc.TAKE, self._take),
                calls.serve(session_rpc.COMMIT, self._commit),
                route(session_rpc.SYNC, lambda s, _: s.sync()),
                route(session_rpc.HELD, lambda s, r: s.open_orphans(r.sid, r.seq)),
                route(session_rpc.FLUSH, lambda s, r: s.flush(r.call), waits=MAX_WATCH),
                route(session_rpc.BARRIER, lambda s, r: s.barrier(r.call), waits=MAX_WATCH),
                route(session_rpc.FLUSHED, lambda s, r: s.flushed(r.sid, r.call)),
                route(session_rpc.FROZEN, lambda s, r: s.frozen(r), waits=MAX_WATCH),
                route(session_rpc.WRITING, lambda s, r: s.writing(r)),
                route(session_rpc.CLOSE, lambda s, r: s.close((r.sid,))),
                route(session_rpc.WITHDRAW, lambda s, r: s.withdraw(r.nonce)),
            ]
        )

    def _admit(
        self,
        ctx: RequestContext,
        request: OpenRequest | SucceedRequest | ResumeRequest | TakeRequest,
    ) -> str:
        """Check the client of a new session, and return the session's label."""
        refuse_older_client(ctx, self._format_permit)  # COMPAT(0.5)
        return label_for(ctx, request.volume, request.name, request.hops or 0)

    async def _open(
        self, ctx: RequestContext, request: OpenRequest, _data: memoryview
    ) -> Answer[OpenReply]:
        async def local(service: VolumeService, request: OpenRequest) -> OpenReply:
            sid = await self._free_ids.mint(service.replica)
            knows = client_knows_format_6(ctx, request.hops)
            opening = Open(sid, request.mode, request.nonce, request.name, knows_format_6=knows)
            return await service.open(opening)

        labeled = request._replace(name=self._admit(ctx, request))
        answer = await self._router.serve(ctx, session_rpc.OPEN, labeled, local)
        if _is_older_writer(ctx, request):
            await self._refuse_block_volume(ctx, request, answer)
        return answer

    async def _refuse_block_volume(
        self, ctx: RequestContext, request: OpenRequest, answer: Answer[OpenReply]
    ) -> None:
        """COMPAT(0.5): it would show the image as an ordinary file, which one `rm` destroys.

        Only this node knows the client's release, and only the leader knows the volume's
        parameters. The session is therefore opened first, and withdrawn before the client sees it.
        """
        fields, _ = answer
        reply = session_rpc.OPEN.reply.decode(fields)
        if not fs_type_of(reply.params):
            return
        withdrawal = session_rpc.WithdrawRequest(request.volume, nonce=request.nonce)
        await self._router.serve(
            ctx, session_rpc.WITHDRAW, withdrawal, lambda s, r: s.withdraw(r.nonce)
        )
        raise refusal_to_open("this block volume", ctx.release)

    async def _take(
        self, ctx: RequestContext, request: TakeRequest, _data: memoryview
    ) -> Answer[OpenReply]:
        async def local(service: VolumeService, request: TakeRequest) -> OpenReply:
            sid = await self._free_ids.mint(service.replica)
            knows = client_knows_format_6(ctx, request.hops)
            opening = Open(sid, EXCLUSIVE, request.nonce, request.name, knows_format_6=knows)
            return await service.open(opening, force=True)

        request = request._replace(name=self._admit(ctx, request))
        return await self._router.serve(ctx, session_rpc.TAKE, request, local)

    async def _succeed(
        self, ctx: RequestContext, request: SucceedRequest, _data: memoryview
    ) -> Answer[SucceedReply]:
        request = request._replace(name=self._admit(ctx, request))
        local = partial(self._open_successor, ctx, since=0)
        return await self._router.serve(ctx, session_rpc.SUCCEED, request, local)

    async def _resume(
        self, ctx: RequestContext, request: ResumeRequest, _data: memoryview
    ) -> Answer[SucceedReply]:
        request = request._replace(name=self._admit(ctx, request))
        local = partial(self._open_successor, ctx, since=request.since)
        return await self._router.serve(ctx, session_rpc.RESUME, request, local)

    async def _open_successor(
        self,
        ctx: RequestContext,
        service: VolumeService,
        request: SucceedRequest | ResumeRequest,
        *,
        since: int,
    ) -> SucceedReply:
        sid = await self._free_ids.mint(service.replica)
        before = request.before
        if (user := user_of(ctx, request.volume)) is not None:
            core = service.replica.current_term().core
            before = session_owners.own_predecessors(user, core, before)
        knows = client_knows_format_6(ctx, request.hops)
        opening = Open(sid, request.mode, request.nonce, request.name, before, since, knows)
        return await service.recover_session(opening)

    def _commit(
        self, ctx: RequestContext, request: CommitRequest, _data: memoryview
    ) -> HandlerResult[CommitReply]:
        """Handle `vol.commit`: through a callback in the common case, otherwise in a task."""
        if ctx.grants is not None:
            self._users.check(request.volume, request.txns)
        if (service := self._router.service_nowait(ctx, request.volume, request.sid)) is not None:
            later: Deferred[CommitReply] = Deferred()

            def decided(answer: CommitReply | DfsError) -> None:
                if isinstance(answer, tuple):
                    later.answer((answer, b""))
                elif isinstance(answer, UNDECIDED) and self._volumes.nursery is not None:
                    self._volumes.nursery.start_soon(self._retry_commit, later, ctx, request)
                else:
                    later.answer(answer)

            if service.commit_with_callback(request, decided):
                return later
        return self._router.serve(ctx, session_rpc.COMMIT, request, VolumeService.commit)

    async def _retry_commit(
        self, later: Deferred[CommitReply], ctx: RequestContext, request: CommitRequest
    ) -> None:
        try:
            answer = await self._router.serve(
                ctx, session_rpc.COMMIT, request, VolumeService.commit
            )
            later.answer(answer)
        except DfsError as e:
            later.answer(e)


def _is_older_writer(ctx: RequestContext, request: OpenRequest) -> bool:
    """Whether a program of release 0.5 or earlier asks to change files."""
    if client_knows_format_6(ctx, request.hops) is not False or request.mode == READ_ONLY:
        return False
    # Older nodes still maintain and mirror the volume, and a begun clone must be completed.
    kind = session_kind(request.name)
    return not kind.is_housekeeping and kind not in (SessionKind.GEO_WORKER, SessionKind.CREATION)
