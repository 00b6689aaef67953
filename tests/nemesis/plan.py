"""What a run does, and how far it has come."""

import logging
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path
from random import Random

log = logging.getLogger(__name__)

RECOVERY = 120  # seconds after the last fault in which everything must work again
REPAIR = 300  # seconds in which the cluster must regain its full redundancy


@dataclass(frozen=True)
class Plan:
    """The options of a run, which `run.py` explains."""

    seed: int
    faults: tuple[str, ...]
    clients: tuple[str, ...]
    minutes: float | None = None  # None stages each fault once, in the given order
    nodes: int = 5
    lengths: tuple[float, ...] = (3, 8, 18, 25, 40)  # around the timeouts of 15 s and 30 s
    slowdown: float = 1
    out_after: str = "15m"
    tree: Path | None = None  # the programs of another release
    block: str = ""  # the file system, if the database is on a block volume

    @property
    def recovery(self) -> float:
        return RECOVERY * self.slowdown

    @property
    def repair(self) -> float:
        return REPAIR * self.slowdown

    @property
    def counters(self) -> tuple[str, ...]:
        """Those of the database's mount that must grow in a fault. Old releases lack them."""
        return ("short_writes", "lane_reads") if "d1" in self.clients and not self.tree else ()


class Timeline:
    """The state that the threads of a run share."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.faults_over = threading.Event()
        self.run_over = threading.Event()
        self.last_fault = inf  # when the last fault ended; inf while more may come
        # A thread holds one of these while it disturbs such machines. It takes them in this order.
        self.nodes_turn = threading.Lock()
        self.clients_turn = threading.Lock()

    def hold(self, random: Random, victims: object, lengths: Sequence[float] = ()) -> None:
        """Let a fault last for one of its own `lengths`, or else of the plan's."""
        seconds = random.choice(lengths or self.plan.lengths)
        log.info("  for %g s: %s", seconds, victims)
        self.faults_over.wait(seconds)

    def is_overdue(self, progress: float) -> bool:
        """Whether the time for recovery has passed since both the last fault and `progress`."""
        return time.monotonic() > max(self.last_fault, progress) + self.plan.recovery
