"""The rules for marking a long-absent node *out* (see ../README.md) and for bringing it back in.

The input is each voter's gossip view of the other members. Only a majority of voters counts, so a
partitioned node decides nothing. `decide` returns the nodes that should be out, and the reasons why
full redundancy cannot be restored.

Moving data is useless after a switch failure, a power cut or a network partition. No node is
therefore marked out when more than a quarter of the nodes and of the hosts are down, when a whole
zone or rack of several hosts is down (Ceph's `mon_osd_down_out_subtree_limit`), or when replicas
would end up in fewer failure domains. A server that a scheme cannot spare is marked out for
its replicas, and stays the home of its fragments.

Nor is a node marked out if fewer nodes than replicas would remain, or if it is drained and so holds
no data. Metadata cannot move while partitions have no quorum. If another node has only just gone
down, it may be restarting; after a grace period, both go out together.

A node that is out keeps its membership and weight, but its partitions move to other nodes. The
*voters* are the metadata nodes that agree on each map. In the code, `after` is the downtime in
seconds after which a node is marked out, and `away` has the nodes that are down, usually with their
downtime in seconds.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from dfs.base.formatting import count
from dfs.cluster.erasure.stripes import irreplaceable
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap

Member = tuple[int, str]  # number, role
GONE, HERE = frozenset({"dead", "left"}), frozenset({"alive"})
OUT_AFTER = 900.0  # default seconds of downtime before a node is marked out
RESTART_FRACTION = 0.2  # fraction of that time below which a node may just be restarting
UPTIME_FRACTION = 1 / 15  # fraction of that time for which a node must be up to come back in
BACKOFF_FACTOR = 8.0  # the factor by which that wait grows each further time
DAY = 86400.0  # seconds for which it is remembered that a node was out; also the longest wait


class Observation(NamedTuple):
    """One voter's view of one member."""

    status: str  # a word of `dfs.gossip.effects.MemberSnapshot`
    seconds: float  # how long the member has had this status


VoterView = Mapping[Member, Observation]  # covers all members except the voter


class MarkOutRules:
    """The thresholds, as methods that the simulator's mutants can override."""

    def majority(self, m: ClusterMap) -> int:
        """The number of voters that must agree that a node is down or back."""
        return len(m.voters) // 2 + 1

    def due(self, seconds: float, after: float) -> bool:
        """Whether a node that has been down for `seconds` should be marked out."""
        return seconds >= after

    def most(self, members: int) -> int:
        """How many nodes or hosts may be down at once before it counts as a mass failure."""
        return max(1, members // 4)

    def whole(self, members: int) -> bool:
        """Whether the loss of a whole zone or rack of this many hosts is a mass failure."""
        return members > 1

    def moment(self, after: float) -> float:
        """The grace period in seconds for another node that has only just gone down."""
        return RESTART_FRACTION * after

    def steady(self, after: float, times: int) -> float:
        """The uptime in seconds that a node needs to come back in after being out `times` times."""
        return min(DAY, after * UPTIME_FRACTION * BACKOFF_FACTOR ** max(0, times - 1))


RULES = MarkOutRules()


@dataclass(frozen=True, slots=True)
class MarkOutDecision:
    """The nodes that should be out, and the obstacles to marking others out."""

    out: tuple[frozenset[int], frozenset[int]]  # per role
    waits: tuple[str, ...]  # messages for the operator


class OutageHistory:
    """Records how often each member was marked out, and when the last mass failure was."""

    def __init__(self, rules: MarkOutRules = RULES) -> None:
        self._rules = rules
        self._times: dict[Member, list[float]] = {}
        self._many = dict.fromkeys(ROLES, -float("inf"))  # time of the last mass failure

    def follow(self, old: ClusterMap, new: ClusterMap, now: float) -> None:
        """Record the members that a new map marks out; `now` is in seconds."""
        for role in ROLES:
            for number in set(new.out(role)).difference(old.out(role)):
                before = self._times.get((number, role), [])
                self._times[number, role] = [*(t for t in before if t > now - DAY), now]

    def see(self, m: ClusterMap, view: VoterView, now: float) -> None:
        """Record a mass failure if this view shows one; `now` is in seconds."""
        for role in ROLES:
            out = m.out(role)
            members = [x.number for x in m.nodes if x.weight(role) > 0 and x.number not in out]
            away = {x for x in members if (s := view.get((x, role))) and s.status in GONE}
            if away and _mass_failure(m, role, members, away, self._rules):
                self._many[role] = now

    def calm(self, role: str, now: float) -> float:
        """Seconds since the last mass failure.

        Nodes return one by one after such a failure, so the last ones get the full timeout again.
        """
        return now - self._many[role]

    def steady(self, member: Member, after: float, now: float) -> float:
        """The uptime in seconds that this member needs to come back in."""
        times = sum(t > now - DAY for t in self._times.get(member, ()))
        return self._rules.steady(after or OUT_AFTER, times)


def decide(
    m: ClusterMap,
    views: Collection[VoterView],
    after: float,
    past: OutageHistory,
    now: float,
    rules: MarkOutRules = RULES,
) -> MarkOutDecision:
    """Decide which nodes should be out; `after` is the timeout in seconds, and 0 disables it."""
    next_out: dict[str, set[int]] = {}
    members: dict[str, list[int]] = {}
    away: dict[str, dict[int, float]] = {}
    for role in ROLES:
        back = {
            number
            for number in m.out(role)
            if _agreed(m, views, (number, role), HERE, rules)
            >= past.steady((number, role), after, now)
        }
        out = next_out[role] = set(m.out(role)) - back
        members[role] = [x.number for x in m.nodes if x.weight(role) > 0 and x.number not in out]
        seen = {x: _agreed(m, views, (x, role), GONE, rules) for x in members[role]}
        away[role] = {number: seconds for number, seconds in seen.items() if seconds >= 0}
    # The two daemons of a node are detected at slightly different times, but go out together.
    due = {
        x for found in away.values() for x, seconds in found.items() if rules.due(seconds, after)
    }
    waits: dict[str, str] = {}
    for role in ROLES:
        if after and due.intersection(away[role]):
            problem = _problem(m, role, members[role], away[role], rules)
            if not problem and past.calm(role, now) < after:
                names = ", ".join(m.node(number).name for number in away[role])
                problem = f"many nodes were down until recently: {names} may also return soon"
            problem = problem or _in_grace_period(m, away[role], rules.moment(after))
            if problem:
                waits[role] = problem
            else:
                next_out[role].update(away[role])
    return MarkOutDecision(
        (frozenset(next_out[METADATA]), frozenset(next_out[CHUNK])),
        (*_merge_reasons(waits), *_unrebuilt_fragments(m, next_out[CHUNK])),
    )


def obstacles(
    m: ClusterMap, away: Mapping[Member, float], rules: MarkOutRules = RULES
) -> tuple[str, ...]:
    """The reasons why the data of these members will not be restored while they stay down."""
    waits: dict[str, str] = {}
    for role in ROLES:
        members = [x.number for x in m.nodes if x.weight(role) > 0 and x.number not in m.out(role)]
        gone = {x: away[x, role] for x in members if (x, role) in away}
        if gone and (problem := _problem(m, role, members, gone, rules)):
            waits[role] = problem
    out = [] if CHUNK in waits else [number for number, role in away if role == CHUNK]
    return (*_merge_reasons(waits), *_unrebuilt_fragments(m, out))


def _merge_reasons(waits: Mapping[str, str]) -> tuple[str, ...]:
    """The reasons of both roles, merged into one if they differ only in the role."""
    plain = {text.replace(f"{role} node", "node") for role, text in waits.items()}
    return tuple(plain if len(plain) < len(waits) else waits.values())


def _agreed(
    m: ClusterMap,
    views: Iterable[VoterView],
    member: Member,
    words: Collection[str],
    rules: MarkOutRules,
) -> float:
    """The seconds for which a majority of voters has seen one of these statuses; otherwise -1."""
    seen = sorted(
        (s.seconds for view in views if (s := view.get(member)) is not None and s.status in words),
        reverse=True,
    )
    needed = rules.majority(m)
    return seen[needed - 1] if len(seen) >= needed else -1.0


def _mass_failure(
    m: ClusterMap, role: str, members: Sequence[int], away: Collection[int], rules: MarkOutRules
) -> str:
    """Describe the mass failure that this looks like; "" if only single machines are down."""

    def hosts(numbers: Iterable[int]) -> int:
        return len({m.node(number).host for number in numbers})

    if len(away) > rules.most(len(members)) and hosts(away) > rules.most(hosts(members)):
        return (
            f"{len(away)} of {count(len(members), f'{role} node')} are down at once, as after a"
            " network or power failure"
        )
    for what, parts in (("zone", 1), ("rack", 2)):
        domains: dict[tuple[str, ...], list[int]] = {}
        for number in members:
            node = m.node(number)
            domains.setdefault((node.zone, node.rack)[:parts], []).append(number)
        for domain, inside in domains.items():
            if rules.whole(hosts(inside)) and set(away).issuperset(inside):
                return (
                    f"all {role} nodes of {what} {' '.join(domain)} are down at once, as after a"
                    " failure of its network or power"
                )
    return ""


def _problem(
    m: ClusterMap,
    role: str,
    members: Sequence[int],
    away: Mapping[int, float],
    rules: MarkOutRules,
) -> str:
    """Return why the nodes that are down cannot be marked out, or ""."""
    names = ", ".join(m.node(number).name for number in away)
    if mass_failure := _mass_failure(m, role, members, away, rules):
        return f"{mass_failure}: bring {names} back, or remove those that are lost"
    stay = [m.node(number) for number in members if number not in away]
    if len(stay) < m.n:
        return (
            f"{m.n} replicas need {m.n} {role} nodes, but without {names} there are {len(stay)}:"
            " bring it back or add a node"
        )
    all_nodes = [m.node(number) for number in members]
    for what, labels in (("zone", ["zone"]), ("rack", ["zone", "rack"]), ("host", ["host"])):
        before, then = (len(set(map(attrgetter(*labels), nodes))) for nodes in (all_nodes, stay))
        if min(m.n, then) < min(m.n, before):
            return (
                f"without {names} there are {role} nodes in only {count(then, what)}, so replicas"
                f" would share one: bring it back, add a node in another {what}, or accept the"
                " sharing and take the node out permanently with `dfs cluster node drain`"
            )
    if role == METADATA:
        # A transition needs the read, write and journal quorums of the old replicas.
        needed = max(m.w, m.params.r, m.n - m.w + 1, m.n // 2 + 1)
        # In phase 1 of a transition, reads still go to the old table.
        rows = m.transition.metadata if m.transition and m.phase(role) == 1 else None
        lost = sum(len(set(x) - away.keys()) < min(needed, len(x)) for x in rows or m.tables[0])
        if lost:
            return (
                f"{count(lost, 'metadata partition')} have no quorum without {names}, and cannot "
                "move: bring one of them back"
            )
    return ""


def _unrebuilt_fragments(m: ClusterMap, out: Collection[int]) -> Iterable[str]:
    """Say why the fragments of chunkservers that are out cannot be rebuilt elsewhere."""
    for table in m.stripes:
        stay = [node for node in m.chunkservers() if node.number not in out]
        if kept := irreplaceable(table, stay, [m.node(number) for number in sorted(out)]):
            names = ", ".join(map(m.name_of, kept))
            yield f"without {names}, {next(iter(kept.values()))}: bring it back or replace it"


def _in_grace_period(m: ClusterMap, away: Mapping[int, float], moment: float) -> str:
    """Name the nodes that are still in their grace period, or return ""."""
    fresh = [m.node(number).name for number, seconds in away.items() if seconds < moment]
    if not fresh:
        return ""
    return f"{', '.join(fresh)} may only be restarting: re-replication starts after a grace period"


def with_out(encoded: bytes, metadata: tuple[int, ...], chunk: tuple[int, ...]) -> bytes:
    """Encode the next map with these nodes out; return b"" if nothing would change.

    This takes seconds with hundreds of nodes, so it runs in a job process. Weights are not
    recalibrated, so a returning node gets its old partitions back.
    """
    m = ClusterMap.decode(encoded)
    new = m.begin(m.nodes, out=(metadata, chunk), bend=False)
    return b"" if new.tables == m.tables and new.voters == m.voters else new.encode()
