"""Decides to which node a replica forwards a request, and when it tries to take over instead.

A replica tries to take over, which needs the consent of the others (`prevote.py`):

- when its calls to the leader have failed for `FAILOVER_TIMEOUT`, or for `SUSPECT_TIMEOUT` if
  gossip or other calls also found the leader unresponsive;
- when it knows no leader and cannot reach the replicas before it in the map's order;
- when a nearby lease holder or an impaired leader asks for it (`vol.lead`).

A volume thus keeps its leader while nothing fails, without an election or synchronised clocks.
Competing replicas cost round trips but never cause a wrong answer. The timeouts grow while the
leader answers pings slowly (`dfs.rpc.latency`), because a failover would only add to the load.
"""

import logging
from collections.abc import Callable

from dfs.base.ids import NodeNumber
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Env
from dfs.errors import DeadlineExceeded, DfsError, NotHome, Unreachable
from dfs.metadata.leader.dispatch.leader_route import RECHECK, LeaderRoute
from dfs.metadata.leader.replica import VolumeReplica
from dfs.rpc import calls
from dfs.rpc.latency import MARGIN
from dfs.rpc.peers import peers_of
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)

FAILOVER_TIMEOUT = 1.0  # seconds of failing calls to the leader before a failover
SUSPECT_TIMEOUT = 0.4  # seconds for a ping to a node that is suspected to be down
PROBE = 1.0  # seconds between pings to the other replicas while forwarding
FORGET = 3.0  # seconds without another failure after which failed calls no longer count


class FailoverPolicy:
    """Judges the leaders of all volumes that have a replica on node `number`."""

    def __init__(
        self,
        env: Env,
        number: NodeNumber,
        get_map: Callable[[], ClusterMap],
        is_up: Callable[[NodeNumber], bool],
    ) -> None:
        self._env = env
        self._number = number
        self._get_map = get_map
        self._is_up = is_up
        self._peers = peers_of(env.rpc, env.clock)

    def probe(self, members: tuple[NodeNumber, ...]) -> None:
        """Measure the other replicas now, so that their latency is known when a call times out."""
        for member in members:
            if member != self._number:
                address = self._get_map().address(METADATA, member)
                self._peers.metadata[member].latency.probe(self._env.rpc, address, every=PROBE)

    def target(
        self,
        replica: VolumeReplica,
        route: LeaderRoute,
        forwarded: bool,
        hint: NodeNumber | None,
        now: float,
    ) -> NodeNumber | None:
        """The node to forward to, or None for a pre-vote. Raises `NotHome` on a non-member."""
        me = self._number
        journal = replica.journal
        members = journal.members
        if me not in members:
            raise NotHome(
                f"node {me} is not a replica of volume {replica.volume.hex()}: nodes {members} are",
                *members,
            )
        leader = None if journal.leader == me else journal.leader
        if leader != route.leader or (route.detour and route.detour.via not in members):
            route.leader = leader
            route.detour = None
            route.reset()
        elif now > route.failed_at + FORGET:
            route.forget_failures()
        failed_for = 0.0 if route.failing_since is None else now - route.failing_since
        target = self._likely_leader(replica, route, leader, forwarded, hint)
        if target is None or not failed_for:
            return target
        others = [member for member in members if member not in (target, me)]
        votes = route.current_tally().votes(now)
        voters = [member for member in others if member in votes]
        if voters or route.detour:  # The silence of the rest then shows cut links, and not load.
            others = voters
        usual = MARGIN * self._usual_latency(target, others, needed=len(members) // 2)
        if failed_for >= route.timeout + max(0.0, usual - FAILOVER_TIMEOUT):
            return None
        return (
            None
            if failed_for >= max(SUSPECT_TIMEOUT, usual) and self.is_suspect(target)
            else target
        )

    def _usual_latency(self, leader: NodeNumber, others: list[NodeNumber], needed: int) -> float:
        """Seconds that the leader's reply may take without indicating a failure.

        This is the leader's recent latency, or that of the majority which this node would need
        without it. If those replicas are slow too, the cause is the load or this node.
        """
        quickest = sorted(self._peers.metadata[m].latency.at_least for m in others)[:needed]
        return max([self._peers.metadata[leader].latency.seconds, *quickest])

    def _likely_leader(
        self,
        replica: VolumeReplica,
        route: LeaderRoute,
        leader: NodeNumber | None,
        forwarded: bool,
        hint: NodeNumber | None,
    ) -> NodeNumber | None:
        """The node that leads the volume or should lead it; None means this node."""
        me = self._number
        if route.detour is not None:
            return route.detour.via
        if hint is not None and hint != me:
            return hint
        if leader is not None or forwarded:
            return leader
        first = next(m for m in self.ranked(replica) if m == me or m not in route.unreachable)
        return None if first == me else first

    def ranked(self, replica: VolumeReplica) -> list[NodeNumber]:
        """The journal's members in the map's order, which spreads the leaders over the nodes."""
        members = replica.journal.members
        order = [m for m in self._get_map().volume_replicas(replica.volume) if m in members]
        return order + [m for m in members if m not in order]

    def is_suspect(self, node: NodeNumber) -> bool:
        """Whether gossip or other calls have found the node unresponsive."""
        return self._peers.avoids(METADATA, node) or not self._is_up(node)

    def record_reply(self, route: LeaderRoute) -> None:
        """Record a forwarded call's reply, and check from time to time whether a detour can end."""
        route.reset()
        now = self._env.clock.monotonic()
        if route.detour is None or route.leader is None or now < route.recheck_at:
            return
        route.recheck_at = now + RECHECK

        def answered(answer: object) -> None:
            if not isinstance(answer, Unreachable | DeadlineExceeded):
                route.detour = None

        try:
            address = self._get_map().address(METADATA, route.leader)
            calls.call_with_callback(
                self._env.rpc,
                address,
                node_rpc.PING,
                (),
                timeout=FAILOVER_TIMEOUT,
                on_reply=answered,
            )
        except DfsError as e:  # The map lacks that node, or this one is stopping.
            log.debug("cannot ping node %d: %s", route.leader, e)

    def record_failure(
        self, route: LeaderRoute, error: DfsError, started: float
    ) -> NodeNumber | None:
        """Record a failed call, and return the node to which its error redirects, if any."""
        if started < route.detoured_at:  # The call says nothing about the newer detour.
            return None
        route.failed_at = self._env.clock.monotonic()
        if route.failing_since is None:
            route.failing_since = started
            # The jitter keeps replicas that lost the same leader from taking over together.
            route.timeout = FAILOVER_TIMEOUT + self._env.random.uniform(0.0, 0.5)
        if isinstance(error, NotHome) and error.details:
            redirect = error.details[0]
            return redirect if isinstance(redirect, int) else None
        return None
