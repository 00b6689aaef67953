"""The entry point of the driver, which assembles its services."""

from dataclasses import replace
from pathlib import Path

import trio

from dfs.csi.addresses import keep_addresses_known
from dfs.csi.identity import IdentityService
from dfs.csi.named_locks import NamedLocks
from dfs.csi.node import NodeLocation, NodeService
from dfs.csi.oversized import ALLOW_OVERSIZE, OversizePolicy
from dfs.csi.restores.bindings import follow_bindings
from dfs.csi.restores.filling import ClaimRestores
from dfs.csi.server import serve, socket_of
from dfs.csi.snapshots import SnapshotController
from dfs.csi.volumes import VolumeController
from dfs.mountservice.client import MountService
from dfs.rpc import known_addresses


async def run(
    endpoint: str,
    file: Path,
    mounts: Path,
    location: NodeLocation,
    oversize: OversizePolicy = ALLOW_OVERSIZE,
    restores: ClaimRestores | None = None,
) -> None:
    """Serve until cancelled.  `file` is the cluster file, and `mounts` the service's socket."""
    locks = NamedLocks()
    socket = socket_of(endpoint)
    # The socket's directory is the driver's own under kubelet's, and lives as long as the node.
    location = replace(location, zone_file=location.zone_file or Path(f"{socket}.zone"))
    services = (
        IdentityService(),
        VolumeController(file, locks, oversize, restores),
        SnapshotController(file, locks),
        NodeService(file, MountService(mounts), locks, location),
    )
    known_addresses.share_beside(mounts)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_addresses_known, file)
        if restores is not None and restores.cluster is not None:
            nursery.start_soon(follow_bindings, file, restores.claims, restores.cluster)
        await serve(socket, services)
