"""A metadata node's part in gossip, which reports liveness and spreads newer maps.

Liveness orders a coordinator's requests, triggers hint delivery and wakes anti-entropy. It never
changes placement. If gossip shows a later start of this same node, this process stops.
"""

from collections.abc import Callable

from dfs.cluster.map import CHUNK, METADATA
from dfs.daemon import membership
from dfs.env import Env
from dfs.gossip.effects import MemberSnapshot
from dfs.rpc.mapkeeper import MapKeeper


class MetadataPresence(membership.DaemonMembership):
    """Connects gossip to the map keeper, and to the workers that wait for nodes to return."""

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
        silent: Callable[[], bool] = bool,
    ) -> None:
        """`boot` is higher at every start; `returned(node)`: a metadata node is alive again."""
        super().__init__(
            env, number, METADATA, keeper, boot=boot, load=load, silent=silent, on_duplicate=usurped
        )
        self._number = number
        self._returned = returned

    def is_up(self, node: int) -> bool:
        """Whether metadata node `node` answers, as far as is known; always true for this one."""
        return node == self._number or self.gossip.is_up(node, METADATA)

    def lacks_chunkserver(self, node: int) -> bool:
        """Whether chunkserver `node` is dead or has left, as far as is known."""
        return self.gossip.status(node, CHUNK) == "dead"

    def _status(self, member: MemberSnapshot, old: str, new: str) -> None:
        """Handle a change of status. An unnoticed restart arrives as "alive" to "alive"."""
        if member.role == METADATA and member.number != self._number and new == "alive":
            self._returned(member.number)
