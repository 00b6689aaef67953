"""Reads the sessions of a user's own volumes, because only operators get `vol.summaries`."""

import trio

from dfs.client.check.clients import list_clients
from dfs.client.connect import Cluster
from dfs.client.registry import CREATED, VolumeInfo
from dfs.client.session.naming import SessionNameParts
from dfs.client.volumes.user_access import granted_volumes
from dfs.errors import DfsError
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.replicas import TIMEOUT
from dfs.monitor.volumes import PARALLEL, SESSION_TIMEOUT


async def read_granted_sessions(cluster: Cluster, seen: ClusterObservation) -> None:
    """Fill in `seen.granted_sessions`. Raises `DfsError` if the grants cannot be read."""
    limit = trio.CapacityLimiter(PARALLEL)

    async def read(info: VolumeInfo) -> None:
        try:
            async with limit:
                clients = await list_clients(cluster, info, timeout=TIMEOUT)
        except DfsError as e:
            seen.failures[info.name] = e
            return
        for client in clients:
            if client.last_contact is not None and client.last_contact <= SESSION_TIMEOUT:
                name = SessionNameParts(client.program, client.host, client.pid, client.since_ns)
                seen.granted_sessions.append((info.name, name))

    granted = await granted_volumes(cluster, timeout=TIMEOUT) or {}
    async with trio.open_nursery() as nursery:
        for name, volume_id in granted.items():
            nursery.start_soon(read, VolumeInfo(name, volume_id, CREATED, {}))
