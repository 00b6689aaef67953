"""Serves monitoring from the local replicas of volumes.

These requests open no session, elect no leader and write nothing, so polling cannot disturb a
volume. In return, a reply may be out of date.
"""

from collections.abc import Callable
from typing import Any

import trio

from dfs.base.clock import Clock
from dfs.env import Handler, Reply, RequestContext
from dfs.errors import DfsError, NotHome, to_wire
from dfs.metadata.leader.deletion import client_sessions
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.usage import UsageReader
from dfs.volume.grants.host_fences import host_fences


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
        return {
            "vol.peek": self._peek,
            "vol.summaries": self._summaries,
            "vol.fences": self._fences,
        }

    def _replica(self, volume: bytes) -> VolumeReplica:
        replica = self._find(volume)
        if replica is None:
            raise NotHome(f"this node has no replica of volume {volume.hex()}")
        return replica

    async def _peek(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, have = args
        replica = self._replica(volume)
        core = await replica.local_core()
        found = replica.entries_after(max(have, core.covered), core.seq) or ()
        return (core.seq, core.covered, core.root, found), b""

    async def _summaries(
        self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        found: dict[bytes, tuple[Any, ...]] = {}

        async def summarize(volume: bytes) -> None:
            try:
                replica = self._replica(volume)
                found[volume] = await self._usage.read_local(replica), self._sessions(replica), None
            except DfsError as e:
                found[volume] = None, (), to_wire(e)

        async with trio.open_nursery() as nursery:
            for volume in args[0]:
                nursery.start_soon(summarize, volume)
        return (tuple(found[volume] for volume in args[0]),), b""

    async def _fences(
        self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        rows: list[tuple[Any, ...]] = []
        for volume in args[0]:
            try:
                core = await self._replica(volume).local_core()
            except DfsError as e:
                rows.append(((), (), to_wire(e)))
                continue
            fences = host_fences(core.params).values()
            active = tuple((fence.host, fence.seq) for fence in fences if fence.active)
            readers = tuple(s.name for s in core.sessions.values() if not s.writes)
            rows.append((active, readers, None))
        return (tuple(rows),), b""

    def _sessions(self, replica: VolumeReplica) -> tuple[tuple[Any, ...], ...]:
        """The open sessions. Only the leader knows when it last heard from each."""
        if (term := replica.term) is None:
            return ()
        now = self._clock.monotonic()
        core = term.core
        return tuple(
            (
                session.sid,
                session.name,
                session.mode,
                term.recall.timers.last_seen_ago(session.sid, now),
                session.sid in core.leases.writers,
                session.commits,
            )
            for session in client_sessions(core.sessions.values())
        )
