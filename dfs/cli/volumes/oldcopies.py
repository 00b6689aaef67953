"""Warns when restored data is not stored with the redundancy that its volume asks for."""

from typing import TYPE_CHECKING

from dfs.base.ids import scheme_in
from dfs.cli.common.invocation import warn
from dfs.cli.volumes.volumelist import copies_in_words
from dfs.volume.redundancy import as_option

if TYPE_CHECKING:
    from dfs.client.connect import Cluster
    from dfs.client.registry import Registry
    from dfs.client.states import State


async def copies_in_state(volumes: "Registry", volume: str, state: "State") -> int:
    """Return the redundancy class at a restore point; 0 means the cluster's default."""
    from dfs.client.data.replication import read_copies
    from dfs.client.session.view.fixed import FixedSession

    info = await volumes.find(volume)
    deadline = volumes.session.deadline
    return await read_copies(
        FixedSession(
            volumes.cluster, info.volume_id, info.params, state.root, state.seq, deadline=deadline
        )
    )


def warn_of_old_copies(cluster: "Cluster", volume: str, then: int, now: int) -> None:
    """Warn if data of the class `then` is back in a volume that asks for `now`."""
    then = then or cluster.get_map().n
    now = now or cluster.get_map().n
    if then != now:
        warn(
            f"the data of that restore point has {copies_in_words(then)}, but volume {volume} "
            f"keeps {scheme_in(now) or now}: run `dfs volume set {as_option(now)} {volume}` to "
            "adjust it"
        )


def warn_if_too_small(receiver: "Cluster") -> None:
    """Warn if a cluster has accepted erasure-coded data that its hosts cannot spread safely."""
    from dfs.cluster.erasure.stripes import refusal

    current = receiver.get_map()
    for scheme in current.schemes:
        if reason := refusal(current.stripe_servers(scheme), scheme):
            warn(
                f"{reason}; the receiving cluster stores such data anyway, but may lose it with one"
                " host: add hosts or disks, or convert it with `dfs volume set --copies N`"
            )
