"""The rule for each map that drops a metadata node: a running node first hands over its KV copies.

A voter applies the rule just before it proposes a map, so it holds for every command, step and
amendment. It *seals* the node, which then takes no lone writes or hints until the next map.

A seal cannot simply expire, because a voter may have accepted the map that relies on it, and the
next leader would choose that map. A node that stays sealed therefore proposes a map that changes
nothing. Only one map follows the sealed epoch, so the node is then either removed or free.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from dfs.cluster.address import is_nowhere
from dfs.cluster.map import METADATA, ClusterMap, ClusterNode
from dfs.env import Env, Priority
from dfs.errors import DfsError, UnknownMethod
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.rpc.transport import REFUSED
from dfs.wire.methods import hints_rpc

log = logging.getLogger(__name__)

REPLY_TIMEOUT = 3.0  # seconds; the node may have to fetch the map and to store the seal
DOWN_TIMEOUT = 0.5  # the same for a node that is down in gossip, but may just have returned
SEAL_PATIENCE = 15.0  # seconds that a sealed node gives its removal


class DepartureCheck:
    """Seals the nodes that a map drops."""

    def __init__(self, env: Env, is_up: Callable[[int], bool]) -> None:
        """`is_up` is gossip's view of a metadata node."""
        self._env = env
        self._is_up = is_up

    async def obstacles(self, old: ClusterMap, new: ClusterMap) -> list[str]:
        """Describe the running nodes that `new` would drop too early, and seal the others.

        A node that loses its address to a replacement counts too, as it cannot be asked later.
        """
        dropped = [
            node
            for node in old.nodes
            if node.metadata_addr
            and not is_nowhere(node.metadata_addr)
            and is_nowhere(new.address(METADATA, node.number))
        ]
        if not dropped:
            return []
        found: list[str] = []

        async def seal(node: ClusterNode) -> None:
            if obstacle := await self._seal(node, old.epoch):
                found.append(f"{obstacle}, or stop {node.name} to give up the KV writes on it")

        async with trio.open_nursery() as nursery:
            for node in dropped:
                nursery.start_soon(seal, node)
        return sorted(found)

    async def _seal(self, node: ClusterNode, epoch: int) -> str:
        """Return why the node must stay, or ""."""
        try:
            reply, _ = await calls.call(
                self._env.rpc,
                node.metadata_addr,
                hints_rpc.SEAL,
                hints_rpc.HintsSealRequest(node=node.number),
                timeout=REPLY_TIMEOUT if self._is_up(node.number) else DOWN_TIMEOUT,
                priority=Priority.HIGH,
                epoch=epoch,
            )
        except UnknownMethod:  # COMPAT(0.4)
            return ""
        except DfsError as e:
            if REFUSED in e.details or not self._is_up(node.number):
                return ""
            return f"{node.name} is running, but has not confirmed its removal ({e}): see its log"
        has_copies = reply.partitions or reply.hints or reply.has_doubtful
        if reply.node != node.number or not has_copies:  # Its replacement may have the address.
            return ""
        return (
            f"KV entries on {node.name} are not handed over to their replicas yet: if this lasts,"
            " see `dfs hints list`, `dfs hints doubtful` and `dfs node workers`"
        )


class SealRelease:
    """Ends this node's seal if its removal was refused or interrupted."""

    def __init__(
        self,
        keeper: MapKeeper,
        propose: Callable[[ClusterMap, str], Awaitable[int]],
        sealed_epoch: Callable[[], int],
    ) -> None:
        """`sealed_epoch` returns the last epoch in which this node is sealed."""
        self._keeper = keeper
        self._propose = propose
        self._sealed_epoch = sealed_epoch
        self._woken = trio.Event()

    def wake(self) -> None:
        """Note that this node may have been sealed."""
        self._woken.set()

    async def run(self) -> None:
        """Replace each map under which this node stays sealed, until cancelled."""
        while True:
            current = self._keeper()
            if current.epoch > self._sealed_epoch():
                await self._woken.wait()
                self._woken = trio.Event()
                continue
            with trio.move_on_after(SEAL_PATIENCE):
                await self._keeper.wait_for(current.epoch + 1)
                continue
            unchanged = current.with_operators(current.operators)
            try:
                await self._propose(unchanged, "give up a removal that did not finish")
            except DfsError as e:
                log.info("this node takes no lone writes or hints until the next map: %s", e)
