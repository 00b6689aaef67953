"""The client machines of a run, each with one mount and its programs."""

import contextlib
import itertools
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from dfs.system.progress import with_descendants
from tests.nemesis.history import Kind, Ledger
from tests.nemesis.nodes import SupervisedCluster
from tests.nemesis.plan import Plan
from tests.nemesis.programs import pages, postgres
from tests.support.clusters.localcluster import ROOT
from tests.support.rig.faults import Fault
from tests.support.rig.machines import Machine


class ClientRole(NamedTuple):
    """Programs are named `MODULE:FUNCTION` of `programs/`."""

    volume: str
    options: tuple[str, ...]
    on_mount: tuple[str, ...]
    on_api: tuple[str, ...] = ()


SHARING = ("bank:shared", "bank:private", "spool:work", "repository:push")
LONER = ClientRole("apart", (), ("service:serve",))
DATABASE = ClientRole(
    "db",
    ("--exclusive", *pages.MOUNT_OPTIONS),
    ("postgres:insert", "pages:read"),
)
CLIENTS = {
    "c1": ClientRole("shared", (), SHARING, ("keys:use", "objects:replicated")),
    "c2": ClientRole("shared", (), SHARING, ("keys:use", "objects:coded")),
    "c3": ClientRole("shared", (), SHARING, ("keys:use",)),
    "a1": LONER,
    "a2": LONER,
    "d1": DATABASE,
    "d2": DATABASE,
}
# These run without the others, and under faults of their own. See `modelled_client.py`.
EDITING = ("tree:first", "tree:second", "journal:append")
EXCHANGING = ClientRole("pair", (), ("exchange:first", "exchange:second", "journal:append"))
MODELLED = {
    "m1": EXCHANGING,
    "m2": EXCHANGING._replace(options=("--durable-close",)),
    "m3": ClientRole("single", (), EDITING),
    "m4": ClientRole("exclusive", ("--exclusive",), EDITING),
}
STANDBY = "d2"
FENCED = "client is fenced"  # in the log of a mount; a call to a hard mount could block instead


def _resident_pages(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    except OSError:  # The process has ended.
        return 0


class ClientMachine:
    """After a fence, the machine does what the manual says: stop, mount again, and restart."""

    def __init__(self, name: str, cluster: SupervisedCluster, plan: Plan, logs: Path) -> None:
        self.name = name
        self.role = (CLIENTS | MODELLED)[name]
        self.is_active = name != STANDBY  # A standby starts nothing, but stops nothing either.
        self.programs = (*self.role.on_mount, *self.role.on_api)
        self.home = cluster.rig.base / name
        self._mount_point = self.home / "mount"
        self._cluster = cluster
        self._plan = plan
        self._machine = cluster.rig.add(name)
        self._ledger = Ledger(logs, name)
        self._processes = {}  # the label of its log -> Popen
        self._starts = itertools.count()
        self._has_served = False  # whether the current mount process has mounted the volume
        self._log_offset = 0  # where the log of that process begins
        self._lock = threading.RLock()  # A fault holds it while the machine cannot act.
        self._mount_point.mkdir(parents=True)
        self.home.chmod(0o1777)  # PostgreSQL creates its socket here.
        self._log("mount").touch()

    def __repr__(self) -> str:
        return self.name

    def is_mounted(self) -> bool:
        return f" {self._mount_point} ".encode() in Path("/proc/self/mounts").read_bytes()

    def supervise(self) -> None:
        if not self._lock.acquire(blocking=False):
            return
        try:
            if self._end_of_mount():
                self.reset()
            if self.is_active:
                self._start_missing()
        finally:
            self._lock.release()

    def reset(self) -> None:
        """Kill the mount and all programs."""
        with self._lock:
            self._forget_processes()
            self._machine.send_signal(signal.SIGSTOP)  # No program may see the bare mount point.
            self._machine.kill_processes()

    def stop_programs(self) -> None:
        """Kill the programs for good. Only a database server starts again, on a new mount."""
        with self._lock:
            self.programs = ()
            self.is_active &= self.role is DATABASE
            self.reset()

    def retire(self) -> None:
        """Kill the mount and all programs for good, including a database server."""
        with self._lock:
            self.is_active = False
            self.reset()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        with self._lock:
            self._machine.send_signal(signal.SIGSTOP)
            yield
            self._machine.send_signal(signal.SIGCONT)

    def kill_largest_process(self) -> None:
        """Kill one process of the mount, which is chosen as by the OOM killer."""
        with self._lock, contextlib.suppress(ProcessLookupError):
            if self._has_served and self._is_running("mount"):
                family = with_descendants([self._processes["mount"].pid])
                os.kill(max(family, key=_resident_pages), signal.SIGKILL)

    def cut_off(self) -> Fault:
        return self._cluster.isolate([self.name])

    @contextlib.contextmanager
    def without_power(self) -> Iterator[None]:
        with self._lock:
            self._forget_processes()
            self._machine.power_off()
            yield
            self._machine.power_on()

    def _forget_processes(self) -> None:
        if self._has_served and (reason := self._end_of_mount()):
            self._ledger.note(self.role.volume, Kind.FENCE, reason)
        self._has_served = False
        self._processes.clear()

    def _end_of_mount(self) -> str:
        """Say why the mount is fenced or has ended, or return ""."""
        if "mount" not in self._processes:
            return ""
        text = self._log("mount").read_bytes()[self._log_offset :].decode(errors="replace")
        lines = text.splitlines()
        if (status := self._processes["mount"].poll()) is not None:
            return f"exit status {status}: {''.join(lines[-1:])}"
        return next((line for line in lines if FENCED in line), "")

    def _start_missing(self) -> None:
        if "mount" not in self._processes:
            self._mount()
        self._keep_working("api", self.role.on_api)
        if self.is_mounted():
            self._has_served = True
            self._keep_working("programs", self.role.on_mount)
            if self.role is DATABASE:
                self._keep_running("server", postgres.server_command(self.home))

    def _mount(self) -> None:
        if "--exclusive" in self.role.options:
            self._ledger.note(self.role.volume, Kind.EXCLUSIVE, "mounting")
        self._log_offset = self._log("mount").stat().st_size
        self._machine.mount_points.add(self._mount_point)
        arguments = ("--foreground", *self.role.options, self.role.volume, self._mount_point)
        self._keep_running("mount", self._cluster.command("mount", *arguments))

    def _keep_working(self, label: str, programs: Sequence[str]) -> None:
        if programs and self.programs and not self._is_running(label):
            self._keep_running(label, self._worker_command(programs))

    def _worker_command(self, programs: Sequence[str]) -> Sequence[object]:
        seed = f"{self._plan.seed}.{next(self._starts)}"
        worker = (sys.executable, "-m", "tests.nemesis.programs.worker")
        return (*worker, self._ledger.directory, self.home, seed, self._plan.slowdown, *programs)

    def _is_running(self, label: str) -> bool:
        return label in self._processes and self._processes[label].poll() is None

    def _keep_running(self, label: str, command: Sequence[object]) -> None:
        if not self._is_running(label):
            self._processes[label] = self._spawn(self._machine, label, command)

    def _spawn(self, machine: Machine, label: str, command: Sequence[object]) -> subprocess.Popen:
        env = self._cluster.env | self._cluster.variables(self.name)
        env["PYTHONPATH"] = f"{self._plan.tree or ROOT}:{ROOT}"
        return machine.spawn(
            *command, log=self._log(label), env=env, cwd="/", start_new_session=True
        )

    def _log(self, label: str) -> Path:
        return self._ledger.directory / f"{self.name}-{label}.log"
