"""The homes of a stripe's fragments, and which sets of fragments make it safe."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping

from dfs.base.gc_epochs import gc_epoch_of
from dfs.base.ids import Scheme, scheme_of
from dfs.cluster import chunk_replicas
from dfs.cluster.map import ClusterMap
from dfs.errors import Busy, InvalidArgument, NoQuorum
from dfs.rpc.mapkeeper import MapKeeper


class StripeQuorum:
    """The write quorum of a stripe in one map: k fragments remain after the loss of any host."""

    def __init__(self, cluster: ClusterMap, stripe_id: bytes) -> None:
        self.scheme = stripe_scheme(stripe_id)
        self.homes = chunk_replicas.replicas_of(cluster, stripe_id)  # by fragment index
        self._hosts = [cluster.host_of(node) for node in self.homes]

    def survives_host_loss(self, indexes: Collection[int]) -> bool:
        """Whether k of these fragments remain, whichever host is lost."""
        per_host = Counter(self._hosts[i] for i in indexes)
        return len(indexes) - max(per_host.values(), default=0) >= self.scheme.k

    def is_met(self, indexes: Collection[int]) -> bool:
        """Whether these fragments suffice. A cluster with too few hosts must store all of them."""
        return len(indexes) == self.scheme.width or self.survives_host_loss(indexes)

    def gc_epoch(self, gc_cycles: Mapping[int, int]) -> int:
        """The newest GC epoch that a quorum has, given each stored fragment's cycle; else -1."""
        for cycle in sorted(set(gc_cycles.values()), reverse=True):
            if self.is_met([i for i, known in gc_cycles.items() if known >= cycle]):
                return gc_epoch_of(cycle) if cycle else 0
        return -1


class RenewalQuorum(StripeQuorum):
    """The quorum for keeping a stripe that was written earlier: any k fragments.

    If the garbage collector deletes the others in the meantime, the servers rebuild them.
    """

    def is_met(self, indexes: Collection[int]) -> bool:
        """Whether the stripe can be read from these fragments."""
        return len(indexes) >= self.scheme.k


def stripe_scheme(stripe_id: bytes) -> Scheme:
    """The scheme of a stripe. Raises `InvalidArgument` for a replicated chunk."""
    scheme = scheme_of(stripe_id)
    if scheme is None:
        raise InvalidArgument(f"chunk {stripe_id.hex()[:16]} is not erasure-coded")
    return scheme


async def require_homes(get_map: Callable[[], ClusterMap], stripe_id: bytes) -> None:
    """Fetch a newer map if this one does not place the stripe yet. Raises `NoQuorum`."""
    while not chunk_replicas.replicas_of(get_map(), stripe_id):
        text = f"the cluster map has no placement for erasure coding {scheme_of(stripe_id)}"
        if not isinstance(get_map, MapKeeper):
            raise NoQuorum(text)
        try:
            await get_map.catch_up(get_map().epoch + 1)
        except Busy as e:
            raise NoQuorum(f"{text}, and no node has supplied a newer map") from e
