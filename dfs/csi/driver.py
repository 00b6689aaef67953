"""The driver as a program: its parts put together."""

from dataclasses import replace
from pathlib import Path

from dfs.csi.identity import IdentityService
from dfs.csi.named_locks import NamedLocks
from dfs.csi.node import NodeLocation, NodeService
from dfs.csi.server import serve, socket_of
from dfs.csi.snapshots import SnapshotController
from dfs.csi.volumes import VolumeController
from dfs.mountservice.client import MountService


async def run(endpoint: str, file: Path, mounts: Path, place: NodeLocation) -> None:
    """Serve until cancelled; `file`: of the cluster, `mounts`: the mount service's socket."""
    turns, socket = NamedLocks(), socket_of(endpoint)
    # The socket's directory is the driver's own under kubelet's, and lives as long as the node.
    place = replace(place, zone_file=place.zone_file or Path(f"{socket}.zone"))
    parts = (
        IdentityService(),
        VolumeController(file, turns),
        SnapshotController(file, turns),
        NodeService(file, MountService(mounts), turns, place),
    )
    await serve(socket, parts)
