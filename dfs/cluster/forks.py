"""Journal forks: two metadata nodes hold different committed entries at the same position.

Consensus rules that out as long as no node forgets its votes.  A fork therefore means that a node
was reverted to an older state, and that both sides may hold acknowledged changes.  dfs never picks
a side by itself: it stops garbage collection and reports the fork until an operator has chosen.
"""

from typing import NamedTuple

from dfs.base.ids import MAP_JOURNAL, SYSTEM_VOLUME
from dfs.cluster.map import ClusterMap

GUIDE = "docs/disaster-recovery.md"
ANY_JOURNAL = b""


class Fork(NamedTuple):
    """Evidence of a fork between two nodes, which are named by their numbers.

    With a volume id, `first` and `second` have compared that journal and found different entries.
    With `ANY_JOURNAL`, `first` was reverted and has voted since, and `second` may hold the only
    copy of the entries that `first` forgot.
    """

    volume: bytes
    first: int
    second: int

    def is_open(self, m: ClusterMap) -> bool:
        """Whether the fork still matters: removing a node from the cluster discards its side."""
        sides = {self.second} if self.volume == ANY_JOURNAL else {self.first, self.second}
        return not any(number in sides for number, _ in m.removed)

    def describe(self, m: ClusterMap) -> str:
        """What happened, its consequences and the next step."""
        first = m.name_of(self.first)
        second = m.name_of(self.second)
        if self.volume == ANY_JOURNAL:
            return (
                f"{first} was reverted to an older state and has voted since, so acknowledged"
                f" changes may exist only on {second}. The metadata daemon of {second} stays"
                " stopped to preserve them, and garbage collection is suspended. Keep the data"
                f" directories of {second} and follow 'A forked journal' in {GUIDE}"
            )
        names: dict[bytes, str] = {
            MAP_JOURNAL: "the cluster map",
            SYSTEM_VOLUME: "the system volume",
        }
        journal = names.get(self.volume, f"volume {self.volume.hex()}")
        return (
            f"the journal of {journal} has forked: {first} and {second} hold different committed"
            " entries. Neither overwrites the other, and garbage collection is suspended. Keep"
            f" the data directories of both and follow 'A forked journal' in {GUIDE}"
        )
