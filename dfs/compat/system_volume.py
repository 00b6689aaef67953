"""COMPAT(0.1): the check whether a new node would join a cluster that already has data."""

from dfs.admin.nodes import endpoint, has_journal
from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster.map import METADATA, ClusterMap, ClusterNode
from dfs.rpc.hedging import all_answers


async def somebody_serves(cluster: ClusterMap, newcomer: ClusterNode) -> str | None:
    """Return the name of another replica that replies and has the system volume's journal."""
    others = [n for n in cluster.volume_replicas(SYSTEM_VOLUME) if n != newcomer.number]
    async with endpoint(cluster) as rpc:
        answers = await all_answers(
            others, lambda n: has_journal(rpc, cluster.address(METADATA, n), SYSTEM_VOLUME)
        )
    return min((cluster.name_of(n) for n in answers if answers[n] is True), default=None)
