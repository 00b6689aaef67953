"""The stages of a run: set-up, faults, recovery and audit. `run.py` lists what they check."""

import contextlib
import logging
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from math import inf
from pathlib import Path
from random import Random

from dfs.blocking import connect
from dfs.errors import DfsError
from tests.nemesis import volumes
from tests.nemesis.audit import Auditor
from tests.nemesis.checks import recovery, short_paths
from tests.nemesis.clients import MODELLED, ClientMachine
from tests.nemesis.faults.changes import MemberChanges
from tests.nemesis.faults.of_clients import ClientFaults
from tests.nemesis.faults.of_nodes import NodeFaults
from tests.nemesis.faults.of_processes import DaemonFaults, MountFaults
from tests.nemesis.history import Kind, Ledger, Period, read_history
from tests.nemesis.housekeeping import Housekeeper
from tests.nemesis.modelled_client import ModelledClient
from tests.nemesis.nodes import OPERATOR, SupervisedCluster
from tests.nemesis.outcome import Outcome
from tests.nemesis.plan import Plan, Timeline
from tests.nemesis.programs import keys
from tests.support.rig.commands import run
from tests.support.rig.machines import Rig

log = logging.getLogger(__name__)

LANES = (NodeFaults, ClientFaults, MemberChanges)
MODELLED_LANES = (DaemonFaults, MountFaults)
POLL = 3  # seconds
LISTING_AGE = 2  # seconds for which a mount may show another mount's directory as it was


def play(plan: Plan, logs: Path) -> Outcome:
    """Run a plan, and leave the ledgers and all logs in the new directory `logs`."""
    logs.mkdir(parents=True)
    with (
        _logging_to(logs / "nemesis.log"),
        _public_directory() as base,
        Rig(base, []) as rig,
        SupervisedCluster(rig, plan) as cluster,
    ):
        try:
            with rig[OPERATOR].entered():
                return Trial(cluster, plan, logs).run()
        finally:
            shutil.copytree(cluster.dir / "log", logs, dirs_exist_ok=True)


@contextlib.contextmanager
def _logging_to(file: Path) -> Iterator[None]:
    logger = logging.getLogger(__package__)
    logger.setLevel(logging.INFO)
    with contextlib.closing(logging.FileHandler(file)) as handler:
        handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
        logger.addHandler(handler)
        log.info("the clock of the ledgers shows %.3f", time.monotonic())
        try:
            yield
        except Exception as error:
            error.add_note(f"The logs and ledgers are in {file.parent}.")
            raise
        finally:
            logger.removeHandler(handler)


@contextlib.contextmanager
def _public_directory() -> Iterator[Path]:
    """A directory that the user postgres may enter."""
    with tempfile.TemporaryDirectory(prefix="dfs-nemesis-", dir="/tmp") as name:
        base = Path(name)
        base.chmod(0o755)
        try:
            yield base
        finally:  # A killed mount leaves its mount point immutable.
            run("chattr", "-f", "-i", *base.glob("*/mount"), check=False)


class Trial:
    def __init__(self, cluster: SupervisedCluster, plan: Plan, logs: Path) -> None:
        self._cluster = cluster
        self._plan = plan
        self._logs = logs
        self._ledger = Ledger(logs, OPERATOR)
        self._timeline = Timeline(plan)
        self._clients = [
            (ModelledClient if name in MODELLED else ClientMachine)(name, cluster, plan, logs)
            for name in plan.clients
        ]
        self._volumes = volumes.used_by(self._clients)
        with_snapshots = [name for name in self._volumes if name != "db" or plan.block]
        self._housekeeper = Housekeeper(cluster, self._ledger, with_snapshots)
        self._threads = ThreadPoolExecutor(max_workers=32)
        self._tasks: list[Future] = []
        self._began = inf  # when the faults began

    def run(self) -> Outcome:
        try:
            self._set_up()
            self._began = time.monotonic()
            unfinished = self._stage_faults()
            self._check_recovery()
            for task in unfinished:
                task.result()
            self._audit()
            self._raise_errors()
        finally:
            self._timeline.faults_over.set()
            self._timeline.run_over.set()
            self._threads.shutdown()
        faults = Period(self._began, self._timeline.last_fault)
        return Outcome(read_history(self._logs), faults, self._cluster.exits, self._plan.counters)

    def _set_up(self) -> None:
        log.info("creating the volumes")
        self._cluster.admin("cluster", "set", "--out-after", self._plan.out_after)
        create = partial(volumes.create, self._cluster, block=self._plan.block)
        list(self._threads.map(create, self._volumes))
        with connect(self._cluster.file, timeout=60) as store:
            keys.prepare(store)
        log.info("starting the programs")
        self._repeat(self._cluster.supervise, 5, self._timeline.run_over)
        for client in self._clients:
            self._repeat(client.supervise, 1, self._timeline.run_over)
        now = time.monotonic()
        stuck = self._wait_for_programs(Period(now, now + self._plan.recovery))
        assert not stuck, f"before the first fault: {stuck}"

    def _stage_faults(self) -> list[Future]:
        """Return when the last fault has ended, with the tasks that may still be running."""
        timeline = self._timeline
        plan = self._plan
        chores = [
            self._repeat(self._housekeeper.collect, 10 * plan.slowdown, timeline.faults_over),
            self._repeat(self._housekeeper.rotate_snapshots, 30, timeline.faults_over),
        ]
        *outages, changes = (
            self._start(lane(self._cluster, self._clients, timeline, self._ledger).run)
            for lane in (*MODELLED_LANES, *LANES)
        )
        end = inf if plan.minutes is None else time.monotonic() + 60 * plan.minutes
        while time.monotonic() < end and not all(x.done() for x in (*outages, changes)):
            if all(x.done() for x in outages):  # Nothing excuses a stalled change any more.
                timeline.last_fault = min(timeline.last_fault, time.monotonic())
            self._raise_errors()
            time.sleep(1)
        self._prolong_until_covered()
        timeline.faults_over.set()
        timeline.last_fault = time.monotonic()  # A stalled change must give up its turn.
        with timeline.nodes_turn, timeline.clients_turn:
            timeline.last_fault = time.monotonic()
        log.info("the faults are over")
        return [changes, *chores]

    def _prolong_until_covered(self) -> None:
        """The collector or a short path may have had no chance yet. Add faults that spare them."""
        lane = NodeFaults(self._cluster, self._clients, self._timeline, self._ledger)
        random = Random(self._plan.seed)
        deadline = time.monotonic() + self._plan.repair
        while time.monotonic() < deadline:
            history = read_history(self._logs)
            collected = recovery.collected_bytes(history, Period(self._began, inf))
            if collected and not short_paths.unused(history, self._plan.counters):
                return
            lane.stage("kill_chunkservers", random)

    def _check_recovery(self) -> None:
        healed = self._timeline.last_fault
        period = Period(healed, healed + self._plan.recovery)
        unreadable = sorted(self._read_keys(period))
        problem = f"{len(unreadable)} keys are unreadable, such as {unreadable[:3]}"
        self._ledger.require(not unreadable, "recovery", problem)
        for problem in self._wait_for_programs(period):
            self._ledger.note("recovery", Kind.VIOLATION, problem)
        log.info("the recovery is checked after %.0f s", time.monotonic() - healed)

    def _wait_for_programs(self, period: Period) -> list[str]:
        active = [client for client in self._clients if client.is_active]
        expected = [(client.name, program) for client in active for program in client.programs]
        while True:
            self._raise_errors()
            is_late = time.monotonic() > period.end
            stuck = list(recovery.stuck_programs(read_history(self._logs), expected, period))
            if is_late or not stuck:
                return stuck
            time.sleep(POLL)

    def _read_keys(self, period: Period) -> set[tuple[str, str]]:
        """Read every key, and return those that no client could read within the period."""
        missing = keys.written(read_history(self._logs))
        while missing and time.monotonic() < period.end:
            try:
                with connect(self._cluster.file) as store:
                    reader = keys.KeyReader(self._ledger, store)
                    for workload, key in missing:
                        reader.read(workload, key)
            except DfsError as error:
                log.info("  %r", error)
                time.sleep(POLL)
            missing = recovery.unreadable_keys(read_history(self._logs), missing, period)
        return missing

    def _audit(self) -> None:
        for client in self._clients:
            client.stop_programs()
        for client in self._clients:
            if client.name in MODELLED:
                time.sleep(LISTING_AGE)
                client.audit()
        auditor = Auditor(self._cluster, self._ledger, self._plan.repair)
        auditor.check_health()
        checks = [auditor.check_keys]
        for name, snapshots in self._housekeeper.snapshots.items():
            if name == "db":
                checks.append(partial(auditor.check_images, name, self._plan.block))
            else:
                checks.append(partial(auditor.check_files, name, snapshots))
        for client in self._clients:
            if client.is_active:
                checks.append(partial(auditor.check_database, client.home))
        wait(list(map(self._start, checks)))
        for client in self._clients:
            client.retire()  # The newest chunks of a running database may have only a quorum.
        wait([self._start(partial(auditor.check_copies, name)) for name in self._volumes])

    def _start(self, work: Callable[[], None]) -> Future:
        self._tasks.append(self._threads.submit(work))
        return self._tasks[-1]

    def _repeat(self, step: Callable[[], None], pause: float, until: threading.Event) -> Future:
        def loop() -> None:
            while not until.is_set():
                step()
                until.wait(pause)

        return self._start(loop)

    def _raise_errors(self) -> None:
        """An error in a thread is a failure of the test itself, and ends the run."""
        for task in filter(Future.done, self._tasks):
            task.result()
