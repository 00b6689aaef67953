"""Asks the other replicas before a take-over, so that a working leader keeps leading.

This is the pre-vote of Raft (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 9.6).
Idle journals send no heartbeats, so a voter checks on demand. It *vouches* for a leader that it can
reach, and whose ballot a majority has just confirmed. Any other reply is its consent.

- If a replica vouches, the candidate sends its requests on a *detour* through that replica.
- If a majority consents, the candidate takes over. Replicas whose detours have failed count too,
  so that a leader which passes the check but serves nothing is replaced (`rule_overrule`).
- Otherwise the candidate leaves its ballot alone, and therefore deposes no leader when it returns.
  It tries a detour through a voter, which may reach more replicas.

Votes only choose who tries to lead. The journal is safe with any outcome.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import trio

from dfs.base.ids import NodeNumber
from dfs.env import Answer, Buffer, Env, Handler, Priority, RequestContext
from dfs.errors import Busy, DeadlineExceeded, DfsError, Unreachable
from dfs.metadata.journal.host import JournalHandle, JournalHost
from dfs.metadata.leader.dispatch.failover import (
    FAILOVER_TIMEOUT,
    SUSPECT_TIMEOUT,
    FailoverPolicy,
)
from dfs.metadata.leader.dispatch.fitness import LeaderFitness
from dfs.metadata.leader.dispatch.leader_route import Detour, LeaderRoute, Votes, VoteTally
from dfs.metadata.leader.dispatch.local_volumes import LocalVolumes
from dfs.metadata.leader.replica import TAKE_OVER_WAIT, VolumeReplica
from dfs.rpc import calls
from dfs.rpc.latency import MAX_TIMEOUT, SLOW
from dfs.rpc.peers import peers_of
from dfs.wire.methods import lease_rpc, node_rpc
from dfs.wire.methods.lease_rpc import VouchReply, VouchRequest

log = logging.getLogger(__name__)

RESEND = 0.5  # seconds until a replica without a vote is asked again
LOOK = 0.1  # seconds between checks of the journal while a request waits for votes


class LeaderPreVote:
    """This node as a candidate and as a voter, for all its volumes."""

    def __init__(
        self,
        env: Env,
        journals: JournalHost,
        volumes: LocalVolumes,
        failover: FailoverPolicy,
        fitness: LeaderFitness,
    ) -> None:
        self._rpc = env.rpc
        self._now = env.clock.monotonic
        self._number = journals.number
        self._journals = journals
        self._volumes = volumes
        self._failover = failover
        self._fitness = fitness
        self._peers = peers_of(env.rpc, env.clock)

    # ---------------------------------------------------------------------------- the candidate

    @contextmanager
    def asking_if_overdue(
        self, replica: VolumeReplica, route: LeaderRoute, target: NodeNumber, waits: float
    ) -> Iterator[None]:
        """Ask for votes if the enclosed call to `target` is late, without waiting for its timeout.

        The voters need their own timeout to find a hung leader, which must not add to the failover.
        If they are late too, the cause is overload, which their checks would only make worse.
        """
        scope = trio.CancelScope()

        def ask() -> None:
            voters = (m for m in replica.journal.members if m not in (self._number, target))
            if any(self._peers.metadata[m].latency.at_least < SLOW for m in voters):
                self._ask(replica, route.current_tally())

        async def ask_later() -> None:
            with scope:
                await trio.sleep(waits + self._stretch(target, SUSPECT_TIMEOUT))
                ask()

        if route.failing_since is not None or self._failover.is_suspect(target):
            ask()
        elif self._volumes.nursery is not None:
            self._volumes.nursery.start_soon(ask_later)
        try:
            yield
        finally:
            scope.cancel()

    async def find_leader(self, replica: VolumeReplica, route: LeaderRoute) -> bool:
        """Take over or choose a detour, as the votes decide. Return False if too few arrive.

        Raises the errors of `VolumeReplica.take_over`.
        """
        journal = replica.journal
        known = journal.leader
        tally = route.current_tally()
        give_up = self._now() + TAKE_OVER_WAIT
        # A new volume has no leader to protect, and a take-over in progress has had its votes.
        is_new = known is None and journal.chosen == 1 and route.failing_since is None
        while not (is_new or replica.is_taking_over or journal.is_leader):
            if route.tally is not tally or journal.leader != known:
                return True  # Another request or the journal has found a leader meanwhile.
            votes = tally.votes(self._now())
            if detour := self.rule_detour(route, votes):
                route.take_detour(detour, self._now())
                return True
            may_overrule = self.rule_overrule(votes)
            if may_overrule and self.rule_majority(journal, votes):
                # With a failed disk, this node could not store the promise of its own ballot.
                if self._fitness.disk_fault() and self._leave_to_voter(route, votes):
                    return True
                break
            if self._now() >= give_up:
                if route.tried and not may_overrule:  # The next pass tries a detour again.
                    route.tried = ()
                    continue
                # The silent members may be gone for good, after a change that this replica missed.
                journal.catch_up(tuple(votes))
                if self._leave_to_voter(route, votes):
                    return True
                route.tried = ()  # This node is cut off, so those failures prove nothing.
                return False
            await self._wait_for_vote(replica, tally)
        route.detour = None
        await replica.take_over()
        route.reset()
        return True

    def _leave_to_voter(self, route: LeaderRoute, votes: Votes) -> bool:
        """Send the requests to an untried voter, so that it takes over. False if there is none."""
        voter = next((voter for voter in votes if voter not in route.tried), None)
        if voter is not None:
            route.take_detour(Detour(via=voter, leader=voter), self._now())
        return voter is not None

    def rule_detour(self, route: LeaderRoute, votes: Votes) -> Detour | None:
        """A candidate tries each replica that vouches, before it takes over."""
        for voter, leader in votes.items():
            if leader is not None and voter not in route.tried:
                return Detour(via=voter, leader=leader)
        return None

    def rule_overrule(self, votes: Votes) -> bool:
        """A candidate replaces a confirmed leader only if it is fit and reaches that leader.

        Otherwise the candidate may itself be the cause of the failed calls. The replica on its
        detour sees whether they fail at the leader, and then holds its own pre-vote.
        """
        leaders = {leader for leader in votes.values() if leader is not None}
        return not leaders or (leaders.issubset(votes) and not self._fitness.impairment())

    def rule_majority(self, journal: JournalHandle, votes: Votes) -> bool:
        """A candidate raises its ballot only if it reaches a majority."""
        return len({self._number, *votes}.intersection(journal.members)) > len(journal.members) // 2

    async def check_transfer(self, replica: VolumeReplica) -> None:
        """Raise `Busy` unless this node may replace a working leader, as `vol.lead` asks."""
        refusal = f"node {self._number} will not lead volume {replica.volume.hex()}"
        if objection := self._fitness.objection():
            raise Busy(f"{refusal}: {objection}")
        tally = VoteTally()
        with trio.move_on_after(2 * FAILOVER_TIMEOUT):
            while not replica.journal.is_leader:
                votes = tally.votes(self._now())
                # Otherwise the clients on two sides of a cut would pull the leader back and forth.
                if self.rule_overrule(votes) and self.rule_majority(replica.journal, votes):
                    break
                await self._wait_for_vote(replica, tally)
            return
        raise Busy(f"{refusal}: it cannot reach the leader or a majority; see `dfs health`")

    async def _wait_for_vote(self, replica: VolumeReplica, tally: VoteTally) -> None:
        with trio.move_on_after(LOOK):
            self._ask(replica, tally)
            await tally.wait()

    def _ask(self, replica: VolumeReplica, tally: VoteTally) -> None:
        """Ask the members that have no current vote, unless they were asked a moment ago."""
        now = self._now()
        votes = tally.votes(now)
        request = VouchRequest(
            replica.volume, candidate=self._number, leader=replica.journal.leader
        )
        for member in replica.journal.members:
            if member == self._number or member in votes or now < tally.ask_at.get(member, now):
                continue
            tally.ask_at[member] = now + self._stretch(member, RESEND)
            try:
                calls.call_with_callback(
                    self._rpc,
                    self._journals.address(member),
                    lease_rpc.VOUCH,
                    request,
                    timeout=MAX_TIMEOUT,
                    on_reply=partial(self._count, tally, member),
                    priority=Priority.HIGH,
                )
            except DfsError as e:  # The map lacks the member, or this node is stopping.
                log.debug("cannot ask node %d for its vote: %s", member, e)

    def _count(
        self, tally: VoteTally, voter: NodeNumber, answer: tuple[VouchReply, Buffer] | DfsError
    ) -> None:
        if not isinstance(answer, DfsError):
            reply, _ = answer
            tally.add(voter, reply.leader, self._now())
        elif not isinstance(answer, Unreachable | DeadlineExceeded):
            tally.add(voter, None, self._now())  # COMPAT(0.5): its nodes reply `UnknownMethod`.

    def _stretch(self, node: NodeNumber, seconds: float) -> float:
        return self._peers.metadata[node].latency.stretch(seconds)

    # -------------------------------------------------------------------------------- the voter

    def handlers(self) -> dict[str, Handler]:
        """The handler of `vol.vouch`."""
        return dict([calls.serve(lease_rpc.VOUCH, self._vouch)])

    async def _vouch(
        self, _ctx: RequestContext, request: VouchRequest, _data: memoryview
    ) -> Answer[VouchReply]:
        journal = self._journals.get(request.volume)
        leader = None
        try:
            if journal is not None and journal.is_leader:
                leader = await self._check_self(journal)
            elif journal is not None and request.candidate is not None:
                leader = await self._check_leader(journal, request)
        except DfsError as e:
            log.debug("volume %s has no working leader: %s", request.volume.hex(), e)
        return VouchReply(leader), b""

    async def _check_self(self, journal: JournalHandle) -> NodeNumber | None:
        """Return this node if it runs, can write, and has a majority."""
        if self._volumes.nursery is None or self._fitness.disk_fault():
            return None
        self._journals.check()
        await journal.confirm(self._volumes.quorum.stretch(FAILOVER_TIMEOUT))
        return self._number

    async def _check_leader(
        self, journal: JournalHandle, request: VouchRequest
    ) -> NodeNumber | None:
        """Return the leader if it vouches for itself."""
        # A voter that was down during the last take-over may know less than the candidate.
        ruled_out = (None, self._number, request.candidate)
        leader = next((n for n in (journal.leader, request.leader) if n not in ruled_out), None)
        if leader is None:
            return None
        address = self._journals.address(leader)
        # The ping finds a hung leader quickly, so a live one can have more time for its proof.
        timeout = self._stretch(leader, SUSPECT_TIMEOUT)
        await calls.call(
            self._rpc, address, node_rpc.PING, (), timeout=timeout, priority=Priority.HIGH
        )
        reply, _ = await calls.call(
            self._rpc,
            address,
            lease_rpc.VOUCH,
            VouchRequest(request.volume),
            timeout=self._stretch(leader, FAILOVER_TIMEOUT),
            priority=Priority.HIGH,
        )
        return reply.leader
