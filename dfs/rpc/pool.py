"""Two links per peer, control and bulk, so that a heartbeat never queues behind megabytes."""

from collections.abc import Callable
from functools import partial
from random import Random

import trio

from dfs.auth.credentials import Credential, RevocationCheck, never_revoked
from dfs.auth.local_trust import LocalTrust
from dfs.env import Priority
from dfs.rpc.breaker import BreakerStatistics, CircuitBreaker
from dfs.rpc.client import Link, LinkStatistics
from dfs.rpc.timers import Timers
from dfs.system.cgroup import usable_cores
from dfs.system.scheduling.threads import ThreadPool
from dfs.wire.connection import Connection

BULK_SIZE = 64 << 10  # a request with more data than this is bulk whatever its priority
_BULK = int(Priority.BULK)  # An enum member is slow to look up and to compare.
MAX_SEND_THREADS = 8  # for all bulk links together; one event loop cannot keep more of them busy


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
        trust: LocalTrust,
        credential: Credential | None,
        welcome: RevocationCheck = never_revoked,
    ) -> None:
        self._new_link = partial(
            Link,
            greet=greet,
            timers=timers,
            nursery=nursery,
            random=random,
            counts=counts,
            trust=trust,
            credential=credential,
            welcome=welcome,
            send_threads=self._send_threads,
        )
        self._threads: ThreadPool | None = None
        self._random = random
        self._breakers: dict[str, CircuitBreaker] = {}  # one for both links: the peer is the same
        self._control: dict[str, Link] = {}
        self._bulk: dict[str, Link] = {}

    def link(self, address: str, priority: int, size: int) -> Link:
        """The link for a request of this priority with `size` bytes of data."""
        bulk = priority >= _BULK or size > BULK_SIZE
        links = self._bulk if bulk else self._control
        link = links.get(address)
        if link is None:
            breaker = self._breakers.get(address)
            if breaker is None:
                breaker = self._breakers[address] = CircuitBreaker(self._random)
            links[address] = link = self._new_link(address, bulk=bulk, breaker=breaker)
        return link

    def _send_threads(self) -> ThreadPool:
        if self._threads is None:
            self._threads = ThreadPool(min(usable_cores(), MAX_SEND_THREADS), name="tls-send")
        return self._threads

    def close(self) -> None:
        """End the sending threads, after the tasks of all links have ended."""
        if self._threads is not None:
            self._threads.close()

    def review(self) -> None:
        """End the connections to servers whose certificates have been revoked."""
        for link in (*self._control.values(), *self._bulk.values()):
            link.review()

    def breakers(self) -> dict[str, BreakerStatistics]:
        """State of the circuit breaker of every peer."""
        return {address: b.statistics() for address, b in self._breakers.items()}

    def statistics(self) -> list[LinkStatistics]:
        """State of every link."""
        return [x.statistics() for links in (self._control, self._bulk) for x in links.values()]
