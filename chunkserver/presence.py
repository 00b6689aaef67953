"""A chunkserver in the gossip: it is seen, hears of newer maps and of servers that return."""

from collections.abc import Callable

from dfs.chunkserver.catchup import CatchUp
from dfs.cluster.map import CHUNK
from dfs.daemon import membership
from dfs.env import Env
from dfs.gossip.effects import MemberSnapshot
from dfs.rpc.mapkeeper import MapKeeper


class ChunkPresence(membership.DaemonMembership):
    """The gossip, connected with the map keeper and the worker that catches up."""

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        catch_up: CatchUp,
        *,
        boot: int,
        load: Callable[[], float],
    ) -> None:
        """`boot` is higher at every start; `load` counts requests under way."""
        super().__init__(env, number, CHUNK, keeper, boot=boot, load=load)
        self._catch_up = catch_up
        catch_up.peer_status = lambda other: self.gossip.status(other, CHUNK)

    def _status(self, member: MemberSnapshot, old: str, new: str) -> None:
        """A server that was away has chunks to give, or lacks some that only we have noticed.

        While homes move, others may have to take what was to go to one that is gone.
        """
        matters = old == "dead" if new == "alive" else new == "dead" and self._keeper().phase(CHUNK)
        if member.role == CHUNK and matters:
            self._catch_up.wake()
