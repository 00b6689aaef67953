"""The `collect` worker: has rounds of the collector run where the system volume is sequenced.

A round is a job of another process (`metadata/gc/README.md`); here is when one runs, at which
node, and what it came to.  Every metadata node has this worker, and all but one wait.
"""

import contextlib
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any

import trio

from dfs.base.formatting import count, human_size
from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster.map import ROLES, ClusterMap
from dfs.daemon.workers import PAUSED, RUNNING, Worker
from dfs.env import Env, Handler, Priority, Reply, RequestContext
from dfs.errors import DfsError
from dfs.metadata.leader.routing import VolumeDispatcher

QUIET = 60.0  # seconds between rounds
NEED = (
    QUIET,
    15.0,
    5.0,
    1.0,
)  # the same by the level of the fullest disk (`dfs.base.disk_limits.DiskLevel`)
FOLLOW = 15.0  # seconds between looks whether another node still collects
LOOK, LOOK_TIMEOUT = 5.0, 1.0  # seconds between looks at all disks; for one answer
HURRIED = 4  # rounds after which everything has gone that somebody wanted gone
FILE = "collect.sqlite"
JOB = "dfs.metadata.gc.job"

Collect = Callable[[bool, bool], Awaitable[dict[str, Any]]]  # urgent, dry -> the round's report


def in_process(env: Env, get_map: Callable[[], ClusterMap]) -> Collect:
    """Rounds in a worker process of the node, over a table beside its data."""

    async def collect(urgent: bool, dry: bool) -> dict[str, Any]:
        args = get_map().encode(), env.disk.path(FILE), urgent, dry
        report: dict[str, Any] = await env.processes.run(f"{JOB}:collect", *args)
        return report

    return collect


class Collector(Worker):
    """See the module's docstring."""

    name = "collect"

    def __init__(
        self,
        env: Env,
        homes: VolumeDispatcher,
        get_map: Callable[[], ClusterMap],
        collect: Collect,
        *,
        interval: float = QUIET,
        holds: Callable[[], list[str]] = list,
    ) -> None:
        """The first round comes after one interval.  `holds`: reasons to delete nothing."""
        super().__init__(env, interval)
        self._holds = holds
        self._get_map = get_map
        self._usual = interval
        self._homes = homes
        self._collect = collect
        self._hurried = 0  # rounds to go that somebody has asked for
        self._dry = False
        self._ended = -inf
        self._begun = 0  # rounds begun here
        self._in_vain = 0  # the last of them, if nothing that it found makes room
        self.report: dict[str, Any] = {}

    def run_urgently(self, *, dry: bool = False) -> None:
        """Somebody wants the space of all garbage now, or to know how much there is (`dry`).

        While the worker is paused, nothing happens: who paused it wants nothing deleted.
        """
        if self.state != PAUSED:
            self._hurried, self._dry = 1 if dry else HURRIED, dry
            self.wake()

    def request_space(self) -> None:
        """Somebody waits for room: begin the next round, but work half of the time at most."""
        rested = self._env.clock.monotonic() - self._ended
        if self.state not in (PAUSED, RUNNING) and rested >= self.report.get("took", 0):
            self.wake()

    async def run_once(self) -> int:
        """Run a round if it is up to this node; returns what was deleted."""
        nobody = ""
        if not self._homes.leads(SYSTEM_VOLUME):
            try:  # it may be gone, and on a quiet cluster nobody else would notice
                await self._homes.ensure_leader(SYSTEM_VOLUME)
            except DfsError as e:
                nobody = f"garbage collection is not running: {e}"
        if not self._homes.leads(SYSTEM_VOLUME):
            self.progress = nobody or "garbage collection runs on the leader of the system volume"
            self.report = {}
            self._interval = min(self._usual, FOLLOW)
            return 0
        urgent = self._hurried > 0
        dry, self._dry = self._dry, False
        self._begun += 1
        holds = self._holds()
        report = await self._collect(urgent, dry or bool(holds))
        self.report = report = {**report, "held_up": [*holds, *report["held_up"]]}
        self._in_vain = 0 if _finds_room(report) else self._begun
        self._ended = self._env.clock.monotonic()
        self._hurried = max(0, self._hurried - 1)
        self._interval = min(self._usual, NEED[report["level"]])
        if self._hurried:
            self.wake()
        held = f"; {report['held_up'][0]}" if report["held_up"] else ""
        self.progress = (
            f"GC cycle {report['round']}: {count(report['deleted'], 'object')} deleted,"
            f" {human_size(report['deleted_bytes'])}{held}"
        )
        self.did(report["deleted"], report["deleted_bytes"])
        return int(report["deleted"])

    async def watch_disks(self) -> None:
        """Begin a round at once when a disk fills up, as writers may be quick; until cancelled."""
        while True:
            await trio.sleep(LOOK)
            if not self._homes.leads(SYSTEM_VOLUME) or self.report.get("need"):
                continue
            if self.state != RUNNING and await self._filling_up():
                self.wake()

    async def _filling_up(self) -> bool:
        """Whether a disk of the cluster has passed its first level."""
        cluster = self._get_map()
        for node in cluster.nodes:
            for role in ROLES:
                if not node.address(role):
                    continue
                with contextlib.suppress(DfsError):  # who is silent is seen by the next round
                    (_, level), _ = await self._env.rpc.call(
                        node.address(role),
                        "gc.round",
                        (self.report.get("round", 0),),  # which it knows: nothing but the answer
                        timeout=LOOK_TIMEOUT,
                        priority=Priority.BACKGROUND,
                    )
                    if level:
                        return True
        return False

    @property
    def can_free_space(self) -> bool | None:
        """Whether something would make room on a full disk, as far as is known.

        None: another node collects, or nobody for the moment.
        """
        if not self._homes.leads(SYSTEM_VOLUME):
            return None
        return self.state != PAUSED and (not self.report or _finds_room(self.report))

    @property
    def searched(self) -> tuple[int, int]:
        """Rounds begun here, and the last of them if it found nothing that makes room, else 0.

        What somebody has deleted is found by the first round that begins after that, so the rounds
        before prove nothing to him.  Zeros: none is to be expected here.
        """
        if self.state == PAUSED or not self._homes.leads(SYSTEM_VOLUME):
            return 0, 0
        return self._begun, self._in_vain

    @property
    def reclaimable(self) -> tuple[int, int]:
        """Plain bytes of chunks that go where room is needed, and of all; zeros elsewhere."""
        if not self.report:
            return 0, 0
        waiting, used = (self.report["totals"][k] for k in ("waiting_bytes", "chunk_bytes"))
        return self.report["reclaimable"] + waiting, used + waiting

    def statistics(self) -> dict[str, Any]:
        """Numbers of the last round; none where another node collects."""
        last = self.report
        return {**last, **last["totals"], "held": len(last["held_up"])} if last else {}

    def handlers(self) -> dict[str, Handler]:
        """`gc.status`, `gc.run`, `gc.wanted` and `gc.why`."""

        def status(_ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
            return (self._homes.leads(SYSTEM_VOLUME), self.report, self.status()), b""

        def run(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
            self.run_urgently(dry=bool(args and args[0]))
            return (), b""

        def wanted(_ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
            self.request_space()
            return (), b""

        async def why(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
            if not self.report:
                return (None,), b""
            path = self._env.disk.path(FILE)
            return (tuple(await self._env.processes.run(f"{JOB}:about", path, args[0])),), b""

        return {"gc.status": status, "gc.run": run, "gc.wanted": wanted, "gc.why": why}


def _finds_room(report: dict[str, Any]) -> bool:
    """Whether a round has made room or later ones may, once it is needed."""
    if not report["swept"]:
        return True
    found = report["states"], report["dropped"], report["deleted"], report["totals"]["waiting"]
    return any(found)
