"""A daemon's health checks, for `/healthz` and `dfs cluster status`.

A component that can get stuck in a bad state registers a check for that state. A fault that a
restart cures ends the process instead. The process saves the reason, and its successor reports it.
"""

import logging
from collections.abc import Callable, Iterable

from dfs.base.clock import Clock
from dfs.base.codec import pack, unpack
from dfs.base.disk_limits import DiskLevel, DiskWatch
from dfs.daemon.links.history import LinkHistory
from dfs.daemon.trends import Trends
from dfs.daemon.workers import ListedWorker, Worker
from dfs.env import Disk
from dfs.errors import DfsError
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.reports.node_status import LimitUse, NodeStatus

log = logging.getLogger(__name__)

ENDED = "ended"  # in the data directory: when and why the daemon last exited on a fault
FORMAT = 1
EXIT_REASON_LIFETIME = 7 * 86400 * 10**9  # ns for which the exit reason is reported
MAP_FETCH_GRACE = 30.0  # seconds in which a node may fetch a map that it has heard of
FAILURES = 10  # rounds in a row after which a background loop counts as broken

HealthCheck = Callable[[], str]


class Health:
    """The health checks of one daemon; `str` describes the problems, or is empty."""

    def __init__(self, clock: Clock) -> None:
        """While `starting` is not empty, it is the only problem reported and no check runs."""
        self._clock = clock
        self._checks: list[tuple[HealthCheck, float, str]] = []
        self._advisories: list[tuple[HealthCheck, str]] = []
        self._since: dict[HealthCheck, float] = {}
        self.starting = "starting: loading data from disk"
        self.exit_reason = ""  # of the previous process; it does not make this one unhealthy
        self.warnings: list[tuple[str, str]] = []  # (code, text); nor do these
        self.disk_fault = ""  # the verdict of the `DiskProbe`, which runs on another thread
        self.trends = Trends()
        self.links = LinkHistory()
        self.catching_up: HealthCheck = lambda: ""  # why a healthy daemon is not ready yet
        # A real daemon sets this to `ProcessResources.measure`.
        self.resources: Callable[[], tuple[LimitUse, ...]] = tuple

    def add(self, check: HealthCheck, *, after: float = 0.0, code: str = "DAEMON_FAILING") -> None:
        """Register a cheap check that returns a description of a problem, or "".

        The problem is reported only after it has lasted for `after` seconds. `code` is one of
        `dfs.monitor.health.codes`.
        """
        self._checks.append((check, after, code))

    def advise(self, check: HealthCheck, *, code: str) -> None:
        """Register a check like `add`, for a finding that leaves the daemon healthy."""
        self._advisories.append((check, code))

    def _advice(self) -> list[tuple[str, str]]:
        if self.disk_fault or self.starting:
            return []
        return [(code, text) for check, code in self._advisories if (text := check())]

    def reasons(self) -> list[str]:
        """Descriptions of all current problems."""
        return [text for _, text in self.problems()]

    def problems(self) -> list[tuple[str, str]]:
        """The code and the description of each current problem."""
        if fault := self.disk_fault:  # The other checks would touch the disk.
            return [("DISK_FAILED", fault)]
        if self.starting:
            return [("DAEMON_STARTING", self.starting)]
        now = self._clock.monotonic()
        found = []
        for check, after, code in self._checks:
            text = check()
            if not text:
                self._since.pop(check, None)
            elif now >= self._since.setdefault(check, now) + after:
                found.append((code, text))
        return found

    def fields(self) -> NodeStatus:
        """The fields of `node.status` from which `dfs.monitor` computes health checks."""
        return {
            "time_ns": self._clock.time_ns(),
            "unhealthy": str(self),
            "problems": (*self.problems(), *self.warnings, *self._advice()),
            "catching_up": self.catching_up(),
            "disk_fault": self.disk_fault,
            "exit_reason": self.exit_reason,
            "resources": self.resources(),
            "awake": self.trends.awake(self._clock.monotonic()),
            "links": self.links.report(self._clock.monotonic()),
            **self.trends.fields(),
        }

    def __str__(self) -> str:
        return "; ".join(self.reasons())


def watch_disk(health: Health, disk: Disk, room: DiskWatch) -> None:
    """Add checks for a full disk and a read-only file system."""
    health.add(
        lambda: "the disk is full" if room.level() == DiskLevel.FULL else "", code="DISK_FULL"
    )
    health.add(
        lambda: f"the file system of {disk.path()} is read-only" if disk.read_only() else "",
        code="DISK_FAILED",
    )


def watch_map(health: Health, keeper: MapKeeper) -> None:
    """Add checks for a forked or outdated cluster map."""

    def behind() -> str:
        epoch = keeper.current.epoch
        newer = keeper.behind > epoch
        return (
            f"has the cluster map of epoch {epoch} and cannot fetch epoch {keeper.behind}" * newer
        )

    health.add(lambda: keeper.alarm, code="FORKED")
    health.add(behind, after=MAP_FETCH_GRACE, code="MAP_BEHIND")


def failing_workers(workers: Iterable[ListedWorker]) -> str:
    """Describe the workers that fail repeatedly, or return ""."""
    broken = [w for w in workers if isinstance(w, Worker) and w.failures >= FAILURES]
    return "; ".join(
        f"the worker {w.name} has failed {w.failures} times in a row: {w.last_error}"
        for w in broken
    )


def save_exit_reason(disk: Disk, clock: Clock, reason: str) -> None:
    """Save why this process exits, if the disk still accepts writes."""
    try:
        disk.write_atomic(ENDED, pack((FORMAT, clock.time_ns(), reason)))
    except DfsError as e:
        log.warning("cannot save the exit reason for `dfs cluster status`: %s", e)


def read_exit_reason(disk: Disk, clock: Clock) -> str:
    """Describe why the previous process exited on a fault; "" if it did not, or long ago."""
    if not disk.exists(ENDED):
        return ""
    file = disk.open(ENDED)
    try:
        version, at, reason = unpack(file.pread(file.size(), 0))
    except (DfsError, TypeError, ValueError) as e:
        log.warning("the exit reason in %s is unreadable: %s", disk.path(ENDED), e)
        return ""
    finally:
        file.close()
    ago = (clock.time_ns() - at) / 1e9
    if version != FORMAT or ago * 1e9 > EXIT_REASON_LIFETIME:
        return ""
    when = f"{ago / 3600:.1f} h" if ago >= 3600 else f"{max(1, round(ago / 60))} min"
    return f"its process exited {when} ago and was restarted: {reason}"
