"""The driver as a program: its parts put together."""

from dataclasses import replace
from pathlib import Path

from dfs.csi.identity import Identity
from dfs.csi.node import Node, Place
from dfs.csi.server import serve, socket_of
from dfs.csi.snapshots import Snapshots
from dfs.csi.turns import Turns
from dfs.csi.volumes import Volumes
from dfs.mountservice.client import MountService


async def run(endpoint: str, file: Path, mounts: Path, place: Place) -> None:
    """Serve until cancelled; `file`: of the cluster, `mounts`: the mount service's socket."""
    turns, socket = Turns(), socket_of(endpoint)
    # The socket's directory is the driver's own under kubelet's, and lives as long as the node.
    place = replace(place, zone_file=place.zone_file or Path(f"{socket}.zone"))
    parts = (
        Identity(),
        Volumes(file, turns),
        Snapshots(file, turns),
        Node(file, MountService(mounts), turns, place),
    )
    await serve(socket, parts)
