"""A chunkserver's part in the gossip, which reports failures, returns and newer maps."""

from collections.abc import Callable

from dfs.chunkserver.replication.catchup import CatchUp
from dfs.cluster.map import CHUNK
from dfs.daemon import membership
from dfs.env import Env
from dfs.gossip.effects import MemberSnapshot
from dfs.rpc.mapkeeper import MapKeeper


class ChunkPresence(membership.DaemonMembership):
    """Connects the gossip to the map keeper and to the catch-up worker."""

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        catch_up: CatchUp,
        *,
        boot: int,
        load: Callable[[], float],
        silent: Callable[[], bool] = bool,
    ) -> None:
        """`boot` is higher at every start; `load` counts requests under way."""
        super().__init__(env, number, CHUNK, keeper, boot=boot, load=load, silent=silent)
        self._catch_up = catch_up

    def _status(self, member: MemberSnapshot, old: str, new: str) -> None:
        """Start a catch-up pass when a chunkserver returns, or dies during a transition.

        A returning server may have or lack chunks. Others must pull in place of a dead one.
        """
        matters = old == "dead" if new == "alive" else new == "dead" and self._keeper().phase(CHUNK)
        if member.role == CHUNK and matters:
            self._catch_up.wake()
