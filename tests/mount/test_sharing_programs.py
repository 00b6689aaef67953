"""SQLite, git, a maildir and a job queue share a volume on three mounts, through their failures."""

import itertools
import os
import signal
import subprocess
import sys
import time

import pytest

from tests.support.clusters.localcluster import mount_process, wait_gone
from tests.support.clusters.netcluster import NetCluster
from tests.support.waiting import wait_until
from tests.support.workloads import sharing_programs
from tests.support.workloads.sharing_programs import PROGRAMS, successes

pytestmark = [pytest.mark.mount, pytest.mark.full, pytest.mark.kernel_transport("it needs locks")]

MACHINES = ("one", "two", "three")
ABSENCE = 20  # seconds; the leader ends a session after 15 s
_tags = itertools.count()


class Machine:
    """One mount and the programs on it."""

    def __init__(self, cluster, name, work):
        self.cluster = cluster
        self.name = name
        self.work = work
        self.top = work / name
        self.top.mkdir()
        cluster.mounts.append(self.top)
        self.programs = {}

    def mount(self):
        pid_file = self.cluster.dir / "run" / f"mount-{self.name}.pid"
        self.cluster.dfs("mount", "--pid-file", pid_file, "v", self.top, beside=self.name)
        self.pid = int(pid_file.read_text())

    def start_programs(self):
        self.tag = f"{self.name}{next(_tags)}"
        for kind in PROGRAMS:
            command = [
                sys.executable,
                sharing_programs.__file__,
                kind,
                self.top,
                self.tag,
                self.work,
            ]
            with open(self.work / f"{kind}-{self.tag}.log", "w") as log:
                self.programs[kind] = subprocess.Popen(command, stderr=log)

    def kill_programs(self):
        for program in self.programs.values():
            program.kill()
            program.wait(120)

    def progress(self):
        """The successes of each program. None of them may have failed."""
        for kind, program in self.programs.items():
            assert not program.poll(), self.describe_failure(kind)
        return [len(successes(self.work, kind).get(self.tag, ())) for kind in PROGRAMS]

    def describe_failure(self, kind):
        output = (self.work / f"{kind}-{self.tag}.log").read_text()
        mounts = (self.cluster.dir / "log" / "mount-v.log").read_text()
        return f"{kind} on {self.tag} has failed:\n{output}\n{mounts}"

    def works(self):
        try:
            os.listdir(self.top)
        except OSError:
            return False
        return True

    def pause(self):
        os.kill(server := mount_process(self.pid), signal.SIGSTOP)
        time.sleep(ABSENCE)
        os.kill(server, signal.SIGCONT)

    def cut(self):
        self.cluster.network.cut(self.cluster.nodes, [self.name])
        time.sleep(ABSENCE)
        self.cluster.network.heal()

    def kill(self):
        os.kill(self.pid, signal.SIGKILL)
        wait_gone(self.pid)
        self.kill_programs()
        self.cluster.dfs("umount", self.top)


def wait_for_progress(machines):
    for machine in machines:
        before = machine.progress()

        def advanced(machine=machine, before=before):
            return all(now > then + 1 for now, then in zip(machine.progress(), before, strict=True))

        wait_until(advanced, 240, f"all programs on {machine.name} make progress")


def test_real_programs_pass_their_own_checks_after_a_pause_a_cut_and_a_kill(tmp_path):
    crashed = set()
    with NetCluster(tmp_path, 3, others=MACHINES) as cluster:
        cluster.dfs("cluster", "bootstrap")
        cluster.dfs("volume", "create", "v")
        machines = [Machine(cluster, name, tmp_path) for name in MACHINES]
        try:
            for machine in machines:
                machine.mount()
            for program in PROGRAMS.values():
                program.prepare(machines[0].top)
            for machine in machines:
                machine.start_programs()
            wait_for_progress(machines)
            for machine, fault in zip(
                machines, (Machine.pause, Machine.cut, Machine.kill), strict=True
            ):
                fault(machine)
                # Only the programs of a dead or fenced mount may have failed.
                if fault is Machine.kill or not machine.works():
                    crashed.add(machine.tag)
                    machine.kill_programs()
                    machine.mount()
                    machine.start_programs()
                wait_for_progress(machines)
            (tmp_path / "stop").touch()
            for machine in machines:
                for program in machine.programs.values():
                    program.wait(120)
                machine.progress()
        finally:
            for machine in machines:
                machine.kill_programs()
        print(f"crashed or fenced: {sorted(crashed)}")
        for kind, program in PROGRAMS.items():
            program.check(machines[0].top, successes(tmp_path, kind), crashed)
