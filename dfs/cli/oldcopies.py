"""Warns when restored data has a different replication factor than its volume has now."""

from typing import TYPE_CHECKING

from dfs.cli.context import warn
from dfs.cli.volumelist import copies_in_words

if TYPE_CHECKING:
    from dfs.client.connect import Cluster
    from dfs.client.registry import Registry
    from dfs.client.states import State


async def copies_in_state(volumes: "Registry", volume: str, state: "State") -> int:
    """Return the replication factor at a restore point; 0 means the cluster's default."""
    from dfs.client.data.replication import read_copies
    from dfs.client.session.fixed import FixedSession

    info, deadline = await volumes.find(volume), volumes.session.deadline
    return await read_copies(
        FixedSession(
            volumes.cluster, info.volume_id, info.params, state.root, state.seq, deadline=deadline
        )
    )


def warn_of_old_copies(cluster: "Cluster", volume: str, then: int, now: int) -> None:
    """Warn if data that was written with `then` copies is back in a volume that asks for `now`."""
    then, now = then or cluster.get_map().n, now or cluster.get_map().n
    if then != now:
        warn(
            f"the data of that restore point has {copies_in_words(then)}, but volume {volume} "
            f"keeps {now}: run `dfs volume set --copies {now} {volume}` to adjust it"
        )
