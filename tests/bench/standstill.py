"""Measures the intervals in which a CPU of this machine did not run at all. Needs root.

The host of a virtual machine can take a CPU away for up to 20 ms at a time. This adds latency that
the machine's own programs did not cause. A sentinel with the highest priority on each CPU therefore
records when it wakes up late, as `cyclictest` does.
"""

import multiprocessing
import os
import time
from bisect import bisect_right
from itertools import accumulate

FORK = multiprocessing.get_context("fork")

NAP = 0.001  # seconds
LATE = 0.001


def _watch(processor, until, found):
    os.sched_setaffinity(0, {processor})
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    gaps = []
    while (due := time.monotonic() + NAP) < until:
        time.sleep(NAP)
        if (now := time.monotonic()) > due + LATE:
            gaps.append((due, now))
    found.put(gaps)


class Sentinels:
    """One sentinel per CPU, running until a time on the monotonic clock."""

    def __init__(self, until):
        self._found = FORK.Queue()
        self._processes = [
            FORK.Process(target=_watch, args=(processor, until, self._found))
            for processor in os.sched_getaffinity(0)
        ]
        for process in self._processes:
            process.start()

    def wait(self):
        """Wait for the sentinels to end, and return their observations."""
        gaps = [gap for _ in self._processes for gap in self._found.get(timeout=10)]
        for process in self._processes:
            process.join()
        return Standstills(gaps)


class Standstills:
    """Times (begin, end) in which any processor stood still; they may overlap."""

    def __init__(self, gaps):
        self._begins, self._ends = [], []
        for begin, end in sorted(gaps):
            if self._ends and begin <= self._ends[-1]:
                self._ends[-1] = max(self._ends[-1], end)
            else:
                self._begins.append(begin)
                self._ends.append(end)
        lengths = (end - begin for begin, end in zip(self._begins, self._ends, strict=True))
        self._sums = list(accumulate(lengths))

    def between(self, begin, end):
        """The seconds of standstill within an interval."""
        return self._until(end) - self._until(begin)

    def _until(self, moment):
        last = bisect_right(self._begins, moment) - 1
        return 0.0 if last < 0 else self._sums[last] - max(0.0, self._ends[last] - moment)
