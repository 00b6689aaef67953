"""What the driver does about a claim that is larger than the whole cluster."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from dfs.admin.status import ask_daemons
from dfs.base.formatting import human_size
from dfs.base.ids import Redundancy
from dfs.client.connect import Cluster
from dfs.csi.refusal import Refused
from dfs.monitor.health.claim_checks import cluster_capacity

log = logging.getLogger(__name__)

WarnClaim = Callable[[str, str], Awaitable[None]]  # takes NAMESPACE/NAME and a message


@dataclass(frozen=True, slots=True)
class OversizePolicy:
    """Refuses such claims, or warns about them. The default does neither."""

    refuse: bool = False
    warn: WarnClaim | None = None

    async def check(self, cluster: Cluster, claim: str, size: int, copies: Redundancy) -> None:
        """Judge a claim that is about to get `size` bytes. Raises `Refused`."""
        if not size or not (self.refuse or self.warn):
            return
        node_map, _, status = await ask_daemons(cluster)
        capacity = cluster_capacity(node_map, status, copies)
        if not capacity and self.refuse:
            raise Refused("UNAVAILABLE", "no chunkserver reports any space: run `dfs health`")
        if not 0 < capacity < size:
            return
        message = (
            f"the claim asks for {human_size(size)}, but the whole dfs cluster can hold only"
            f" {human_size(capacity)} of its data: ask for less, or add disks"
        )
        if self.refuse:
            raise Refused("OUT_OF_RANGE", message)
        log.warning("%s: %s", claim or "a volume", message)
        if self.warn and "/" in claim:
            await self.warn(claim, message)


ALLOW_OVERSIZE = OversizePolicy()
