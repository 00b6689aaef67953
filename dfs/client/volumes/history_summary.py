"""Asks the garbage collector what the histories of volumes hold, and how far back they reach."""

from dataclasses import dataclass
from functools import partial

from dfs.client.cluster.own_grants import lacks_history
from dfs.client.connect import Cluster
from dfs.errors import DfsError, Forbidden, UnknownMethod
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.volume.history_budget import HistoryUsage
from dfs.wire.methods import gc_rpc

TIMEOUT = 3.0  # seconds for the collector's reply


@dataclass(frozen=True, slots=True)
class HistorySummary:
    """A `HistoryUsage` as reports and JSON show it. Dates are in ns."""

    points: int
    chunk_bytes: int
    metadata_bytes: int
    budget: int | None  # None if there is none
    auto_budget: int
    oldest: int | None  # None without restore points
    complete_since: int | None  # None if the policy is met

    @classmethod
    def of(cls, usage: HistoryUsage) -> HistorySummary:
        """Convert the collector's record."""
        return cls(
            points=usage.points,
            chunk_bytes=usage.chunk_bytes,
            metadata_bytes=usage.metadata_bytes,
            budget=usage.budget or None,
            auto_budget=usage.auto_budget,
            oldest=usage.oldest or None,
            complete_since=usage.complete_since or None,
        )

    @property
    def total_bytes(self) -> int:
        """The bytes that count towards the budget."""
        return self.chunk_bytes + self.metadata_bytes


async def read_summaries(
    cluster: Cluster, address: str, volume_id: bytes = b""
) -> dict[bytes, HistorySummary]:
    """Ask one metadata node about a volume, or about all. The keys are volume IDs."""
    request = gc_rpc.GcHistoryRequest(volume=volume_id)
    reply, _ = await calls.call(cluster.rpc, address, gc_rpc.HISTORY, request, timeout=TIMEOUT)
    return {usage.volume_id: HistorySummary.of(usage) for usage in reply.usages}


async def find_summary(cluster: Cluster, volume_id: bytes) -> HistorySummary | str:
    """Return the summary of one volume, or the reason why it is unknown."""
    if await lacks_history(cluster, volume_id):
        return "the user's grant does not include the history: ask an operator for `+history`"
    addresses = [node.metadata_addr for node in cluster.get_map().nodes if node.metadata_addr]
    answers = await all_answers(addresses, partial(read_summaries, cluster, volume_id=volume_id))
    reason = "no GC cycle has counted it yet"
    for answer in answers.values():
        if isinstance(answer, UnknownMethod):  # COMPAT(0.5)
            reason = "the metadata nodes need release 0.6 to count it"
        elif isinstance(answer, Forbidden):
            reason = str(answer)
        elif isinstance(answer, DfsError):
            reason = f"the garbage collector has not reported it, and a node has failed: {answer}"
        elif volume_id in answer:
            return answer[volume_id]
    return reason
