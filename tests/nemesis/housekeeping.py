"""Garbage collection and snapshots during the faults."""

import itertools
import logging
import time
from collections.abc import Sequence

from tests.nemesis.history import Kind, Ledger, Period
from tests.nemesis.nodes import CommandFailed, SupervisedCluster

log = logging.getLogger(__name__)

KEPT = 2  # snapshots of each volume


class Housekeeper:
    def __init__(self, cluster: SupervisedCluster, ledger: Ledger, volumes: Sequence[str]) -> None:
        # For each volume, the names of its snapshots and when they were taken.
        self.snapshots: dict[str, dict[str, Period]] = {volume: {} for volume in volumes}
        self._cluster = cluster
        self._ledger = ledger
        self._turns = enumerate(itertools.cycle(volumes))
        self._deleted: dict[str, int] = {}  # node -> bytes since the start of its daemon
        self._counted = time.monotonic()

    def collect(self) -> None:
        """Record what the collector has deleted since the last call, and ask it for more."""
        try:
            self._count_deletions()
            self._cluster.admin("gc", "run")
        except CommandFailed as error:
            log.info("  %s", error)

    def _count_deletions(self) -> None:
        with self._ledger.record("gc", Kind.COLLECT) as deletion:
            status = self._cluster.report("gc", "status")
            total = status["deleted_bytes"]
            before = self._deleted.get(status["node"], 0)
            deletion.value = total - before if total >= before else total
            deletion.start, self._counted = self._counted, deletion.start
        self._deleted[status["node"]] = total
        log.info("  GC cycle %s: %d bytes deleted", status["round"].get("round"), deletion.value)

    def rotate_snapshots(self) -> None:
        number, volume = next(self._turns)
        snapshots = self.snapshots[volume]
        start = time.monotonic()
        try:
            self._cluster.admin("snapshot", "create", volume, f"s{number}")
            snapshots[f"s{number}"] = Period(start, time.monotonic())
            if len(snapshots) > KEPT:
                middle = list(snapshots)[1]  # The oldest one must outlast the most GC cycles.
                del snapshots[middle]
                self._cluster.admin("snapshot", "delete", volume, middle)
        except CommandFailed as error:
            log.info("  %s", error)
