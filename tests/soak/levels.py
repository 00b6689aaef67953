"""Decides whether a series of measurements levels off."""

from itertools import accumulate, pairwise
from typing import NamedTuple

WINDOWS = 3
MIB = 1 << 20
# The growth from one window to the next that is too small to tell from noise.
TOLERANCES = {
    "memory": MIB,
    "descriptors": 0,
    "threads": 0,
    "children": 0,
    "disk": MIB,
    "files": 1,
    "metric series": 0,
}


class Reading(NamedTuple):
    """A measurement, of which `cached` belongs to caches or logs that may grow up to `budget`."""

    value: int
    cached: int = 0
    budget: int = 0


def floors(readings):
    """The lowest value in each window, without what caches within their budget explain.

    The minimum ignores bursts and sawtooth patterns. Caches count with their largest size so far,
    because an allocator keeps much of what they free.
    """
    explained = accumulate((min(r.cached, r.budget) for r in readings), max)
    rest = [r.value - cached for r, cached in zip(readings, explained, strict=True)]
    edges = [len(rest) * n // WINDOWS for n in range(WINDOWS + 1)]
    return [min(rest[start:end]) for start, end in pairwise(edges)]


def levels(samples):
    """The `floors` of each (subject, kind) that is in all samples."""
    lasting = [key for key in samples[0] if all(key in sample for sample in samples)]
    return {key: floors([sample[key] for sample in samples]) for key in lasting}


def leaks(samples):
    """The `levels` that rise in every window. A pool that fills up stops rising."""
    return {
        (subject, kind): found
        for (subject, kind), found in levels(samples).items()
        if all(b - a > TOLERANCES[kind] for a, b in pairwise(found))
    }
