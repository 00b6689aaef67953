"""Who is away for so long that others take over, and who is in again: the rules, without any IO.

What is known comes from the voters: how each of them sees everybody else by gossip, and for how
long.  Only what a majority of them agrees about counts, so a node that is cut off decides nothing.
`decide` says who shall be *out* (README.md) and, in words, what keeps full redundancy away.

Lost machines are one thing, a switch, a power cut or a network in two halves another: then moving
data helps nobody and costs much.  So nothing happens when more than a quarter of the nodes, on more
than a quarter of the hosts, is away at once, or a whole zone or rack of several hosts (Ceph's
`mon_osd_down_out_subtree_limit`), or when the copies would lie closer together than they do.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from dfs.base.formatting import count
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap

Member = tuple[int, str]  # number, role
GONE, HERE = frozenset({"dead", "left"}), frozenset({"alive"})
OUT_AFTER = 900.0  # seconds away until others take over, unless the cluster is told otherwise
MOMENT = 0.2  # of that time: who is away for less may only be starting again
STEADY = 1 / 15  # of that time: how long who was out must be up to be in again, the first time
LONGER = 8.0  # times as long, each further time
DAY = 86400.0  # seconds for which it is remembered that a node was out; also the longest wait


class Observation(NamedTuple):
    """How one voter sees a member."""

    status: str  # a word of `dfs.gossip.effects.MemberSnapshot`
    seconds: float  # since when


VoterView = Mapping[Member, Observation]  # all that one voter sees: everybody but itself


class MarkOutRules:
    """The thresholds.  Methods, so that tests can break one at a time."""

    def majority(self, m: ClusterMap) -> int:
        """Voters that must agree about who is away or back."""
        return len(m.voters) // 2 + 1

    def due(self, seconds: float, after: float) -> bool:
        """Whether others take over from a node that is away for so long."""
        return seconds >= after

    def most(self, members: int) -> int:
        """Nodes, or hosts, that may be away at once without being taken for a larger failure."""
        return max(1, members // 4)

    def whole(self, members: int) -> bool:
        """Whether a zone or rack of so many hosts that are all away has failed as such."""
        return members > 1

    def moment(self, after: float) -> float:
        """Seconds for which another node that is away is waited for first."""
        return MOMENT * after

    def steady(self, after: float, times: int) -> float:
        """Seconds that a node has to be up to be in again, when it was out so many times."""
        return min(DAY, after * STEADY * LONGER ** max(0, times - 1))


RULES = MarkOutRules()


@dataclass(frozen=True, slots=True)
class MarkOutDecision:
    """What should be, and why it is not."""

    out: tuple[frozenset[int], frozenset[int]]  # who shall be out, per role
    waits: tuple[str, ...]  # what keeps full redundancy away, for people


class OutageHistory:
    """What a node remembers: how often others went out, and when many were away at once."""

    def __init__(self, rules: MarkOutRules = RULES) -> None:
        """Nothing happened yet."""
        self._rules = rules
        self._times: dict[Member, list[float]] = {}
        self._many = dict.fromkeys(ROLES, -float("inf"))  # when too many were last away at once

    def follow(self, old: ClusterMap, new: ClusterMap, now: float) -> None:
        """The map changed, at `now` (seconds)."""
        for role in ROLES:
            for number in set(new.out(role)).difference(old.out(role)):
                before = self._times.get((number, role), [])
                self._times[number, role] = [*(t for t in before if t > now - DAY), now]

    def see(self, m: ClusterMap, view: VoterView, now: float) -> None:
        """This is how the node sees the others, at `now` (seconds)."""
        for role in ROLES:
            out = m.out(role)
            members = [x.number for x in m.nodes if x.weight(role) > 0 and x.number not in out]
            away = {x for x in members if (s := view.get((x, role))) and s.status in GONE}
            if away and _larger(m, role, members, away, self._rules):
                self._many[role] = now

    def calm(self, role: str, now: float) -> float:
        """For how many seconds there was no larger failure.

        When one ends, nodes are seen again one after the other, and the last ones are not lost: so
        they are given the whole time again.
        """
        return now - self._many[role]

    def steady(self, member: Member, after: float, now: float) -> float:
        """Seconds that a member which is out has to be up."""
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
    """Who shall be out by what voters see; `after` in seconds, 0: nobody who is not."""
    shall: dict[str, set[int]] = {}
    members: dict[str, list[int]] = {}
    away: dict[str, dict[int, float]] = {}
    for role in ROLES:
        back = {
            number
            for number in m.out(role)
            if _agreed(m, views, (number, role), HERE, rules)
            >= past.steady((number, role), after, now)
        }
        out = shall[role] = set(m.out(role)) - back
        members[role] = [x.number for x in m.nodes if x.weight(role) > 0 and x.number not in out]
        seen = {x: _agreed(m, views, (x, role), GONE, rules) for x in members[role]}
        away[role] = {number: seconds for number, seconds in seen.items() if seconds >= 0}
    # of both roles of a machine, one is missed a little later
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
            problem = problem or _moment(m, away[role], rules.moment(after))
            if problem:
                waits[role] = problem
            else:
                shall[role].update(away[role])
    return MarkOutDecision((frozenset(shall[METADATA]), frozenset(shall[CHUNK])), _once(waits))


def obstacles(
    m: ClusterMap, away: Mapping[Member, float], rules: MarkOutRules = RULES
) -> tuple[str, ...]:
    """Why other nodes will not take over from these members, however long they stay away."""
    waits: dict[str, str] = {}
    for role in ROLES:
        members = [x.number for x in m.nodes if x.weight(role) > 0 and x.number not in m.out(role)]
        gone = {x: away[x, role] for x in members if (x, role) in away}
        if gone and (problem := _problem(m, role, members, gone, rules)):
            waits[role] = problem
    return _once(waits)


def _once(waits: Mapping[str, str]) -> tuple[str, ...]:
    """What keeps each role waiting; if it is the same for both it is said once."""
    plain = {text.replace(f"{role} node", "node") for role, text in waits.items()}
    return tuple(plain if len(plain) < len(waits) else waits.values())


def _agreed(
    m: ClusterMap,
    views: Iterable[VoterView],
    member: Member,
    words: Collection[str],
    rules: MarkOutRules,
) -> float:
    """For how many seconds a majority of the voters has seen a member so; -1 if none does."""
    seen = sorted(
        (s.seconds for view in views if (s := view.get(member)) is not None and s.status in words),
        reverse=True,
    )
    needed = rules.majority(m)
    return seen[needed - 1] if len(seen) >= needed else -1.0


def _larger(
    m: ClusterMap, role: str, members: Sequence[int], away: Collection[int], rules: MarkOutRules
) -> str:
    """What larger failure this looks like; "" for single machines, however many nodes they run."""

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
    """Why nobody takes over from those who are away; "" if others can."""
    names = ", ".join(m.node(number).name for number in away)
    if larger := _larger(m, role, members, away, rules):
        return f"{larger}: bring {names} back, or remove those that are lost"
    stay = [m.node(number) for number in members if number not in away]
    if len(stay) < m.n:
        return (
            f"{m.n} replicas need {m.n} {role} nodes, but without {names} there are {len(stay)}:"
            " bring it back or add a node"
        )
    everybody = [m.node(number) for number in members]
    for what, labels in (("zone", ["zone"]), ("rack", ["zone", "rack"]), ("host", ["host"])):
        before, then = (len(set(map(attrgetter(*labels), nodes))) for nodes in (everybody, stay))
        if min(m.n, then) < min(m.n, before):
            return (
                f"without {names} there are {role} nodes in only {count(then, what)}, so replicas"
                f" would share one: bring it back, add a node in another {what}, or accept the"
                " sharing and take the node out permanently with `dfs cluster node drain`"
            )
    if role == METADATA:
        # a transition needs what reads, writes and journals need at the old homes
        needed = max(m.w, m.params.r, m.n - m.w + 1, m.n // 2 + 1)
        lost = sum(m.n - len(away.keys() & set(row)) < needed for row in m.tables[0])
        if lost:
            return (
                f"{count(lost, 'metadata partition')} have no quorum without {names}, and cannot "
                "move: bring one of them back"
            )
    return ""


def _moment(m: ClusterMap, away: Mapping[int, float], moment: float) -> str:
    """Who may only be starting again, and is waited for; "" if nobody is."""
    fresh = [m.node(number).name for number, seconds in away.items() if seconds < moment]
    if not fresh:
        return ""
    return f"{', '.join(fresh)} may only be restarting: re-replication starts after a grace period"


def with_out(encoded: bytes, metadata: tuple[int, ...], chunk: tuple[int, ...]) -> bytes:
    """The next map, in which these nodes are out and all else is the same; b"" if it would be too.

    For a process of its own: with hundreds of nodes it takes seconds.  Weights are not calibrated
    anew, so that a node that is in again is home of what it was home of.
    """
    m = ClusterMap.decode(encoded)
    new = m.begin(m.nodes, out=(metadata, chunk), bend=False)
    return b"" if new.tables == m.tables and new.voters == m.voters else new.encode()
