"""Advances the cluster's GC cycle to that of a volume or a daemon, which cannot go back.

They can be ahead after a forced recovery of the system volume, and a volume also if an old
checkpoint has a label `round`. A skipped cycle is as safe as one whose collector died early.
"""

from dfs.base.gc_epochs import CYCLE_BASE
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.connect import Cluster
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import open_session
from dfs.volume.records.session_kinds import WorkerName

MAX_CYCLE = CYCLE_BASE // 2  # It leaves enough later cycles whose epochs fit into 63 bits.


async def skip_to_cycle(cluster: Cluster, number: int) -> bool:
    """Make the next GC cycle a later one than `number`. Returns False if that is too large."""
    if number > MAX_CYCLE:
        return False
    # A leader begins a given cycle only while its volume has a writer.
    async with open_session(cluster, SYSTEM_VOLUME, name=WorkerName.COLLECTOR):
        await force_checkpoint(cluster, SYSTEM_VOLUME, number)
    return True
