"""Mutants of the `discard` worker, each without one of the rules that prevent data loss."""

from collections.abc import Sequence

from dfs.cluster.map import METADATA, ClusterMap
from dfs.metadata.sync.discard import Discard


class DuringTransitions(Discard):
    """Discards data during a transition, although pushes or reads still need it."""

    def rule_complete(self, cluster: ClusterMap) -> bool:
        return True

    def foreign_now(self, cluster: ClusterMap, partition: int) -> bool:
        """Consider only the new replicas."""
        return self.sync.me not in cluster.replicas(METADATA, partition)


class OneHomeLacksIt(Discard):
    """Discards a blob as soon as most of its replicas have it."""

    def rule_everywhere(self, held: Sequence[bool]) -> bool:
        """Accept one replica without the blob."""
        return sum(held) >= len(held) - 1
