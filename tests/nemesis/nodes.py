"""The cluster of a run, whose daemons start again after a failure, as under systemd."""

import contextlib
import itertools
import json
import logging
import os
import signal
import subprocess
import threading
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from tests.nemesis.plan import Plan
from tests.support.clusters.localcluster import ROLES
from tests.support.rig.cluster import DATA_DIRECTORIES, RigCluster
from tests.support.rig.faults import Fault
from tests.support.rig.machines import Machine, Rig

log = logging.getLogger(__name__)

OPERATOR = "operator"  # the machine of all commands, which no fault strikes


class CommandFailed(Exception):
    """A `dfs` command has failed or timed out, as it may during a fault."""


def add_node_machine(rig: Rig) -> Machine:
    """Add the machine of the next node. Every second one has XFS."""
    number = next(each for each in itertools.count(1) if f"node{each}" not in rig.machines)
    return rig.add(f"node{number}", "ext4" if number % 2 else "xfs")


class SupervisedCluster(RigCluster):
    own_sessions = True

    def __init__(self, rig: Rig, plan: Plan) -> None:
        nodes = [add_node_machine(rig).name for _ in range(plan.nodes)]
        super().__init__(rig, nodes, tree=plan.tree)
        self.beside = rig.add(OPERATOR).name
        self.file = self.dir / "cluster.json"
        self.exits: list[str] = []  # of the daemons that ended by themselves
        self._daemons: dict[tuple[str, str], subprocess.Popen] = {}  # those that should run
        self._lock = threading.RLock()

    def admin(self, *words: object, timeout: float = 120) -> str:
        """Run a command, and return its output."""
        done = self._attempt(words, timeout)
        if done.returncode:
            output = (done.stdout + done.stderr).strip()
            raise CommandFailed(f"{' '.join(done.args)}: {output[-600:]}")
        return done.stdout

    def report(self, *words: object) -> dict | list:
        """Return the JSON of a command, even if its exit status signals a warning."""
        done = self._attempt((*words, "--json"), timeout=120)
        if not done.stdout:
            raise CommandFailed(f"{' '.join(done.args)}: {done.stderr.strip()[-600:]}")
        return json.loads(done.stdout)

    def _attempt(self, words: Sequence[object], timeout: float) -> subprocess.CompletedProcess:
        try:
            return self.dfs(*words, check=False, timeout=timeout)
        except subprocess.TimeoutExpired as error:
            raise CommandFailed(str(error)) from error

    def alarms(self) -> dict[str, object]:
        """Return the details of each check that `dfs health` reports, and the waiting hints.

        A hint may be the only copy of a write at the level `one`.
        """
        try:
            checks = self.report("health")["checks"]
            holders = self.report("hints", "list")
        except CommandFailed as error:
            return {"no answer": str(error)}
        alarms = {check["code"]: check["details"] or check["summary"] for check in checks}
        for holder in holders:
            if waiting := [each for each in holder.get("targets", ()) if each["count"]]:
                alarms[f"hints on {holder['node']}"] = waiting
        return alarms

    def leader(self, volume: str) -> str | None:
        try:
            status = self.report("cluster", "status")
        except CommandFailed as error:
            log.info("  the leader is unknown: %s", error)
            return None
        owners = [each.get("owner") for each in status["volumes"] if each.get("name") == volume]
        names = (node["name"] for node in status["nodes"] if node["number"] in owners)
        return next((name for name in names if name in self.nodes), None)

    def start(self, name: str, role: str, data: str) -> subprocess.Popen:
        with self._lock:
            self._daemons[name, role] = super().start(name, role, data)
            return self._daemons[name, role]

    def launch(self, node: str, roles: Iterable[str] = ROLES) -> None:
        """Start daemons without waiting for them, because they may lack a quorum."""
        for role in roles:
            self.start(node, role, DATA_DIRECTORIES[role])

    def wait_until_serving(self, node: str, roles: Iterable[str]) -> None:
        for role in roles:
            self._wait_for_service(node, role, self._daemons[node, role])

    def stop(self, node: str, roles: Iterable[str] = ROLES, how: int = signal.SIGKILL) -> None:
        for process in self._release(node, roles):
            process.send_signal(how)
            process.wait(120)

    def _release(self, node: str, roles: Iterable[str]) -> list[subprocess.Popen]:
        with self._lock:
            keys = [(node, role) for role in roles]
            return [self._daemons.pop(key) for key in keys if key in self._daemons]

    def supervise(self) -> None:
        with self._lock:
            for (node, role), process in list(self._daemons.items()):
                if process.poll() is None:
                    _raise_priority_of_jobs(process.pid)
                elif process.returncode:
                    last_line = self.log(node, role).strip().rpartition("\n")[2]
                    self.exits.append(f"{node} {role}: {last_line}")
                    self.launch(node, [role])

    def signal_nodes(self, nodes: Iterable[str], number: int) -> None:
        with self._lock:  # A process that is stopped while it starts would block its parent.
            for node in nodes:
                self.rig[node].send_signal(number)

    @contextlib.contextmanager
    def paused(self, nodes: Sequence[str]) -> Iterator[None]:
        self.signal_nodes(nodes, signal.SIGSTOP)
        yield
        self.signal_nodes(nodes, signal.SIGCONT)

    def power_off(self, *nodes: str) -> None:
        """Stop all nodes first, so that none of them sees the others fail."""
        self.signal_nodes(nodes, signal.SIGSTOP)
        for node in nodes:
            self._release(node, ROLES)
            self.rig[node].power_off()

    def power_on(self, *nodes: str) -> None:
        for node in nodes:
            self.rig[node].power_on()
            self.launch(node)

    def isolate(self, side: Sequence[str], *, only_incoming: bool = False) -> Fault:
        """Cut machines off from all others, except that of the operator."""
        others = [name for name in list(self.rig.machines) if name not in (*side, OPERATOR)]
        return self.network.cut(others, side, one_way=only_incoming)

    def install(self, node: str) -> None:
        """Format and start a machine that has joined the map."""
        self.admin("cluster", "map", "--update")
        self._format(node)
        self.launch(node)
        self.nodes.append(node)

    def revert(self, node: str) -> subprocess.Popen:
        """Boot a node from the saved image of its disk, and return its metadata daemon."""
        self.power_off(node)
        self.rig[node].disk.revert()
        self.power_on(node)
        (daemon,) = self._release(node, ["metadata"])  # It is expected to exit.
        return daemon

    def scrap(self, node: str) -> None:
        """Destroy a machine with its disk."""
        log.info("  %s is destroyed", node)
        self.nodes.remove(node)
        self.power_off(node)
        self.rig[node].disk.remove()


def _raise_priority_of_jobs(daemon: int) -> None:
    """On a busy host, the collector would starve at its low priority, and race with nothing."""
    # Threads and jobs end during the search.
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for children in Path(f"/proc/{daemon}/task").glob("*/children"):
            for job in map(int, children.read_text().split()):
                os.setpriority(os.PRIO_PGRP, job, os.nice(0))
