"""Names the volumes that may need cleaning to the nodes that keep their sums.

The collector sees only whether a chunk is in use, and not how much of it. It does know which
volumes have changed and are large enough to matter, so that no other node has to poll them.
"""

import logging
from collections.abc import Callable, Mapping, Sequence

import trio

from dfs.client.backup.following import ReceiveRecord
from dfs.client.connect import Cluster
from dfs.client.registry import CREATED, SEALED_KEY, VolumeInfo
from dfs.client.volumes.links import is_mirror
from dfs.cluster.map import METADATA
from dfs.env import Priority
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.volume import ageing
from dfs.volume.dead_space import ALLOWANCE
from dfs.wire.methods import sums_rpc
from dfs.wire.volume_fields import ReplicaRequest

log = logging.getLogger(__name__)

REPEAT = 30  # cycles after which an unchanged volume is named again, since its node may restart
TIMEOUT = 5.0  # seconds for a request
PARALLEL = 16


def candidates(
    volumes: Sequence[VolumeInfo],
    heads: Mapping[bytes, tuple[bytes, bytes]],
    earlier_heads: Mapping[bytes, tuple[bytes, bytes]],
    families: Mapping[bytes, int],
    tree_bytes: Callable[[bytes], int],
    cycle: int,
) -> list[bytes]:
    """Select the volumes. `heads`, `families` and `tree_bytes` are as in `RefCounts`."""
    found = []
    for info in volumes:
        volume = info.volume_id
        root, _ = heads.get(volume, (b"", b""))
        is_due = heads.get(volume) != earlier_heads.get(volume) or cycle % REPEAT == 0
        if is_due and may_rewrite(info, root):
            family = info.params.get("salt", b"")
            if families.get(family, 0) > ALLOWANCE or tree_bytes(family) > ageing.MAX_STRAY:
                found.append(volume)
    return found


def may_rewrite(info: VolumeInfo, root: bytes) -> bool:
    """Whether the cluster may change the extents of a volume whose newest tree is `root`."""
    params = info.params
    if info.state != CREATED or SEALED_KEY in params or is_mirror(info.volume_id, params):
        return False
    return root != ReceiveRecord.of(params).root  # The next stream would take it for changed.


async def request_cleaning(cluster: Cluster, volumes: Sequence[bytes]) -> None:
    """Send `sums.clean` for each volume to its first replica that answers."""
    current = cluster.get_map()
    limit = trio.CapacityLimiter(PARALLEL)
    failed: set[int] = set()

    async def request(volume: bytes) -> None:
        async with limit:
            for node in current.volume_replicas(volume):
                if node not in failed and await is_accepted(node, volume):
                    return

    async def is_accepted(node: int, volume: bytes) -> bool:
        address = current.address(METADATA, node)
        try:
            await calls.call(
                cluster.rpc,
                address,
                sums_rpc.CLEAN,
                ReplicaRequest(volume),
                timeout=TIMEOUT,
                priority=Priority.BACKGROUND,
            )
        except DfsError as e:
            log.info("node %s does not look for dead space: %s", current.name_of(node), e)
            failed.add(node)
            return False
        return True

    async with trio.open_nursery() as nursery:
        for volume in volumes:
            nursery.start_soon(request, volume)
