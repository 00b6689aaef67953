"""COMPAT(0.3): its daemons do not know the rules by which an amended change ends."""

from dfs.cluster.amendments import ChangeMustWait
from dfs.cluster.map import ROLES, ClusterMap
from dfs.env import Rpc
from dfs.rpc.hedging import all_answers

TIMEOUT = 5.0  # seconds


async def require_amendments(rpc: Rpc, m: ClusterMap) -> None:
    """Raise `ChangeMustWait` if a change is under way and a running daemon cannot amend it.

    A daemon that is down does not count. If it returns with release 0.3, it cannot read the
    progress reports of an amended change, and its own reports do not end one. As a voter, however,
    it ignores the interim servers, and may end a move without reports while a chunkserver is down.
    """
    if m.transition is None:
        return

    async def is_old(address: str) -> bool:
        (status,), _ = await rpc.call(address, "node.status", timeout=TIMEOUT)
        return str(status.get("version")).startswith(("0.1.", "0.2.", "0.3."))

    names = {x.address(role): x.name for x in m.nodes for role in filter(x.address, ROLES)}
    answers = await all_answers(names, is_old)
    if old := sorted({names[address] for address in names if answers[address] is True}):
        raise ChangeMustWait(
            f"the cluster is changing already, and releases before 0.4 cannot amend a change:"
            f" upgrade {', '.join(old)}, or run `dfs cluster wait` first"
        )
