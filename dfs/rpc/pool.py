"""The links of an endpoint: one for each peer and traffic class that is in use."""

from collections.abc import Callable, Mapping
from functools import partial
from random import Random

import trio

from dfs.auth.credentials import Credential, RevocationCheck, never_revoked
from dfs.auth.local_trust import LocalTrust
from dfs.env import LaneReceiver
from dfs.rpc.breaker import BreakerStatistics, CircuitBreaker
from dfs.rpc.client import Link, LinkStatistics
from dfs.rpc.flow.drops import DropDetector
from dfs.rpc.flow.round_trips import LongRoundTrips
from dfs.rpc.flow.slow_requests import SlowRequests
from dfs.rpc.flow.traffic_class import TrafficClass, classify
from dfs.rpc.lanes.client import run_lane
from dfs.rpc.timers import Timers
from dfs.system.cgroup import usable_cores
from dfs.system.scheduling.threads import ThreadPool
from dfs.wire.connection import Connection

MAX_SEND_THREADS = 8  # One event loop cannot keep more of them busy.


def make_tls_threads() -> ThreadPool:
    """Return a pool for `dfs.rpc.bulk_tls`, which all links or all clients of a server share."""
    return ThreadPool(min(usable_cores(), MAX_SEND_THREADS), name="tls")


class LinkPool:
    """All links of an endpoint, by address."""

    def __init__(
        self,
        *,
        greet: Callable[[], Connection],
        timers: Timers,
        nursery: trio.Nursery,
        random: Random,
        counts: dict[str, int],
        slow: SlowRequests,
        trust: LocalTrust,
        credential: Credential | None,
        welcome: RevocationCheck = never_revoked,
        redirects: Mapping[str, str] | None = None,
    ) -> None:
        self._redirects = redirects
        self._new_link = partial(
            Link,
            greet=greet,
            timers=timers,
            nursery=nursery,
            random=random,
            counts=counts,
            drops=DropDetector(),
            round_trips=LongRoundTrips(),
            slow=slow,
            on_forbidden=self._present_new_credential,
            trust=trust,
            credential=credential,
            welcome=welcome,
            send_threads=self._send_threads,
        )
        self._threads: ThreadPool | None = None
        self._random = random
        self._breakers: dict[str, CircuitBreaker] = {}  # one for all links to a peer
        self._links: dict[tuple[str, TrafficClass], Link] = {}
        self._lanes: set[Link] = set()

    def link(self, address: str, priority: int, size: int) -> Link:
        """The link for a message of this priority and `size` bytes."""
        if self._redirects:
            address = self._redirects.get(address, address)
        traffic_class = classify(priority, size)
        link = self._links.get((address, traffic_class))
        if link is None:
            breaker = self._breakers.get(address)
            if breaker is None:
                breaker = self._breakers[address] = CircuitBreaker(self._random)
            link = self._new_link(address, traffic_class=traffic_class, breaker=breaker)
            self._links[address, traffic_class] = link
        return link

    async def run_lane(self, address: str, method: str, receiver: LaneReceiver) -> None:
        """Run a lane on a link of its own, whose failures do not count against the peer."""
        breaker = CircuitBreaker(self._random)
        link = self._new_link(address, traffic_class="control", breaker=breaker)
        self._lanes.add(link)
        try:
            await run_lane(link, method, receiver)
        finally:
            self._lanes.remove(link)

    def _present_new_credential(self, address: str) -> None:
        """A peer that refuses an outdated credential on one link would do so on the others."""
        for link in self._links.values():
            if link.address == address:
                link.reconnect_if_renewed()

    def _send_threads(self) -> ThreadPool:
        if self._threads is None:
            self._threads = make_tls_threads()
        return self._threads

    def close(self) -> None:
        """End the threads, after the tasks of all links have ended."""
        if self._threads is not None:
            self._threads.close()

    def review(self) -> None:
        """End the connections to servers whose certificates have been revoked."""
        for link in (*self._links.values(), *self._lanes):
            link.review()

    def recall_undelivered(self) -> None:
        """Call `Link.recall_undelivered` for all links."""
        for link in self._links.values():
            link.recall_undelivered()

    def breakers(self) -> dict[str, BreakerStatistics]:
        """State of the circuit breaker of every peer."""
        return {address: b.statistics() for address, b in self._breakers.items()}

    def statistics(self) -> list[LinkStatistics]:
        """State of every link."""
        return [link.statistics() for link in self._links.values()]
