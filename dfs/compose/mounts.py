"""Finds the mounts of all volumes, and makes them commit their writes."""

from pathlib import Path

import trio

from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.client.opening import registry
from dfs.client.registry import CREATED
from dfs.client.session.requests.flushing import LEADER_WAIT, flush_sessions
from dfs.client.session.router import VolumeRouter
from dfs.compose.coordinator import PartialFlush
from dfs.errors import DfsError, NoQuorum, from_wire
from dfs.monitor.replicas import TIMEOUT
from dfs.monitor.volumes import SESSION_TIMEOUT
from dfs.rpc import calls
from dfs.volume.records.session_kinds import SessionKind, session_kind
from dfs.wire.methods import session_rpc, volume_rpc

PARALLEL = 16  # volumes


async def flush_mounts(cluster_file: Path) -> dict[str, bool]:
    """Return whether each live mount, by session name, has committed its earlier writes.

    Raises `PartialFlush` if a volume is unavailable, and `DfsError` if the cluster is.
    """
    mounts: dict[str, bool] = {}
    errors: list[DfsError] = []
    limit = trio.CapacityLimiter(PARALLEL)

    async def flush(volume: bytes) -> None:
        try:
            async with limit:
                mounts.update(await _flush_volume(cluster, volume))
        except DfsError as e:
            errors.append(e)

    async with reached(cluster_file, name="wait-for-mounts") as cluster:
        async with registry(cluster, mode="ro") as opened:
            volumes = await opened.list()
        async with trio.open_nursery() as nursery:
            for info in volumes:
                if info.state == CREATED:
                    nursery.start_soon(flush, info.volume_id)
    if errors:
        raise PartialFlush(errors[0], mounts)
    return mounts


async def _flush_volume(cluster: Cluster, volume: bytes) -> dict[str, bool]:
    unconfirmed = await flush_sessions(cluster, volume, deadline=TIMEOUT)
    router = VolumeRouter(cluster, volume)

    async def find_leader() -> int:  # A question about an old flush names it.
        request = session_rpc.FlushRequest(volume=volume, call=1)
        reply = await router.ask_any(session_rpc.FLUSH, request, timeout=TIMEOUT, waits=LEADER_WAIT)
        return reply.leader

    leader = await find_leader()  # Only the leader knows the sessions. Other replicas report none.
    address = cluster.get_map().node(leader).metadata_addr
    request = volume_rpc.VolumesRequest(volumes=(volume,))
    reply, _ = await calls.call(
        cluster.rpc, address, volume_rpc.SUMMARIES, request, timeout=TIMEOUT
    )
    (summary,) = reply.volumes
    if summary.error:
        raise from_wire(*summary.error)
    if not summary.sessions and await find_leader() != leader:
        raise NoQuorum(f"the leader of volume {volume.hex()} has just changed")
    return {
        session.name: session.name not in unconfirmed
        for session in summary.sessions
        if session_kind(session.name) is SessionKind.MOUNT
        and session.idle is not None
        and session.idle <= SESSION_TIMEOUT
    }
