"""The `collect` worker, which schedules GC cycles and keeps the last report.

Every metadata node has this worker, but only the leader of the system volume runs cycles. A cycle
runs in a separate process; see `metadata/gc/README.md`.

A report is `GcReport.as_dict` (`gc/report.py`), whose `round` is the number of the cycle. An
*urgent* cycle ignores the rate limit and the grace period of garbage, and a *dry* one deletes no
garbage. A cycle is *held up* if its report gives a reason why something was not collected.
"""

import contextlib
from collections.abc import Awaitable, Callable
from math import inf

import trio

from dfs.base.disk_limits import DiskLevel
from dfs.base.formatting import count, human_size
from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster.map import ROLES, ClusterMap
from dfs.daemon.workers import PAUSED, RUNNING, Worker
from dfs.env import Answer, Env, Handler, Priority, RequestContext
from dfs.errors import DfsError, DiskFull
from dfs.metadata.gc_database import FILE, MIN_FREE, DatabasePlace
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.rpc import calls
from dfs.system.scheduling.beat import round_to_beat
from dfs.system.scheduling.deferral import deferring_jobs
from dfs.volume.history_budget import HistoryUsage
from dfs.wire.methods import gc_rpc, node_rpc
from dfs.wire.reports.gc_status import CollectorStatus, GcCycleResult, GcCycleStatus

CYCLE_INTERVAL = 60.0  # seconds between cycles
NEED = (
    CYCLE_INTERVAL,
    15.0,
    5.0,
    1.0,
)  # the same by the level of the fullest disk (`dfs.base.disk_limits.DiskLevel`)
PRESSING = 1.0  # the same while a disk is filling up fast, or history is giving way
FOLLOW = 15.0  # seconds between checks whether this node must take over the GC
POLL_INTERVAL, POLL_TIMEOUT = 5.0, 1.0  # seconds between polls of all disks; timeout of one poll
FIRST_ALARM = 8  # The first cycle starts early if a disk loses this part of its room.
URGENT_RETRY = 2.0  # seconds; a requested cycle that fails is repeated after 2, 4, ... times this
URGENT_CYCLES = 4  # cycles after which all current garbage is deleted
USEFUL_BYTES = 1 << 20  # Cycles and small commits leave less garbage than this all the time.
MAX_DEFERRAL = 20.0  # seconds for which a routine cycle leaves busy CPUs to programs
JOB = "dfs.metadata.gc.job"

Collect = Callable[[bool, bool], Awaitable[GcCycleResult]]  # urgent, dry -> the round's report


def in_process(env: Env, get_map: Callable[[], ClusterMap]) -> Collect:
    """Return a `Collect` that runs in a worker process."""
    place = DatabasePlace(env.disk)

    async def collect(urgent: bool, dry: bool) -> GcCycleResult:
        args = get_map().encode(), place.choose(), urgent, dry
        try:
            report: GcCycleResult = await env.processes.run(f"{JOB}:collect", *args)
        except DiskFull:
            place.leave_disk()
            raise
        return report

    return collect


class Collector(Worker):
    """Runs GC cycles periodically, on request, and more often as disks fill up."""

    name = "collect"

    def __init__(
        self,
        env: Env,
        volumes: VolumeDispatcher,
        get_map: Callable[[], ClusterMap],
        collect: Collect,
        *,
        interval: float = CYCLE_INTERVAL,
        holds: Callable[[], list[str]] = list,
    ) -> None:
        """The first cycle starts after one interval. `holds` returns reasons to delete nothing."""
        super().__init__(env, interval)
        self._holds = holds
        self._get_map = get_map
        self._usual = interval
        self._volumes = volumes
        self._collect = collect
        self._urgent_left = 0  # remaining urgent cycles
        self._dry = False  # whether the next cycle was requested as a dry one
        self._retry = URGENT_RETRY
        self._began_at = -inf  # when the latest cycle began
        self._ended = -inf  # when the last successful cycle ended, in monotonic seconds
        self._is_space_wanted = False  # by a writer or an alarm, since the last cycle ended
        self._paused_for = 0.0  # seconds of the last cycle in which it left the CPUs to programs
        self._begun = 0  # cycles begun on this node
        self._in_vain = 0  # the last of them if it found nothing to free, otherwise 0
        self.freed_in = 0  # the last of them that made progress; see `_makes_progress`
        self._held_since = inf  # since when every cycle was held up; `inf` if the last was not
        self.report: GcCycleStatus = {}  # of the last cycle; empty if another node runs the GC
        self._families: dict[bytes, int] = {}  # of that cycle; see `RefCounts.families`
        self.history: dict[bytes, HistoryUsage] = {}  # of that cycle, by volume ID
        self._history_share = 0.0  # of that cycle
        self._alarms: dict[tuple[str, int], int] = {}  # of that cycle: (role, node) -> free bytes

    def run_urgently(self, *, dry: bool = False) -> None:
        """Delete all garbage now, or only measure it (`dry`). A paused worker ignores this."""
        if self.state != PAUSED:
            self._urgent_left = 1 if dry else URGENT_CYCLES
            self._dry = dry
            self._retry = URGENT_RETRY
            self.wake()

    def request_space(self) -> None:
        """Start the next cycle for a writer that lacks space, but work at most half of the time."""
        self._is_space_wanted = True
        rested = self._env.clock.monotonic() - self._ended
        worked = self.report.get("took", 0) - self._paused_for
        if self.state not in (PAUSED, RUNNING) and rested >= worked:
            self.wake()

    async def run_once(self) -> int:
        """Run a cycle if this node is responsible, and return the number of deleted objects."""
        problem = ""
        if not self._volumes.leads(SYSTEM_VOLUME):
            try:  # on an idle cluster, nothing else would notice a dead leader
                await self._volumes.ensure_leader(SYSTEM_VOLUME)
            except DfsError as e:
                problem = f"garbage collection is not running: {e}"
        if not self._volumes.leads(SYSTEM_VOLUME):
            self.progress = problem or "garbage collection runs on the leader of the system volume"
            self.report = {}
            self.history = {}
            self._held_since = inf
            self._interval = min(self._usual, FOLLOW)
            return 0
        urgent = self._urgent_left > 0
        dry = self._dry
        self._dry = False
        self._begun += 1
        holds = self._holds()
        self._began_at = self._env.clock.monotonic()
        try:
            with deferring_jobs(unless=self._is_cycle_due) as deferral:
                report = await self._collect(urgent, dry or bool(holds))
        except DfsError:
            self._dry |= dry and self._urgent_left == 1  # The repetition must not delete either.
            if urgent:
                self._interval = self._retry = min(self._usual, 2 * self._retry)
            raise
        report = {**report, "held_up": [*holds, *report["held_up"]]}
        self.report = report
        self._is_space_wanted = False
        self._paused_for = deferral.paused
        self._families = dict(report.pop("families", ()))
        usages = map(HistoryUsage._make, report.pop("history", ()))
        self.history = {usage.volume_id: usage for usage in usages}
        self._history_share = report.pop("history_share", 0.0)
        self._alarms = {(role, number): free for role, number, free in report.pop("alarms", ())}
        self._in_vain = 0 if _may_free_space(report) else self._begun
        if _makes_progress(report):
            self.freed_in = self._begun
        self._ended = self._env.clock.monotonic()
        self._held_since = min(self._held_since, self._ended) if report["held_up"] else inf
        unfinished = report.get("unfinished")
        if dry or not unfinished:
            self._urgent_left = max(0, self._urgent_left - 1)
        pause = PRESSING if report.get("pressing") else NEED[report["level"]]
        self._interval = min(self._usual, pause)
        if self._in_vain and self._env.disk.usage()[1] < MIN_FREE:  # free bytes
            self._interval = self._usual  # Each cycle uses up a little of the disk's reserve.
        if report.get("paused"):  # More cycles would free nothing.
            self._interval = self._usual
        if self._urgent_left or unfinished:
            self.wake()
        held = f"; {report['held_up'][0]}" if report["held_up"] else ""
        self.progress = (
            f"GC cycle {report['round']}: {count(report['deleted'], 'object')} deleted,"
            f" {human_size(report['deleted_bytes'])}{held}"
        )
        self.did(report["deleted"], report["deleted_bytes"])
        return report["deleted"]

    def _is_cycle_due(self) -> bool:
        """Whether the running cycle is awaited, is needed for space, or is falling behind."""
        if self._urgent_left or self._is_space_wanted:
            return True
        if self.report.get("level") or self.report.get("pressing") or self.report.get("unfinished"):
            return True
        return self._env.clock.monotonic() >= self._began_at + MAX_DEFERRAL

    async def watch_disks(self) -> None:
        """Start a cycle as soon as a disk fills up, because writers may be fast."""
        while True:
            await trio.sleep(round_to_beat(POLL_INTERVAL))
            if not self._volumes.leads(SYSTEM_VOLUME):
                continue
            is_hurrying = self.state == RUNNING and self._is_cycle_due()
            if not is_hurrying and await self._filling_up():
                self._is_space_wanted = True
                self.wake()

    async def _filling_up(self) -> bool:
        """Whether a disk has reached its alarm, or has just passed its first level."""
        cluster = self._get_map()
        for node in cluster.nodes:
            for role in ROLES:
                if not node.address(role):
                    continue
                with contextlib.suppress(DfsError):  # the next cycle reports unresponsive nodes
                    reply, _ = await calls.call(
                        self._env.rpc,
                        node.address(role),
                        node_rpc.SPACE,
                        (),
                        timeout=POLL_TIMEOUT,
                        priority=Priority.BACKGROUND,
                    )
                    space = reply.space
                    # Before the first cycle, the first reply stands in for its survey.
                    first_alarm = space["disk_free"] - space["disk_room"] // FIRST_ALARM
                    alarm = self._alarms.setdefault((role, node.number), first_alarm)
                    if space["disk_free"] < alarm:
                        del self._alarms[role, node.number]  # A failing cycle sets no new one.
                        return True
                    if space["disk_level"] != DiskLevel.OK.label and not self.report.get("need"):
                        return True
        return False

    @property
    def can_free_space(self) -> bool | None:
        """Whether GC could free space on a full disk; None if this node does not run the GC."""
        if not self._volumes.leads(SYSTEM_VOLUME):
            return None
        return self.state != PAUSED and (not self.report or _may_free_space(self.report))

    @property
    def searched(self) -> tuple[int, int]:
        """Return (cycles begun here, the last one if it found nothing to free, else 0).

        Only a cycle that begins after a deletion finds its garbage, so earlier cycles prove nothing
        to a waiting client. Returns zeros if this node will run no cycle.
        """
        if self.state == PAUSED or not self._volumes.leads(SYSTEM_VOLUME):
            return 0, 0
        return self._begun, self._in_vain

    @property
    def reclaimable(self) -> tuple[int, int]:
        """Return (reclaimable, total) uncompressed chunk bytes; zeros on other nodes."""
        if not self.report:
            return 0, 0
        waiting = self.report["totals"]["waiting_bytes"]
        used = self.report["totals"]["chunk_bytes"]
        # Callers apply the ratio to stored bytes, and history may compress better than other data.
        history = min(self.report["reclaimable"], round(self._history_share * (used + waiting)))
        return history + waiting, used + waiting

    @property
    def history_counted(self) -> float | None:
        """When `history` was counted, in monotonic seconds; None if this node has no count."""
        return self._ended if self.report and self._volumes.leads(SYSTEM_VOLUME) else None

    def held_up(self) -> tuple[float, str]:
        """Return for how many seconds every cycle has been held up, and the current reason."""
        reasons = self.report.get("held_up")
        return (self._ended - self._held_since, reasons[0]) if reasons else (0.0, "")

    def statistics(self) -> dict[str, object]:
        """The numbers of the last cycle; empty if another node runs the GC."""
        last = self.report
        return {**last, **last["totals"], "held": len(last["held_up"])} if last else {}

    def handlers(self) -> dict[str, Handler]:
        """`gc.status`, `gc.run`, `gc.wanted`, `gc.why`, `gc.family` and `gc.history`."""

        def status(
            _ctx: RequestContext, _request: tuple[()], _data: memoryview
        ) -> Answer[gc_rpc.GcStatusReply]:
            collects = self._volumes.leads(SYSTEM_VOLUME)
            worker: CollectorStatus = {**self.status(), "reads_pause": True}
            return gc_rpc.GcStatusReply(collects, report=self.report, worker=worker), b""

        def run(
            _ctx: RequestContext, request: gc_rpc.GcRunRequest, _data: memoryview
        ) -> Answer[tuple[()]]:
            self.run_urgently(dry=bool(request.dry))
            return (), b""

        def wanted(
            _ctx: RequestContext, _request: tuple[()], _data: memoryview
        ) -> Answer[tuple[()]]:
            self.request_space()
            return (), b""

        async def why(
            _ctx: RequestContext, request: gc_rpc.GcWhyRequest, _data: memoryview
        ) -> Answer[gc_rpc.GcWhyReply]:
            if not self.report:
                return gc_rpc.GcWhyReply(chunks=None), b""
            path = self._env.disk.path(FILE)
            chunks = await self._env.processes.run(f"{JOB}:about", path, request.prefix)
            return gc_rpc.GcWhyReply(tuple(chunks)), b""

        def family(
            _ctx: RequestContext, request: gc_rpc.GcFamilyRequest, _data: memoryview
        ) -> Answer[gc_rpc.GcFamilyReply]:
            size = self._families.get(request.salt, 0) if self.report else None
            return gc_rpc.GcFamilyReply(size), b""

        def history(
            _ctx: RequestContext, request: gc_rpc.GcHistoryRequest, _data: memoryview
        ) -> Answer[gc_rpc.GcHistoryReply]:
            known = {} if self.history_counted is None else self.history
            wanted = [request.volume] if request.volume else list(known)
            usages = tuple(known[key] for key in wanted if key in known)
            return gc_rpc.GcHistoryReply(usages), b""

        return dict(
            [
                calls.serve(gc_rpc.STATUS, status),
                calls.serve(gc_rpc.RUN, run),
                calls.serve(gc_rpc.WANTED, wanted),
                calls.serve(gc_rpc.WHY, why),
                calls.serve(gc_rpc.FAMILY, family),
                calls.serve(gc_rpc.HISTORY, history),
            ]
        )


def _may_free_space(report: GcCycleStatus) -> bool:
    """Whether this cycle has freed space, or later cycles could."""
    if report.get("paused"):
        return False
    if not report["swept"] or report.get("unfinished"):
        return True
    found = report["dropped"], report["deleted"], report["totals"]["waiting"]
    return any(found) or bool(report.get("expiring"))


def _makes_progress(report: GcCycleStatus) -> bool:
    """Whether this cycle justifies a wait without a time limit.

    `_may_free_space` does not. It stays true while deletion is held up, and while any volume
    commits.
    """
    continues = report.get("unfinished") or report.get("expiring")
    return bool(continues or report["deleted_bytes"] >= USEFUL_BYTES)
