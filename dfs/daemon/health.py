"""What keeps a daemon from its work: collected here, for `/healthz` and `dfs cluster status`.

A part that can come to a state which it does not leave by itself adds a question, and nobody else
has to know that there is such a state.  What a restart cures ends the process instead, after a note
in its directory: the next one tells it.
"""

import logging
from collections.abc import Callable, Iterable

from dfs.base.clock import Clock
from dfs.base.codec import pack, unpack
from dfs.base.disk_limits import DiskLevel, DiskWatch
from dfs.daemon.workers import ListedWorker, Worker
from dfs.env import Disk
from dfs.errors import DfsError
from dfs.rpc.mapkeeper import MapKeeper

log = logging.getLogger(__name__)

ENDED = "ended"  # in the data directory: when and why the last process of it ended by itself
FORMAT = 1
REMEMBERED = 7 * 86400 * 10**9  # ns for which that is told
MAP_FETCH_GRACE = 30.0  # seconds in which a node may fetch a map that it has heard of
FAILURES = 10  # rounds in a row after which a background loop counts as broken

HealthCheck = Callable[[], str]


class Health:
    """The questions of one daemon; `str` of it is what is wrong, "" if nothing."""

    def __init__(self, clock: Clock) -> None:
        """Nothing is asked as long as `starting` says what the daemon does before it can work."""
        self._clock = clock
        self._asks: list[tuple[HealthCheck, float]] = []
        self._since: dict[HealthCheck, float] = {}
        self.starting = "starting: loading data from disk"
        self.exit_reason = (
            ""  # see `exit_reason`: no reason to distrust this process, but to be told
        )

    def add(self, ask: HealthCheck, *, after: float = 0.0) -> None:
        """Ask that, too: it says in words what is wrong, "" for nothing, and is cheap.

        `after`: seconds for which there must have been an answer before it counts.
        """
        self._asks.append((ask, after))

    def reasons(self) -> list[str]:
        """Everything that is wrong."""
        if self.starting:
            return [self.starting]
        now = self._clock.monotonic()
        found = []
        for ask, after in self._asks:
            text = ask()
            if not text:
                self._since.pop(ask, None)
            elif now >= self._since.setdefault(ask, now) + after:
                found.append(text)
        return found

    def __str__(self) -> str:
        """All of it in a line."""
        return "; ".join(self.reasons())


def watch_disk(health: Health, disk: Disk, room: DiskWatch) -> None:
    """Ask for what a disk may come to without an error of ours."""
    health.add(lambda: "the disk is full" if room.level() == DiskLevel.FULL else "")
    health.add(lambda: f"the file system of {disk.path()} is read-only" if disk.read_only() else "")


def watch_map(health: Health, keeper: MapKeeper) -> None:
    """Ask whether the cluster map is the one that the others have."""

    def behind() -> str:
        epoch = keeper.current.epoch
        newer = keeper.behind > epoch
        return (
            f"has the cluster map of epoch {epoch} and cannot fetch epoch {keeper.behind}" * newer
        )

    health.add(lambda: keeper.alarm)
    health.add(behind, after=MAP_FETCH_GRACE)


def failing_workers(workers: Iterable[ListedWorker]) -> str:
    """Background loops that fail again and again."""
    broken = [w for w in workers if isinstance(w, Worker) and w.failures >= FAILURES]
    return "; ".join(
        f"the worker {w.name} has failed {w.failures} times in a row: {w.last_error}"
        for w in broken
    )


def save_exit_reason(disk: Disk, clock: Clock, reason: str) -> None:
    """Leave word why this process ends, if the disk takes it."""
    try:
        disk.write_atomic(ENDED, pack((FORMAT, clock.time_ns(), reason)))
    except DfsError as e:
        log.warning("cannot save the exit reason for `dfs cluster status`: %s", e)


def read_exit_reason(disk: Disk, clock: Clock) -> str:
    """Why the last process ended by itself; "" if it did not, or long ago."""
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
    if version != FORMAT or ago * 1e9 > REMEMBERED:
        return ""
    when = f"{ago / 3600:.1f} h" if ago >= 3600 else f"{max(1, round(ago / 60))} min"
    return f"its process exited {when} ago and was restarted: {reason}"
