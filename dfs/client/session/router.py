"""Asking the homes of a volume: the owner first, another one when that fails."""

import errno
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

import trio

from dfs.base.hashing import digest, partition_of
from dfs.client.connect import Cluster
from dfs.client.diagnosis import VolumeSilent
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Priority
from dfs.errors import (
    DeadlineExceeded,
    DfsError,
    Fenced,
    Forbidden,
    InUse,
    InvalidArgument,
    NotHome,
    StaleEpoch,
    Unreachable,
)
from dfs.rpc.hedging import HEAD_START
from dfs.rpc.latency import MARGIN, latencies_of
from dfs.rpc.unresponsive import unresponsive_nodes_of

ATTEMPT_TIMEOUT = 3.0  # seconds one home is given to answer, unless it has been slow lately
# The leader answers these as soon as it can, apart from `waits`, so they show how busy it is.
MEASURED = frozenset(("vol.commit", "vol.watch", "vol.follow"))
PROBED = MEASURED | {"vol.open", "vol.succeed"}  # a timeout of these is followed by a ping
PROBE = 5.0  # seconds between pings to a home that lets requests time out
BUSY = 0.75  # seconds of latency; the estimate of a home that hangs is below that at the timeout
ALIVE_MARGIN = 1.0  # seconds after we asked: a session heard of later than that has not just died


def blocker_is_alive(e: InUse, began: float, now: float) -> bool:
    """Whether the session that is in the way was heard of since we `began` to ask.

    Otherwise it may be dead: the home closes it for us when it was silent for longer than any
    delegation lasts.
    """
    silence = e.details[1] if len(e.details) > 1 else None
    return silence is not None and now - silence > began + ALIVE_MARGIN


class VolumeRouter:
    """Where a session's next request goes.

    Any home answers for its volume, by forwarding if need be; asking the owner saves that hop.
    Timeouts are those of a cluster that is not busy; they grow as `dfs.rpc.latency` describes.
    """

    def __init__(self, cluster: Cluster, volume: bytes) -> None:
        """Know no owner yet."""
        self._cluster = cluster
        self._volume = volume
        self._silence = unresponsive_nodes_of(cluster.rpc, cluster.clock)
        self._latencies = latencies_of(cluster.rpc, cluster.clock)
        self._now = cluster.clock.monotonic
        self.leader: int | None = None
        self._timed_out: int | None = None  # the last owner, if all it did wrong was to be late
        self._rotation = 0
        self._map: ClusterMap | None = None  # which `_numbers` are of
        self._numbers: tuple[int, ...] = ()
        self._refused: set[int] = set()  # homes that have nothing to do with us
        self._told: int | None = None  # whom a node that is no home named instead

    def numbers(self) -> tuple[int, ...]:
        """Numbers of the homes, by the newest map; while they move the new ones, then the old."""
        current = self._cluster.get_map()
        if current is not self._map:
            old = current.old_replicas(METADATA, partition_of(digest(self._volume)))
            self._numbers = tuple(dict.fromkeys((*current.volume_replicas(self._volume), *old)))
            self._map = current
        return self._numbers

    @property
    def latency(self) -> float:
        """Seconds that slow answers took lately: the owner's, or any home's if none is known."""
        current, homes = self._cluster.get_map(), self.numbers()
        if self.leader in homes:
            homes = (self.leader,)
        return max(self._latencies.of(current.address(METADATA, home)).seconds for home in homes)

    def stretch(self, seconds: float) -> float:
        """A pause or a timeout of so many seconds, lengthened while the volume's homes are slow."""
        return max(seconds, MARGIN * self.latency)

    def _choose(self) -> tuple[int, str, int]:
        """Whom to ask now: number and address of a node, and the epoch of the map that has them."""
        current, home = self._cluster.get_map(), self.leader
        if self._told is not None:
            home, self._told = self._told, None
        elif home is None or home not in self.numbers():
            home = self._busy_owner()
            home = self._in_turn() if home is None else home
        return home, current.address(METADATA, home), current.epoch

    def _busy_owner(self) -> int | None:
        """The owner whose answer timed out, if it has since proved to be alive and very busy.

        Another home would only forward the request to it, which takes even longer.
        """
        home = self._timed_out
        if home is None or home not in self.numbers():
            return None
        address = self._cluster.get_map().address(METADATA, home)
        return home if self._latencies.of(address).seconds > BUSY else None

    def _in_turn(self) -> int:
        """A home while the owner is not known: each in its turn, who was silent lately last."""
        homes = self.numbers()
        at = self._rotation % len(homes)
        homes = (*homes[at:], *homes[:at])
        if not self._silence:
            return homes[0]
        avoids = self._silence.avoids
        return next((home for home in homes if not avoids(METADATA, home)), homes[0])

    def note_leader(self, owner: int | None) -> None:
        """An answer named the owner (None or negative: it does not know)."""
        if owner is not None and owner >= 0:
            self.leader, self._timed_out = owner, None

    async def ask(
        self,
        method: str,
        args: tuple[Any, ...],
        *,
        timeout: float,
        waits: float = 0.0,
        priority: int = Priority.NORMAL,
    ) -> Any:
        """One attempt at one home; a failure makes the next attempt go to another one.

        `waits`: the seconds of `timeout` that the home may take on purpose.
        """
        home, address, epoch = self._choose()
        timeout = waits + self._latencies.of(address).stretch(timeout - waits)
        due = self._due(method, home) + waits
        try:
            # `call`, not a wait for `launch`: it takes its request back when the task is cancelled.
            result, _ = await self._cluster.rpc.call(
                address, method, args, timeout=timeout, priority=priority, epoch=epoch
            )
        except DfsError as e:
            self._measure(method, address, due, e)
            self._failed(home, e)
            await self._learn(home, e)
            raise
        self._measure(method, address, due, result)
        self._silence.answered(METADATA, home)
        self._refused.clear()
        return result

    def _due(self, method: str, home: int) -> float:
        """The time from which the latency of a request counts; infinity if it is not measured.

        A request that another home forwards may wait for a failover, which is no sign of load.
        """
        return self._now() if home == self.leader and method in MEASURED else inf

    def _measure(self, method: str, address: str, due: float, answer: object) -> None:
        """Learn a home's latency from its answer, or from a ping if the request has timed out."""
        if isinstance(answer, DeadlineExceeded) and method in PROBED:
            self._latencies.probe(self._cluster.rpc, address, every=PROBE)
        elif not isinstance(answer, DfsError):
            self._latencies.of(address).note(self._now() - due)

    async def ask_any(
        self, method: str, args: tuple[Any, ...], *, timeout: float, waits: float = 0.0
    ) -> Any:
        """`ask`, and the next home as well whenever one was silent for `HEAD_START`.

        For what may be done twice.  The first answer counts, and of failures the last home's.
        `waits`: seconds that a home takes on purpose.
        """
        answers: list[tuple[int, Any]] = []
        news = trio.lowlevel.ParkingLot()
        last = -1

        def answered(home: int, at: str, due: float, answer: tuple[Any, Any] | DfsError) -> None:
            self._measure(method, at, due, answer)
            if home == last or not isinstance(answer, Unreachable | DeadlineExceeded):
                answers.append((home, answer))
                news.unpark_all()

        for _ in self.numbers():
            if last >= 0:
                self._failed(last, DeadlineExceeded("silent"))
                if self._busy_owner() == last:
                    break
            last, address, epoch = self._choose()
            latency = self._latencies.of(address)
            on_reply = partial(answered, last, address, self._due(method, last) + waits)
            patience = waits + latency.stretch(timeout - waits)
            self._cluster.rpc.request(
                address, method, args, timeout=patience, on_reply=on_reply, epoch=epoch
            )
            with trio.move_on_after(waits + latency.stretch(HEAD_START)):
                while not answers:
                    await news.park()
            if answers:
                break
        while not answers:
            await news.park()
        home, answer = answers[0]
        if isinstance(answer, DfsError):
            self._failed(home, answer)
            await self._learn(home, answer)
            raise answer
        self._silence.answered(METADATA, home)
        self._refused.clear()
        return answer[0]

    @property
    def access_denied(self) -> bool:
        """Whether too many homes refuse us for the others to be of use."""
        homes = self.numbers()
        return 2 * len(self._refused.intersection(homes)) >= len(homes)

    def ask_with_callback(
        self,
        method: str,
        args: tuple[Any, ...],
        *,
        timeout: float,
        then: Callable[[Any], None],
    ) -> None:
        """`ask` without a task that waits: calls `then` from the loop with the result or the error.

        `then` is called once, never from inside; what a failure says about the map is left to the
        next `ask`.  May raise `ConfigError` or `Unreachable` instead.
        """
        home, address, epoch = self._choose()
        latency, due = self._latencies.of(address), self._due(method, home)

        def answered(answer: tuple[Any, Any] | DfsError) -> None:
            self._measure(method, address, due, answer)
            if not isinstance(answer, DfsError):
                then(answer[0])
                return
            self._failed(home, answer)
            then(answer)

        self._cluster.rpc.request(
            address, method, args, timeout=latency.stretch(timeout), on_reply=answered, epoch=epoch
        )

    def _failed(self, home: int, error: DfsError) -> None:
        """An attempt at `home` came to nothing, unless that is its answer: ask another one next.

        What did not answer at all is asked last for a while, by everybody in the process.
        """
        if isinstance(error, Fenced | InUse | InvalidArgument):
            return
        if isinstance(error, Forbidden):
            self._refused.add(home)
        if isinstance(error, Unreachable | DeadlineExceeded):
            self._silence.failed(METADATA, home)
        if home in (self.leader, self._timed_out):
            self._timed_out = home if isinstance(error, DeadlineExceeded) else None
        if self.leader == home:
            homes = self.numbers()
            self.leader = None
            self._rotation = homes.index(home) + 1 if home in homes else 0
        elif self.leader is None:
            self._rotation += 1

    async def _learn(self, home: int, error: DfsError) -> None:
        """Take from a failure what it says about the map, and about who is the owner."""
        if isinstance(error, StaleEpoch) and not self._cluster.learn(error):
            await self._cluster.refresh_map()
        elif isinstance(error, NotHome):
            told = error.details[0] if error.details else None
            if not isinstance(told, int) or told == home:
                return
            members = {node.number for node in self._cluster.get_map().nodes}
            if told in members:
                self._told = told
            if told not in self.numbers():
                await self._cluster.refresh_map()

    async def back_off(self, attempt: int) -> None:
        """Wait before another attempt: exponential, with jitter, half a second at most."""
        await trio.sleep(
            self._cluster.random.uniform(0.5, 1.0) * min(0.5, 0.01 * 2 ** min(attempt, 8))
        )

    def no_quorum(self, deadline: float, last: DfsError | None = None) -> VolumeSilent:
        """What to tell when nobody gave a confirmed answer for `deadline` seconds."""
        homes = ", ".join(map(self._cluster.get_map().name_of, self.numbers()))
        error = VolumeSilent(
            f"no quorum for volume {self._volume.hex()}: none of its replicas ({homes}) gave a"
            f" confirmed answer for {deadline:g} s; `dfs cluster status` shows which are up"
            + (f"; last: {last}" if last else ""),
            errno.EIO,
        )
        error.volume = self._volume
        return error
