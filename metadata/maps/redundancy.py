"""The `redundancy` worker, which marks nodes out after a long outage and in when they return.

`dfs.cluster.changes.mark_out` has the rules. Every metadata node runs the worker, but one voter
acts: the leader of the map journal, or else the first voter that is up. If that voter hangs or runs
an older release, the next one acts too, and only one map is chosen.

A voter sends no requests until its own gossip shows a long outage. It then asks the other voters
for their view, and the receiving nodes for their free space. It keeps no durable state, so a
restart begins the waiting time again.

A *member* is one daemon, as (node number, role). It is *away* while gossip finds it down, *out*
once the map has given its partitions to others, and *back* if it is up again but still out. The
setting `out_after` is the seconds from away to out, and 0 turns the marking out off.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace

import trio

from dfs.base.disk_limits import DiskLevel, DiskLimits
from dfs.cluster.changes.amendments import ChangeMustWait, can_redirect_metadata
from dfs.cluster.changes.change_plan import fragment_bytes
from dfs.cluster.changes.lasting_usage import DaemonStatuses, without_reclaimable
from dfs.cluster.changes.mark_out import (
    GONE,
    RULES,
    MarkOutDecision,
    MarkOutRules,
    Member,
    Observation,
    OutageHistory,
    VoterView,
    decide,
    obstacles,
)
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap
from dfs.cluster.settings import KEY, ClusterSettings, decode
from dfs.daemon.workers import REMOTE_ERRORS, Worker
from dfs.env import Env, Priority
from dfs.errors import DfsError
from dfs.gossip.effects import MemberSnapshot
from dfs.metadata.maps.agreement import MapService
from dfs.rpc import calls
from dfs.rpc.amendment_support import require_amendments
from dfs.rpc.cluster_keys import read_or_stale
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.methods import node_rpc
from dfs.wire.reports.node_status import NodeStatus, RedundancyStatus

log = logging.getLogger(__name__)

POLL_INTERVAL = 5.0  # seconds between checks while all nodes are up
DOWN_POLL_FRACTION = 0.1  # the interval while a node is down, as a fraction of `out_after`
MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.5, 30.0  # bounds of that
LEADER_TIMEOUT = 30.0  # seconds that a voter leaves to each of those before it in line
REPLY_TIMEOUT = 2.0  # seconds a node may take to answer
# This function builds the next map in a job process. It returns b"" if nothing would change.
MAKE = "dfs.cluster.changes.mark_out:with_out"


class Redundancy(Worker):
    """Proposes the maps that mark nodes out or in."""

    name = "redundancy"
    rules: MarkOutRules = RULES

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        maps: MapService,
        members: Callable[[], Iterable[MemberSnapshot]],
    ) -> None:
        """`members` returns gossip's view of all other daemons."""
        super().__init__(env, POLL_INTERVAL)
        self._number = number
        self._keeper = keeper
        self._maps = maps
        self._members = members
        self._past = OutageHistory(self.rules)
        self._known = ClusterSettings()  # as they were last read
        self._idle: tuple[int, MarkOutDecision] | None = None  # epoch, what changes nothing there
        self._report: RedundancyStatus = {}
        self.steps = 0

    def map_changed(self, old: ClusterMap, new: ClusterMap) -> None:
        """For `MapKeeper.subscribe`."""
        self._past.follow(old, new, self._env.clock.monotonic())

    def report(self) -> RedundancyStatus:
        """The section of `node.status`; empty if another node is responsible."""
        return self._report

    async def run_once(self) -> int:
        """Check the nodes once, and return the number of proposed maps."""
        current = self._keeper()
        view = self._view()
        now = self._env.clock.monotonic()
        self._past.see(current, view, now)
        line = self._line(current, view)
        members = {(x.number, role) for x in current.nodes for role in ROLES if x.weight(role) > 0}
        away = {m: view[m].seconds for m in sorted(members & view.keys()) if view[m].status in GONE}
        out = {(number, role) for role in ROLES for number in current.out(role)}
        if self._number not in line or not (away or out):
            self._report, self.progress = (
                {},
                "no node is down" if not away else "handled by the voters",
            )
            self._interval = POLL_INTERVAL
            return 0
        after = (await self._settings(current)).out_after
        self._interval = (
            min(MAX_POLL_INTERVAL, max(MIN_POLL_INTERVAL, DOWN_POLL_FRACTION * after))
            if after
            else MAX_POLL_INTERVAL
        )
        # `due` has the seconds by which members are overdue to go out, and `back` their uptimes.
        # The longest of these times tells how long the voters before this one have failed to act.
        due = [s - after for m, s in away.items() if m not in out and self.rules.due(s, after)]
        back = {m: view[m].seconds for m in sorted(out & view.keys()) if m not in away}
        pending_for = max((0.0, *(due if after else ()), *back.values()))
        if pending_for < LEADER_TIMEOUT * line.index(self._number):
            self._report, self.progress = {}, f"handled by {current.node(line[0]).name}"
            return 0
        if not (due and after) and not back:
            self._update_report(current, after, away, obstacles(current, away, self.rules))
            return 0
        views = [view, *await self._views(current)]
        decision = decide(current, views, after, self._past, now, self.rules)
        self._update_report(current, after, away, decision.waits)
        self._report["back"] = tuple(
            (*m, max(0.0, self._past.steady(m, after, now) - seconds))
            for m, seconds in back.items()
        )
        if not can_redirect_metadata(current):
            # `out` is (metadata nodes, chunkservers). Only the chunkservers may change now.
            decision = replace(decision, out=(frozenset(current.out(METADATA)), decision.out[1]))
        if decision.out == tuple(frozenset(current.out(role)) for role in ROLES):
            return 0
        return await self._change(current, decision)

    # -------------------------------------------------------------------------- views and settings

    def _view(self) -> dict[Member, Observation]:
        now = self._env.clock.monotonic()
        return {(m.number, m.role): Observation(m.status, now - m.since) for m in self._members()}

    def _line(self, current: ClusterMap, view: VoterView) -> list[int]:
        """The voters that are up, in the order in which they act."""
        owner = self._maps.status().get("owner")
        voters = sorted(current.voters, key=lambda voter: voter != owner)
        gone = {
            voter for voter in voters if (s := view.get((voter, METADATA))) and s.status in GONE
        }
        return [voter for voter in voters if voter not in gone]

    async def _settings(self, current: ClusterMap) -> ClusterSettings:
        """The cluster's settings; without any replica, their last known or default values."""
        address = current.address(METADATA, self._number)
        try:
            values = await read_or_stale(
                self._env.rpc, address, KEY, timeout=2 * REPLY_TIMEOUT, epoch=current.epoch
            )
            self._known = decode(values)
        except REMOTE_ERRORS as e:  # their replicas may be among the nodes that are down
            log.info("the settings of the cluster cannot be read now: %s", e)
        return self._known

    async def _views(self, current: ClusterMap) -> list[VoterView]:
        """How the other voters that answer see the members."""
        found: list[VoterView] = []

        async def ask(number: int) -> None:
            try:
                reply, _ = await calls.call(
                    self._env.rpc,
                    current.address(METADATA, number),
                    node_rpc.MEMBERS,
                    (),
                    timeout=REPLY_TIMEOUT,
                    priority=Priority.HIGH,
                )
                found.append(
                    {
                        (x["number"], x["role"]): Observation(x["status"], x["since"])
                        for x in reply.members
                    }
                )
            except DfsError as e:
                log.debug("voter %d did not report which nodes it sees: %s", number, e)

        async with trio.open_nursery() as nursery:
            for number in current.voters:
                if number != self._number:
                    nursery.start_soon(ask, number)
        return found

    # --------------------------------------------------------------------------------- the next map

    async def _change(self, current: ClusterMap, decision: MarkOutDecision) -> int:
        """Propose the map for a decision, and return the number of proposed maps."""
        if self._idle == (current.epoch, decision):
            return 0
        try:
            await require_amendments(self._env.rpc, current)
        except ChangeMustWait as e:
            self._report["waits"] += (str(e),)
            self.progress = str(e)
            return 0
        encoded_map = await self._env.processes.run(
            MAKE, current.encode(), *(tuple(sorted(out)) for out in decision.out)
        )
        if not encoded_map:
            self._idle = (current.epoch, decision)
            return 0
        new = ClusterMap.decode(encoded_map)
        description = _describe(current, decision)
        problem = await self._space_problem(current, new)
        # A lack of space does not block a map that only brings nodes back in.
        if problem and any(out.difference(current.out(r)) for r, out in _by_role(decision)):
            self._report["waits"] += (problem,)
            self.progress = problem
            return 0
        await self._maps.propose(new, description)
        self.steps += 1
        self.progress = description
        log.warning("epoch %d: %s", new.epoch, description)
        return 1

    async def _space_problem(self, current: ClusterMap, new: ClusterMap) -> str:
        """A message that names the nodes which would become too full, or ""."""
        full: list[str] = []
        statuses = without_reclaimable(await self._statuses(current))
        for role, before, after in zip(ROLES, current.tables, new.tables, strict=True):
            # These count the partitions that each node has and gains. `size` is a partition's
            # average size in bytes.
            held = Counter(number for row in before for number in row)
            gains = Counter(x for a, b in zip(before, after, strict=True) for x in b if x not in a)
            if not gains:
                continue
            answers = {x: statuses[role, x] for x in held | gains if (role, x) in statuses}
            sizes = [int(a["used"]) / held[x] for x, a in answers.items() if held[x]]
            size = sum(sizes) / len(sizes) if sizes else 0.0
            incoming = {number: round(partitions * size) for number, partitions in gains.items()}
            if role == CHUNK:
                for number, needed in fragment_bytes(current, new, size).items():
                    incoming[number] = max(needed, incoming.get(number, 0))
            for number, needed in sorted(incoming.items()):
                answer = answers.get(number)
                if answer is None:
                    continue
                total = int(answer["disk_total"])
                free = int(answer["disk_free"])
                left = max(0, free - needed)
                if DiskLimits().level(total, left) >= DiskLevel.BACKFILL:
                    full.append(f"{current.node(number).name} ({role})")
        if not full:
            return ""
        return (
            f"{', '.join(full)} would be too full after re-replication: delete data or add a node"
        )

    async def _statuses(self, current: ClusterMap) -> DaemonStatuses[NodeStatus]:
        found: dict[tuple[str, int], NodeStatus] = {}

        async def ask(role: str, number: int) -> None:
            try:
                reply, _ = await calls.call(
                    self._env.rpc,
                    current.address(role, number),
                    node_rpc.STATUS,
                    (),
                    timeout=REPLY_TIMEOUT,
                )
                found[role, number] = reply.status
            except DfsError as e:
                log.debug("%s node %d did not report its disk usage: %s", role, number, e)

        async with trio.open_nursery() as nursery:
            for node in current.nodes:
                for role in filter(node.address, ROLES):
                    nursery.start_soon(ask, role, node.number)
        return found

    def _update_report(
        self, current: ClusterMap, after: float, away: dict[Member, float], waits: tuple[str, ...]
    ) -> None:
        self._report = {
            "out_after": after,
            "away": tuple((number, role, seconds) for (number, role), seconds in away.items()),
            "back": (),
            "waits": waits,
        }
        names = sorted({current.node(number).name for number, _ in away})
        self.progress = "; ".join(waits) or f"down: {', '.join(names) or 'none'}"


def _by_role(decision: MarkOutDecision) -> Iterable[tuple[str, frozenset[int]]]:
    return zip(ROLES, decision.out, strict=True)


def _describe(current: ClusterMap, decision: MarkOutDecision) -> str:
    parts = []
    for role, out in _by_role(decision):
        before = frozenset(current.out(role))
        for numbers, what in ((out - before, "down and marked out"), (before - out, "back")):
            if numbers:
                names = ", ".join(current.node(number).name for number in sorted(numbers))
                parts.append(f"{names} ({role}) {'is' if len(numbers) == 1 else 'are'} {what}")
    return "; ".join(parts)
