"""Reports the state of a cluster's erasure coding schemes, and disables unused ones.

A scheme k+m stores a chunk as a *stripe* of k data and m parity fragments, any k of which restore
it. Its table in the cluster map gives each fragment a server, its *home*. The `spread` is the
largest number of a stripe's fragments in one failure domain of each kind, such as a host.
"""

from collections.abc import Mapping

from dfs.admin.nodes import statuses
from dfs.admin.status_report import StatusScheme
from dfs.base.formatting import count
from dfs.base.hashing import PARTITIONS
from dfs.base.ids import Scheme, scheme_in
from dfs.client.cluster.schemes import enable_scheme
from dfs.client.connect import Cluster
from dfs.client.membership import Membership
from dfs.client.opening import registry
from dfs.client.registry import CREATED
from dfs.client.volumes.usage import survey
from dfs.cluster.erasure.stripe_domains import DomainTree
from dfs.cluster.erasure.stripe_safety import spare_fragments
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.errors import DfsError, InUse
from dfs.wire.reports.node_status import NodeStatus

_Answers = Mapping[tuple[int, str], NodeStatus | DfsError]


def stored_schemes(status: NodeStatus) -> set[Scheme]:
    """The schemes of which a chunkserver with this `node.status` has fragments."""
    return set(filter(None, map(scheme_in, status.get("copies", ()))))


def scheme_states(m: ClusterMap, answers: _Answers) -> list[StatusScheme]:
    """The JSON form of each enabled scheme, given the daemons' status by (number, role).

    `spare` is the number of further chunkservers that may fail. It counts servers, so it does not
    reflect single fragments that a running server has yet to rebuild.
    """
    up = {x: a for (x, role), a in answers.items() if role == CHUNK and isinstance(a, dict)}
    # These servers may not yet have the fragments that are moving to them.
    filling = {
        x for x, a in up.items() if a.get("incomplete") or a.get("map_epoch", m.epoch) < m.epoch
    }
    states: list[StatusScheme] = []
    for table in m.stripes:
        # `spare` counts the partitions by how many more fragments they can lose: m if all are
        # available, and below 0 if they are unreadable.
        scheme, spare = table.scheme, spare_fragments(table, up, filling)
        spread = DomainTree(m.stripe_servers(scheme), scheme).spread
        states.append(
            {
                "scheme": str(scheme),
                "has_data": any(scheme in stored_schemes(status) for status in up.values()),
                "most_in_one": spread._asdict(),
                "survives": [what for what, most in spread._asdict().items() if most <= scheme.m],
                "spare": max(0, min(spare)) // spread.server,
                "partitions_degraded": PARTITIONS - spare[scheme.m],
                "partitions_unreadable": sum(n for left, n in spare.items() if left < 0),
            }
        )
    return states


def describe_scheme(state: StatusScheme) -> str:
    """Say what an entry of `scheme_states` means for the data."""
    if lost := state["partitions_unreadable"]:
        return f"{lost} of {PARTITIONS} partitions have too few fragments to be read"
    if degraded := state["partitions_degraded"]:
        more = (
            count(state["spare"], "more chunkserver") if state["spare"] else "no other chunkserver"
        )
        return f"{degraded} of {PARTITIONS} partitions lack fragments, and {more} may fail"
    if "host" not in state["survives"]:
        most = state["most_in_one"]["host"]
        return f"a host holds up to {most} fragments of a chunk, so losing a host can lose data"
    servers = count(state["spare"], "chunkserver")
    return f"survives the loss of any {servers} or of one {state['survives'][0]}"


async def disable_scheme(cluster: Cluster, scheme: Scheme, *, timeout: float = 10.0) -> None:
    """Remove a scheme's table, so that it no longer restricts changes of the members.

    Raises `InUse` unless the scheme is known to be unused, and `ConfigError` during a transition.
    """
    members = Membership(cluster, timeout=timeout)
    present = await members.newest()
    if scheme not in present.schemes:
        return
    new = present.without_scheme(scheme)
    await _require_unused(cluster, scheme, timeout)
    await members.propose(new, f"disable erasure coding {scheme}")
    try:
        await _require_unused(cluster, scheme, timeout)
    except DfsError:
        # A volume may have begun to use it meanwhile. Servers keep fragments that have no home.
        await enable_scheme(cluster, scheme, force=True, timeout=timeout)
        raise


async def _require_unused(cluster: Cluster, scheme: Scheme, timeout: float) -> None:
    refusal = f"erasure coding {scheme} cannot be disabled"
    m = cluster.get_map()
    if names := await _volumes_with(cluster, scheme, timeout):
        raise InUse(
            f"{refusal} while volumes use it ({', '.join(names)}): convert or delete them first"
        )
    answers = await statuses(cluster.rpc, m, timeout=timeout)
    # Every stripe has at least k fragments, so fewer silent servers cannot hide a whole one.
    silent = {x for (x, role), a in answers.items() if role == CHUNK and isinstance(a, DfsError)}
    if len(silent) * DomainTree(m.stripe_servers(scheme), scheme).spread.server >= scheme.k:
        raise InUse(
            f"{refusal} while the chunkservers of {', '.join(map(m.name_of, sorted(silent)))} do"
            " not answer, because they may hold its data: start or replace them"
        )
    for (number, role), answer in sorted(answers.items()):
        if role == CHUNK and isinstance(answer, dict) and scheme in stored_schemes(answer):
            raise InUse(
                f"{refusal} while {m.name_of(number)} stores its fragments: convert the files that"
                " use it, delete their older snapshots, and wait until their history has expired"
                " and the garbage is collected"
            )


async def _volumes_with(cluster: Cluster, scheme: Scheme, timeout: float) -> list[str]:
    async with registry(cluster, mode="ro") as opened:
        names = {bytes(v.volume_id): v.name for v in await opened.list() if v.state == CREATED}
    found = []
    for volume, usage in (await survey(cluster, list(names), timeout=timeout)).items():
        if isinstance(usage, DfsError):
            raise InUse(f"volume {names[volume]} may use erasure coding {scheme}: {usage}")
        if scheme_in(usage.copies) == scheme:
            found.append(names[volume])
    return sorted(found)
