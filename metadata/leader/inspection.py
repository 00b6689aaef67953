"""Serves monitoring from the local replicas of volumes.

These requests open no session, elect no leader and write nothing, so polling cannot disturb a
volume. In return, a reply may be out of date.
"""

from collections.abc import Callable

import trio

from dfs.base.clock import Clock
from dfs.env import Answer, Handler, RequestContext
from dfs.errors import DfsError, NotHome, to_wire
from dfs.metadata.leader.deletion import client_sessions
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.usage import UsageReader
from dfs.rpc import calls
from dfs.volume.grants.host_fences import host_fences
from dfs.wire.methods import volume_rpc
from dfs.wire.methods.volume_rpc import (
    FencesReply,
    PeekReply,
    PeekRequest,
    ReplicaFences,
    ReplicaSummary,
    SummariesReply,
    SummarizedSession,
    VolumesRequest,
)


class VolumeInspector:
    """Answers `vol.peek`, `vol.summaries` and `vol.fences`."""

    def __init__(
        self, find: Callable[[bytes], VolumeReplica | None], usage: UsageReader, clock: Clock
    ) -> None:
        self._find = find
        self._usage = usage
        self._clock = clock

    def handlers(self) -> dict[str, Handler]:
        """The handlers by RPC name."""
        return dict(
            [
                calls.serve(volume_rpc.PEEK, self._peek),
                calls.serve(volume_rpc.SUMMARIES, self._summaries),
                calls.serve(volume_rpc.FENCES, self._fences),
            ]
        )

    def _replica(self, volume: bytes) -> VolumeReplica:
        replica = self._find(volume)
        if replica is None:
            raise NotHome(f"this node has no replica of volume {volume.hex()}")
        return replica

    async def _peek(
        self, _ctx: RequestContext, request: PeekRequest, _data: memoryview
    ) -> Answer[PeekReply]:
        replica = self._replica(request.volume)
        core = await replica.local_core()
        found = replica.entries_after(max(request.have, core.covered), core.seq) or ()
        return PeekReply(core.seq, covered=core.covered, root=core.root, entries=found), b""

    async def _summaries(
        self, _ctx: RequestContext, request: VolumesRequest, _data: memoryview
    ) -> Answer[SummariesReply]:
        found: dict[bytes, ReplicaSummary] = {}

        async def summarize(volume: bytes) -> None:
            try:
                replica = self._replica(volume)
                usage = volume_rpc.USAGE.reply.encode(await self._usage.read_local(replica))
                found[volume] = ReplicaSummary(usage, sessions=self._sessions(replica), error=None)
            except DfsError as e:
                found[volume] = ReplicaSummary(usage=None, sessions=(), error=to_wire(e))

        async with trio.open_nursery() as nursery:
            for volume in request.volumes:
                nursery.start_soon(summarize, volume)
        return SummariesReply(tuple(found[volume] for volume in request.volumes)), b""

    async def _fences(
        self, _ctx: RequestContext, request: VolumesRequest, _data: memoryview
    ) -> Answer[FencesReply]:
        rows: list[ReplicaFences] = []
        for volume in request.volumes:
            try:
                core = await self._replica(volume).local_core()
            except DfsError as e:
                rows.append(ReplicaFences(fences=(), readers=(), error=to_wire(e)))
                continue
            fences = host_fences(core.params).values()
            active = tuple((fence.host, fence.seq) for fence in fences if fence.active)
            readers = tuple(s.name for s in core.sessions.values() if not s.writes)
            rows.append(ReplicaFences(fences=active, readers=readers, error=None))
        return FencesReply(tuple(rows)), b""

    def _sessions(self, replica: VolumeReplica) -> tuple[SummarizedSession, ...]:
        """The open sessions. Only the leader knows when it last heard from each."""
        if (term := replica.term) is None:
            return ()
        now = self._clock.monotonic()
        core = term.core
        return tuple(
            SummarizedSession(
                sid=session.sid,
                name=session.name,
                mode=session.mode,
                idle=term.recall.timers.last_seen_ago(session.sid, now),
                has_write_lease=session.sid in core.leases.writers,
                transactions=session.commits,
            )
            for session in client_sessions(core.sessions.values())
        )
