"""What a change of members could not bring along, since no server has it."""

import logging

from dfs.admin.nodes import statuses
from dfs.base.formatting import count
from dfs.client.connect import Cluster
from dfs.cluster.map import ClusterMap

log = logging.getLogger(__name__)


async def report_lost_chunks(cluster: Cluster, newest: ClusterMap) -> None:
    """Say what no change of members could bring along."""
    answers = await statuses(cluster.rpc, newest)
    lost = [
        f"{newest.node(number).name} is missing {count(answer['lost'], 'chunk')}"
        for (number, _), answer in sorted(answers.items())
        if isinstance(answer, dict) and answer.get("lost")
    ]
    if lost:
        log.warning(
            f"no server has an intact replica of some data ({', '.join(lost)}); it was lost "
            "before this change: `dfs fsck --lost` lists the files"
        )
