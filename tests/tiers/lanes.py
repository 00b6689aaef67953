"""Divides the parts of a tier among lanes, which run side by side."""

import os
from collections.abc import Mapping

from tests.tiers.durations import Duration
from tests.tiers.membership import Tier

MAX_LANES = 8  # each lane pays for its own imports and shared clusters


def lane_count(tier: Tier) -> int:
    """One lane for each core, and one more, because tests on real clusters also wait.

    The tiers after the gate wait out many real timeouts, so they have two lanes for each core.
    """
    per_core = 2 if tier > Tier.GATE else 1
    return min(per_core * len(os.sched_getaffinity(0)) + 1, MAX_LANES)


def divide(table: Mapping[str, Duration], count: int) -> list[list[str]]:
    """Cut the parts, in their order, into at most `count` lanes that take about the same time.

    Neighbors stay together for two reasons.  They share imports and clusters.  And some lanes then
    mostly wait while others mostly compute, whereas lanes with equal mixes would all wait at once.
    """
    share = sum(duration.elapsed for duration in table.values()) / count
    lanes: list[list[str]] = [[] for _ in range(count)]
    start = 0.0
    for part, duration in table.items():
        middle = start + duration.elapsed / 2
        index = int(middle / share) if share else 0
        lanes[min(index, count - 1)].append(part)
        start += duration.elapsed
    return [lane for lane in lanes if lane]
