"""An event scheduler in virtual time, and a network that delays, loses and duplicates messages.

The scheduler is a heap of (time, order, function), with one source of randomness.  A stopped node
(SIGSTOP, a paused machine) does not run and loses nothing: its incoming and outgoing messages
continue when it resumes.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from heapq import heappop, heappush
from random import Random
from typing import Any

Event = Callable[[], None]
LIMIT = 60_000  # events of a schedule


@dataclass(slots=True)
class NetworkConditions:
    """The delays and fault rates of one schedule's network."""

    drop: float = 0.0
    duplicate: float = 0.0
    late: float = 0.0  # share of messages that take seconds
    base: float = 0.001  # seconds that a message usually takes, at most
    latest: float = 5.0

    @classmethod
    def random(cls, random: Random) -> NetworkConditions:
        return cls(
            drop=random.choice((0.0, 0.01, 0.05, 0.2)),
            duplicate=random.choice((0.0, 0.02, 0.1)),
            late=random.choice((0.0, 0.02, 0.15)),
            base=random.choice((0.001, 0.005, 0.1)),
            latest=random.choice((2.0, 8.0, 50.0)),
        )


class Scheduler:
    """Virtual time and its pending events."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.now = 0.0
        self.events = 0
        self._heap: list[tuple[float, int, Event]] = []
        self._order = 0

    def after(self, delay: float, event: Event) -> None:
        self._order += 1
        heappush(self._heap, (self.now + delay, self._order, event))

    def run(self, until: float, limit: int) -> bool:
        """Run what is due by `until`; False if `limit` events did not suffice."""
        heap = self._heap
        while heap and heap[0][0] <= until:
            due, _, event = heappop(heap)
            self.now = max(self.now, due)
            event()
            self.events += 1
            if self.events > limit:
                return False
        self.now = max(self.now, until)
        return True

    def jump(self, seconds: float) -> None:
        """Advance the time without running events; the overdue ones run next."""
        self.now += seconds


class KvSimNetwork:
    """Carries messages between numbered nodes; clients have negative numbers."""

    def __init__(
        self,
        scheduler: Scheduler,
        weather: NetworkConditions,
        deliver: Callable[[int, int, Any], None],
    ) -> None:
        """`deliver(source, target, message)` is called when one arrives."""
        self.scheduler = scheduler
        self.weather = weather
        self.sent = self.lost = 0
        self._deliver = deliver
        self._cut: set[tuple[int, int]] = set()
        self._stopped: dict[int, list[tuple[int, int, Any]]] = {}
        self.calm = False

    def send(self, source: int, target: int, message: Any) -> None:
        """Send a message, which may be lost, duplicated or overtaken."""
        self.sent += 1
        scheduler = self.scheduler
        weather = self.weather
        random = scheduler.random
        if source == target:
            scheduler.after(0.0, lambda: self._arrive(source, target, message))
            return
        if self.calm:
            delay = random.random() * 0.002
            scheduler.after(delay, lambda: self._arrive(source, target, message))
            return
        if (source, target) in self._cut or random.random() < weather.drop:
            self.lost += 1
            return
        copies = 2 if random.random() < weather.duplicate else 1
        for _ in range(copies):
            delay = random.random() * weather.base
            if random.random() < weather.late:
                delay = random.random() ** 2 * weather.latest
            scheduler.after(delay, lambda: self._arrive(source, target, message))

    def _arrive(self, source: int, target: int, message: Any) -> None:
        held = self._stopped.get(target)
        if held is None:
            self._deliver(source, target, message)
        else:
            held.append((source, target, message))

    # -------------------------------------------------------------------------------- partitions

    def cut(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Drop all further messages from the first node of each pair to the second."""
        self._cut.update(pairs)

    def heal(self) -> None:
        self._cut.clear()

    def stopped(self, node: int) -> bool:
        return node in self._stopped

    def stop(self, node: int) -> None:
        """Pause a node until `carry_on`."""
        self._stopped.setdefault(node, [])

    def carry_on(self, node: int) -> None:
        """Resume a node and deliver its queued messages in order."""
        for source, target, message in self._stopped.pop(node, ()):
            self.scheduler.after(0.0, lambda m=(source, target, message): self._deliver(*m))  # type: ignore[misc]  # mypy: defaults of lambdas

    def forget(self, node: int) -> None:
        """Drop the queued messages of a node that died while it was stopped."""
        if node in self._stopped:
            self._stopped[node] = []
