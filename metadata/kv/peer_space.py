"""Tracks which peers' disks are nearly full, so that users' values cannot fill a majority.

A replica never refuses a merge for this reason, because reads must be able to repair it. It marks
its replies instead, and the coordinator refuses the next values.
"""

from collections.abc import Callable
from functools import partial

from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Env
from dfs.errors import DfsError, DiskFull
from dfs.metadata.kv.outbox import BatchAnswer
from dfs.rpc import calls
from dfs.wire.methods import reg_rpc

RECHECK = 2.0  # seconds after which a nearly full peer is asked again


class PeerSpace:
    """One coordinator's knowledge."""

    def __init__(self, env: Env, number: int, get_map: Callable[[], ClusterMap]) -> None:
        self._env = env
        self._number = number
        self._get_map = get_map
        self._asked_at: dict[int, float] = {}  # by nearly full peer

    def note(self, node: int, answer: BatchAnswer) -> None:
        """Learn from a `reg.batch` with writes. A peer that does not answer takes no writes."""
        reply, _ = (None, b"") if isinstance(answer, DfsError) else answer
        if reply is not None and reply.is_nearly_full:
            self._asked_at[node] = self._env.clock.monotonic()
        elif self._asked_at:
            self._asked_at.pop(node, None)

    def check(self, partition: int) -> None:
        """Raise `DiskFull` unless a majority of a partition's replicas has room."""
        if not self._asked_at:
            return
        cluster = self._get_map()
        now = self._env.clock.monotonic()
        replicas = cluster.replicas(METADATA, partition)
        full = [node for node in replicas if node in self._asked_at]
        for node in full:
            if now >= self._asked_at[node] + RECHECK:
                self._asked_at[node] = now
                calls.call_with_callback(
                    self._env.rpc,
                    cluster.address(METADATA, node),
                    reg_rpc.BATCH,
                    reg_rpc.RegBatchRequest(from_node=self._number, requests=()),
                    timeout=RECHECK,
                    on_reply=partial(self.note, node),
                    epoch=cluster.epoch,
                )
        if full and 2 * len(full) >= len(replicas):
            raise DiskFull(
                f"the disks of {', '.join(map(cluster.name_of, full))} are nearly full, and the"
                " rest is kept for volumes; delete keys or add capacity"
            )
