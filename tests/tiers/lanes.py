"""Hands out the parts of a run to lanes, which run side by side."""

import itertools
import os
from collections.abc import Mapping

from tests.tiers.membership import Tier
from tests.tiers.parts import ALONE, LAB, is_file

MAX_LANES = 8
MAX_LAB_LANES = 3
# Each batch pays for its own imports, but the last one leaves the other lanes idle.
BATCH_SECONDS = 400


def lane_count(tier: Tier) -> int:
    """One lane for each core, and one more, because tests on real clusters also wait.

    The tiers after the gate wait out many real timeouts, so they have two lanes for each core.
    """
    per_core = 2 if tier > Tier.GATE else 1
    return min(per_core * len(os.sched_getaffinity(0)) + 1, MAX_LANES)


def lab_lane_count() -> int:
    """One lane for two cores.  With one core, a cluster's pods miss their liveness probes."""
    lanes = len(os.sched_getaffinity(0)) // 2
    return min(max(lanes, 1), MAX_LAB_LANES)


class PartQueue:
    """Parts that may run side by side, in their order and with their expected seconds."""

    def __init__(self, seconds: Mapping[str, float], lanes: int) -> None:
        self.lanes = lanes
        self._pending = dict(seconds)
        self._batch_seconds = min(sum(seconds.values()) / lanes, BATCH_SECONDS)

    def take(self, time_left: float) -> list[str]:
        """Remove the next parts that fit into `time_left`, as a batch for one process."""
        batch: list[str] = []
        total = 0.0
        for part, seconds in list(self._pending.items()):
            if total + seconds > time_left or (batch and not is_file(part)):
                continue
            batch.append(part)
            total += self._pending.pop(part)
            if total > self._batch_seconds or not is_file(part):
                break
        return batch


def queues(seconds: Mapping[str, float], lanes: int) -> list[PartQueue]:
    """The queues of a run, which run one after another and keep the order of the parts."""

    def kind(part: str) -> tuple[str, int]:
        if part.startswith(LAB):
            return "lab", lab_lane_count()
        return ("alone", 1) if part in ALONE else ("other", lanes)

    return [
        PartQueue({part: seconds[part] for part in group}, count)
        for (_name, count), group in itertools.groupby(seconds, kind)
    ]
