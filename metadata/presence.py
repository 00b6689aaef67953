"""A metadata node's part in the gossip: it is seen, sees who is alive, and hears of newer maps.

Liveness orders whom a coordinator asks, sends hints on their way and wakes anti-entropy; it never
changes where anything belongs.  A later life of this very node, seen anywhere, ends this one.
"""

from collections.abc import Callable

from dfs.cluster.map import CHUNK, METADATA
from dfs.daemon import membership
from dfs.env import Env
from dfs.gossip.effects import MemberSnapshot
from dfs.rpc.mapkeeper import MapKeeper


class MetadataPresence(membership.DaemonMembership):
    """The gossip, connected with the map keeper and with those who want to know of returns."""

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        *,
        boot: int,
        load: Callable[[], float],
        returned: Callable[[int], None],
        usurped: Callable[[str], None],
    ) -> None:
        """`boot` is higher at every start; `returned(node)`: a metadata node is alive again."""
        super().__init__(env, number, METADATA, keeper, boot=boot, load=load, on_duplicate=usurped)
        self._number = number
        self._returned = returned

    def is_up(self, node: int) -> bool:
        """Whether metadata node `node` answers, as far as is known; always true for this one."""
        return node == self._number or self.gossip.is_up(node, METADATA)

    def lacks_chunkserver(self, node: int) -> bool:
        """Whether chunkserver `node` is dead or has left, as far as is known."""
        return self.gossip.status(node, CHUNK) == "dead"

    def _status(self, member: MemberSnapshot, old: str, new: str) -> None:
        """Also a restart that nobody missed is told: as "alive" to "alive"."""
        if member.role == METADATA and member.number != self._number and new == "alive":
            self._returned(member.number)
