"""Nodes fail and return over two days: only those that are really down are marked out.

The rules of `dfs.cluster.changes.mark_out` run on real maps with a virtual clock.  A node dies,
restarts, or flaps for half a day.  A single voter wrongly considers a node down.  A zone, or a
third of the nodes, loses power or is partitioned.  Each map change is checked against what really
happened, and after a day without faults the original placement must be back.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import cache
from random import Random

from dfs.cluster.changes.mark_out import (
    OUT_AFTER,
    MarkOutRules,
    Observation,
    OutageHistory,
    VoterView,
    decide,
    with_out,
)
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap
from dfs.testing.clusters.chunk_cluster import cluster_map

NAME = "absence"
STEP = 60.0  # seconds between two decisions
HOUR = 3600.0
DAY = 24 * HOUR
SIZES = (5, 8, 12)  # nodes
MAX_OUTS_PER_DAY = 4  # times a day that a node may go out
CHANGE_TIMEOUT = 3 * STEP  # seconds within which a due change must happen


@cache
def first_map(count: int) -> ClusterMap:
    """Return a map with one zone for each node, or with four zones for twelve nodes."""
    m = cluster_map(count)
    if count < 12:
        return m
    nodes = [replace(node, zone=f"z{node.number % 4}") for node in m.nodes]
    return ClusterMap.create(m.cluster_id, nodes, params=m.params)


class _Hasty(MarkOutRules):
    def due(self, seconds: float, after: float) -> bool:
        return seconds >= after / 3


class _OneVoice(MarkOutRules):
    def majority(self, m: ClusterMap) -> int:
        return 1


class _AnyNumber(MarkOutRules):
    def most(self, members: int) -> int:
        return members


class _NoCalm(OutageHistory):
    def calm(self, role: str, now: float) -> float:
        return DAY


class _NoSwitch(MarkOutRules):
    def whole(self, members: int) -> bool:
        return False


class _NoMoment(MarkOutRules):
    def moment(self, after: float) -> float:
        return 0.0


class _NoUptimeWait(MarkOutRules):
    def steady(self, after: float, times: int) -> float:
        return STEP


class _Forever(MarkOutRules):
    def steady(self, after: float, times: int) -> float:
        return 10 * DAY


class _Never(MarkOutRules):
    def due(self, seconds: float, after: float) -> bool:
        return False


BROKEN: Mapping[str, tuple[str, MarkOutRules]] = {
    "hasty": ("others take over before the time is up", _Hasty()),
    "onevoice": ("one voter is believed", _OneVoice()),
    "anynumber": ("any number of nodes may be lost at once", _AnyNumber()),
    "noswitch": ("a whole zone is taken for lost machines", _NoSwitch()),
    "nomoment": ("a restarting node is marked out together with a lost one", _NoMoment()),
    "nopatience": ("a flapping node is marked in as soon as it is up", _NoUptimeWait()),
    "forever": ("a node that was marked out stays out", _Forever()),
    "never": ("no node is ever marked out", _Never()),
}
MUTANTS = {name: words for name, (words, _) in BROKEN.items()} | {
    "nocalm": "the last node to return after a power cut is marked out"
}


class AbsenceWorld:
    """The true state of the nodes, the voters' views of them, and the map."""

    def __init__(
        self, random: Random, count: int, rules: MarkOutRules, past: type[OutageHistory]
    ) -> None:
        self.random = random
        self.rules = rules
        self.now = 0.0
        self.map = self.first = first_map(count)
        self.numbers = [node.number for node in self.map.nodes]
        self.gone: dict[int, float] = {}  # down, or cut off from most -> since when
        self.wrong: dict[tuple[int, int], float] = {}  # (voter, node) -> start of a false alarm
        self.dark: set[int] = set()  # nodes in a mass outage
        self.back = dict.fromkeys(self.numbers, -DAY)  # node -> when it last came up
        self.past = past(rules)
        self.outs: list[tuple[float, int]] = []
        self.violations: list[str] = []

    def violated(self, text: str) -> None:
        self.violations.append(f"{self.now / HOUR:.2f} h: {text}")

    # ------------------------------------------------------------------------------------ troubles

    def pass_time(self, seconds: float) -> None:
        """Advance the time, with one decision each minute."""
        end = self.now + seconds
        while self.now < end:
            self.now += STEP
            self.look()

    def lose(self, *numbers: int) -> None:
        for number in numbers:
            self.gone[number] = self.now

    def restore(self, *numbers: int) -> None:
        for number in numbers:
            del self.gone[number]
            self.back[number] = self.now

    def troubles(self) -> Iterator[Callable[[], None]]:
        """Yield each kind of fault once, in random order."""
        kinds = [self.death, self.restart, self.both, self.flaps, self.error, self.power]
        kinds += [self.switch]
        self.random.shuffle(kinds)
        yield from kinds

    def death(self) -> None:
        """Keep a node down for hours; it must be marked out in time."""
        node = self.random.choice(self.numbers)
        self.lose(node)
        self.pass_time(OUT_AFTER + CHANGE_TIMEOUT)
        if len(self.numbers) > self.map.n and node not in self.map.out(METADATA):
            self.violated(f"nobody takes over from node {node}")
        self.pass_time(self.random.uniform(0, 3 * HOUR))
        self.restore(node)

    def restart(self) -> None:
        """Keep a node down for less than `OUT_AFTER`."""
        node = self.random.choice(self.numbers)
        self.lose(node)
        self.pass_time(self.random.uniform(STEP, OUT_AFTER - 2 * STEP))
        self.restore(node)

    def both(self) -> None:
        """Restart one node while another is down."""
        lost, other = self.random.sample(self.numbers, 2)
        self.lose(lost)
        self.pass_time(OUT_AFTER - STEP)
        self.lose(other)
        self.pass_time(2 * STEP)
        self.restore(other)
        self.pass_time(HOUR)
        self.restore(lost)

    def flaps(self) -> None:
        """Let a node flap for half a day, with only minutes of uptime."""
        node = self.random.choice(self.numbers)
        end = self.now + DAY / 2
        while self.now < end and not self.violations:
            self.lose(node)
            self.pass_time(OUT_AFTER + self.random.uniform(CHANGE_TIMEOUT, 10 * STEP))
            self.restore(node)
            self.pass_time(self.random.uniform(3, 15) * STEP)

    def error(self) -> None:
        """Let one voter wrongly consider a node down."""
        voter, node = self.random.sample(self.map.voters, 2)
        self.wrong[voter, node] = self.now
        self.pass_time(OUT_AFTER + HOUR)
        del self.wrong[voter, node]

    def power(self) -> None:
        """Cut the power of more than a quarter of the nodes."""
        self.fail(self.random.sample(self.numbers, max(2, len(self.numbers) // 4 + 1)))

    def switch(self) -> None:
        """Take all nodes of one zone down."""
        zone = self.random.choice(self.map.nodes).zone
        nodes = [node.number for node in self.map.nodes if node.zone == zone]
        if len(nodes) > 1:
            self.fail(nodes)

    def fail(self, nodes: list[int]) -> None:
        """Take several nodes down at once, and bring them back one by one."""
        self.lose(*nodes)
        self.dark = set(nodes)
        self.pass_time(2 * OUT_AFTER)
        for node in nodes:
            self.restore(node)
            self.pass_time(STEP)
        self.dark = set()

    # --------------------------------------------------------------------------------- the cluster

    def view(self, voter: int) -> VoterView:
        """Return a voter's view of the other nodes."""
        found = {}
        for number in self.numbers:
            since = self.wrong.get((voter, number), self.gone.get(number))
            sight = (
                Observation("alive", self.now - self.back[number])
                if since is None
                else Observation("dead", self.now - since)
            )
            if number != voter:
                found.update({(number, role): sight for role in ROLES})
        return found

    def look(self) -> None:
        """Make one decision as the worker does, and apply it to the map."""
        views = [self.view(voter) for voter in self.map.voters if voter not in self.gone]
        self.past.see(self.map, views[0], self.now)
        decision = decide(self.map, views, OUT_AFTER, self.past, self.now, self.rules)
        if decision.out == tuple(frozenset(self.map.out(role)) for role in ROLES):
            return
        encoded = with_out(self.map.encode(), *(tuple(sorted(out)) for out in decision.out))
        if not encoded:
            return
        new = ClusterMap.decode(encoded)
        self.judge(set(new.out(CHUNK)) - set(self.map.out(CHUNK)))
        while new.transition is not None:
            new = new.step(METADATA if new.phase(METADATA) else CHUNK)
        self.past.follow(self.map, new, self.now)
        self.map = new

    def judge(self, taken: set[int]) -> None:
        """Check that these nodes may be marked out now."""
        away = {number: self.now - self.gone.get(number, self.now) for number in taken}
        for number, seconds in away.items():
            self.outs.append((self.now, number))
            if number not in self.gone:
                self.violated(f"node {number} is up, and others take over")
            elif seconds < OUT_AFTER / 5:
                self.violated(f"node {number} is away for {seconds:.0f} s, and others take over")
            times = sum(n == number and at > self.now - DAY for at, n in self.outs)
            if times > MAX_OUTS_PER_DAY:
                self.violated(f"node {number} is out for the {times}th time within a day")
        if away and max(away.values()) < OUT_AFTER:
            self.violated(f"others take over after {max(away.values()):.0f} s")
        if taken & self.dark:
            self.violated(f"nodes {sorted(taken & self.dark)} have no power, as many others")


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    rules = BROKEN[mutant][1] if mutant is not None and mutant in BROKEN else MarkOutRules()
    count = SIZES[seed % len(SIZES)]
    world = AbsenceWorld(
        Random(seed), count, rules, _NoCalm if mutant == "nocalm" else OutageHistory
    )
    for trouble in world.troubles():
        trouble()
        world.pass_time(world.random.uniform(HOUR, 3 * HOUR))
        if world.violations:
            return world.violations
    world.pass_time(DAY + HOUR)
    if world.map.tables != world.first.tables:
        world.violated("replicas have not moved back after a day without faults")
    return world.violations
