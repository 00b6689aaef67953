"""What a replica knows about its way to the leader of one volume. Times are monotonic seconds."""

from math import inf
from typing import NamedTuple

import trio

from dfs.base.ids import NodeNumber

VOTE_LIFETIME = 3.0  # seconds
RECHECK = 5.0  # seconds between checks whether a detour is still needed

Votes = dict[NodeNumber, NodeNumber | None]  # voter -> the leader for which it vouches, if any


class Detour(NamedTuple):
    """A replica that takes this node's requests, and the node that is expected to serve them."""

    via: NodeNumber
    leader: NodeNumber


class VoteTally:
    """The replies to one pre-vote."""

    def __init__(self) -> None:
        self.ask_at: dict[NodeNumber, float] = {}  # when each replica may be asked again
        self._votes: dict[NodeNumber, tuple[NodeNumber | None, float]] = {}
        self._waiting = trio.lowlevel.ParkingLot()

    def add(self, voter: NodeNumber, leader: NodeNumber | None, now: float) -> None:
        """Record the leader for which a replica vouches, or None for its consent."""
        self._votes[voter] = (leader, now + VOTE_LIFETIME)
        self._waiting.unpark_all()

    def votes(self, now: float) -> Votes:
        """The votes that are still valid, by voter. The quickest voter comes first."""
        return {voter: leader for voter, (leader, until) in self._votes.items() if now < until}

    async def wait(self) -> None:
        """Wait for the next vote."""
        await self._waiting.park()


class LeaderRoute:
    """This node's recent failures in reaching the leader, and its way around them."""

    __slots__ = (
        "detour", "detoured_at", "failed_at", "failing_since", "leader", "recheck_at",
        "stays_until", "tally", "timeout", "tried", "unreachable",
    )  # fmt: skip

    def __init__(self) -> None:
        self.leader: NodeNumber | None = None  # the node to which the other fields refer
        self.failing_since: float | None = None  # the start of the first of the failed calls
        self.failed_at = 0.0  # time of the last failure
        self.timeout = 0.0  # seconds from `failing_since` until a failover
        self.unreachable: set[NodeNumber] = set()
        self.stays_until = -inf  # `vol.lead` is refused until then
        self.tally: VoteTally | None = None
        self.detour: Detour | None = None
        self.detoured_at = -inf
        self.recheck_at = -inf  # when to ping the leader, to end the detour
        self.tried: tuple[NodeNumber, ...] = ()  # the detours since the last successful call

    def forget_failures(self) -> None:
        """Begin the time until a failover anew."""
        self.failing_since = None
        self.unreachable.clear()

    def reset(self) -> None:
        """Forget the failures and the votes, after a successful call or a change of leader."""
        self.forget_failures()
        self.tally = None
        self.tried = ()

    def current_tally(self) -> VoteTally:
        """The votes that were requested since the last successful call or detour."""
        if self.tally is None:
            self.tally = VoteTally()
        return self.tally

    def take_detour(self, detour: Detour, now: float) -> None:
        """Send the next requests through another replica."""
        self.forget_failures()
        self.tally = None
        self.tried += (detour.via,)
        self.detour = detour
        self.detoured_at = now
        self.recheck_at = now + RECHECK
