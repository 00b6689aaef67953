"""COMPAT(0.3): its daemons do not know the rules by which an amended change ends."""

from itertools import chain

from dfs.cluster.changes.amendments import ChangeMustWait
from dfs.cluster.map import METADATA, ROLES, ClusterMap
from dfs.env import Rpc
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.wire.methods import node_rpc
from dfs.wire.reports.node_status import NodeStatus

TIMEOUT = 5.0  # seconds


async def require_amendments(rpc: Rpc, m: ClusterMap, new: ClusterMap | None = None) -> None:
    """Raise `ChangeMustWait` if a change is under way and some daemon could mishandle `new`.

    A voter that is down may return with release 0.3. It then ignores the interim servers, and
    waits only for a departing server that is the source of a move.
    """
    if m.transition is None:
        return

    async def ask(address: str) -> NodeStatus:
        reply, _ = await calls.call(rpc, address, node_rpc.STATUS, (), timeout=TIMEOUT)
        return reply.status

    names = {x.address(role): x.name for x in m.nodes for role in filter(x.address, ROLES)}
    answers = {a: x for a, x in (await all_answers(names, ask)).items() if isinstance(x, dict)}
    older = "0.1.", "0.2.", "0.3."
    if old := {names[a] for a, x in answers.items() if str(x.get("version")).startswith(older)}:
        raise ChangeMustWait(
            f"the cluster is changing already, and releases before 0.4 cannot amend a change:"
            f" upgrade {', '.join(sorted(old))}, or run `dfs cluster wait` first"
        )
    silent = [m.name_of(x) for x in m.voters if m.address(METADATA, x) not in answers]
    if not (silent and new and new.transition):
        return
    sources = chain.from_iterable(new.transition.chunk or ())
    unguarded = new.interim_servers.intersection(new.leaving).difference(m.leaving, sources)
    for node in map(new.node, sorted(unguarded)):
        if answers.get(node.chunk_addr, {}).get("chunks"):
            raise ChangeMustWait(
                f"{node.name} still has chunks, and the release of {', '.join(silent)} cannot be"
                f" checked: drain {node.name} now, and remove it when the change has ended"
            )
