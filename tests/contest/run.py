"""Runs programs on several mounts of a volume, injects faults, and checks the history.

`PYTHONPATH=tests python -m tests.contest.run --seconds 600 --seed 7 --mounts 3`: each seed has its own
programs and faults.  Leaves the histories in `--keep`, where `--judge` finds them again.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import astuple
from pathlib import Path

from dfs.client.registry import create_volume
from dfs.mounts.serving import servers_of
from tests.contest import program
from tests.contest.judge import Call, Fault, Judge, parse
from tests.support.clusters.localcluster import LocalCluster, free_ports, wait_gone
from tests.support.clusters.meteredmount import MeteredMount

SOURCE = Path(program.__file__)
STOPS = (0.3, 1, 3, 8, 17, 25)  # seconds
OVERTIME = 120  # seconds that a run may last longer, until it `has_worked`
NAMES = itertools.count()


class Contest:
    """One volume of a running cluster, its mounts and the programs on them."""

    def __init__(self, cluster, base, seed, mounts=2, programs=3, surviving=0):
        """`surviving` is the number of mounts that outlive their processes."""
        self.cluster, self.seed, self.programs = cluster, seed, programs
        self.random = random.Random(seed)
        self.volume = f"contest{next(NAMES)}"
        self.base = Path(base) / self.volume
        self.history = self.base / "history"
        self.history.mkdir(parents=True)
        cluster.ask(lambda c: create_volume(c, self.volume))
        self.surviving = surviving
        self.mounts = [self.base / f"m{i}" for i in range(mounts)]
        self.pids = [0] * mounts
        self.metered = {}
        # A later search could find the port of a surviving mount free, between two processes.
        self.first_port = free_ports(mounts)
        self.oplocks = 0  # granted to the mount processes that are alive at the end
        self.lives = [0] * mounts
        self.running = []
        self.faults = []
        for i in range(mounts):
            self.mount(i)

    def mount(self, i):
        options = ("--survive" if i < self.surviving else "--no-survive",)
        self.metered[i] = MeteredMount(
            self.cluster, self.volume, self.mounts[i], *options, port=self.first_port + i
        )
        self.pids[i] = self.metered[i].pid

    def start(self, i):
        """Start the programs of a mount."""
        for n in range(self.programs):
            name = f"{i * self.programs + n}.{i}.{self.lives[i]}"
            command = [sys.executable, SOURCE, self.mounts[i], self.history / name, name]
            command += [self.seed, self.begin, self.end + OVERTIME]
            self.running.append(subprocess.Popen([*map(str, command)]))

    def note(self, *what):
        print(f"{time.monotonic() - self.begin:7.1f}", *what, flush=True)

    def run(self, seconds, stops=STOPS):
        """Run the programs while processes are paused or killed. Returns the violations."""
        for turn in range(int((seconds + OVERTIME) / program.TURN) + 30):
            (self.mounts[0] / f"names{turn}").mkdir()
        held = self.mounts[0] / "held0"
        held.write_bytes(f"{'first':16}{0:16}".encode())
        fd = os.open(self.mounts[0], os.O_RDONLY)
        os.fsync(fd)
        os.close(fd)
        self.begin = time.monotonic()
        self.end = self.begin + seconds
        for i in range(len(self.mounts)):
            self.start(i)
        if stops:
            self.disturb(stops)
        time.sleep(max(0, self.end - time.monotonic()))
        while not self.has_worked() and time.monotonic() < self.end + OVERTIME:
            time.sleep(1)
        (self.history / "stop").touch()
        self.end = time.monotonic()
        hung = []
        for process in self.running:
            try:
                if process.wait(max(0, self.end - time.monotonic()) + 60):
                    hung.append(f"program {process.args[4]} failed: {process.returncode}")
            except subprocess.TimeoutExpired:
                stack = Path(f"/proc/{process.pid}/stack").read_text().splitlines()[:3]
                hung.append(f"program {process.args[4]} hangs: {stack}")
        self.save()
        self.oplocks = self.count_oplocks()
        self.note(self.oplocks, "oplocks in shared directories")
        return hung + judge(self.history)

    def count_oplocks(self):
        return sum(mount.metric("oplocks_total") for mount in self.metered.values())

    def has_worked(self):
        """Whether the histories have enough oplocks, locks and appends to be judged."""
        calls = "".join(path.read_text() for path in self.history.glob("[0-9]*"))
        has_oplocks = len(self.mounts) == 1 or self.count_oplocks() > 0
        return has_oplocks and min(map(calls.count, ('"lock"', '"append"'))) > 30

    def disturb(self, stops):
        """Inject faults in sequence. A mount's fault may overlap with a node's."""
        free = dict.fromkeys([*range(len(self.mounts)), "node"], 0.0)
        undo = []  # (when, function, arguments)
        while time.monotonic() < self.end or undo:
            now = time.monotonic()
            for item in [item for item in undo if item[0] <= now]:
                undo.remove(item)
                item[1](*item[2:])
            victim = self.random.choice([*free])
            if now < self.end - 5 and free[victim] <= now and self.random.random() < 0.08:
                length = self.random.choice(stops)
                kill = self.random.random() < 0.4
                free[victim] = (
                    now + length * (not kill or victim == "node") + self.random.choice((1, 4, 10))
                )
                if victim == "node":
                    node = self.random.choice(self.cluster.nodes)
                    self.note(node, "killed" if kill else "stopped", length)
                    self.cluster.kill(
                        node, ("metadata",), signal.SIGKILL if kill else signal.SIGSTOP
                    )
                    undo.append((now + length, self.restore_node, node, kill))
                elif kill:
                    self.note("mount", victim, "killed")
                    self.kill(victim)
                else:
                    self.note("mount", victim, "stopped", length)
                    fault = Fault(victim, "stop", now, now + 1e9)
                    self.faults.append(fault)
                    pid = self.server(victim)
                    os.kill(pid, signal.SIGSTOP)
                    undo.append((now + length, self.mount_again, victim, pid, fault))
            time.sleep(0.1)

    def restore_node(self, node, killed):
        self.note(node, "again")
        if killed:
            self.cluster.up(node)
        else:
            self.cluster.kill(node, ("metadata",), signal.SIGCONT)

    def mount_again(self, i, pid, fault):
        self.note("mount", i, "again")
        os.kill(pid, signal.SIGCONT)
        fault.end = time.monotonic()

    def kill(self, i):
        """Kill a mount process, then start a new mount with new programs."""
        fault = Fault(i, "kill", time.monotonic(), 0.0)
        if i < self.surviving:
            os.kill(self.server(i), signal.SIGKILL)
            fault.end = time.monotonic()
            self.faults.append(fault)
            return
        os.kill(self.pids[i], signal.SIGKILL)
        wait_gone(self.pids[i])
        subprocess.run(["umount", "-l", self.mounts[i]], check=False, capture_output=True)
        self.mount(i)
        self.lives[i] += 1
        self.start(i)
        fault.end = time.monotonic()
        self.faults.append(fault)

    def server(self, i):
        """Wait for the process that serves a mount, and return it."""
        if i >= self.surviving:
            return self.pids[i]
        os.statvfs(self.mounts[i])
        return servers_of(self.pids[i])[-1]

    def save(self):
        """Save the faults and the final contents of each mount."""
        faults = [astuple(fault) for fault in self.faults]
        (self.history / "faults").write_text(json.dumps(faults))
        found = []
        for i, mount in enumerate(self.mounts):
            calls = []
            for path in sorted(mount.glob("log*")):
                now = time.monotonic()
                what = ("read", "log", int(path.name[3:]))
                text = program.packed(path.read_bytes())
                calls.append(Call(f"last.{i}.0", what, now, time.monotonic(), "ok", text))
            found.append(calls)
        (self.history / "last").write_text(
            json.dumps([[astuple(call) for call in calls] for calls in found])
        )

    def close(self):
        """Stop the remaining programs and mounts."""
        for log in (self.cluster.dir / "log").glob("mount*"):
            shutil.copy(log, self.base)
        for pid in (one for holder in self.pids for one in (holder, *servers_of(holder))):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
        for process in self.running:
            process.kill()
        for mount in self.mounts:
            self.cluster.dfs("umount", mount, check=False)
            self.cluster.mounts.remove(mount)
        for process in self.running:
            process.wait(30)


def read(history):
    """Load the history in a directory into a `Judge`."""
    final = json.loads((history / "last").read_text())
    last = [[Call(who, tuple(what), *more) for who, what, *more in calls] for calls in final]
    faults = [Fault(*fault) for fault in json.loads((history / "faults").read_text())]
    programs = [
        parse(path.name, path.read_text().splitlines())
        for path in sorted(history.iterdir())
        if path.name[0].isdigit()
    ]
    return Judge([*programs, *last], faults)


def judge(history):
    """Return the violations in a saved history."""
    found = read(history)
    found.run()
    counts = sum(map(len, found.programs))
    unknown = f"{found.undecided} histories of names and {found.unfollowed} of locks undecided"
    print(f"{counts} operations, {unknown}", flush=True)
    return found.wrong


def main():
    """Run seeds until one finds a violation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=1, help="how many")
    parser.add_argument("--mounts", type=int, default=2)
    parser.add_argument("--programs", type=int, default=3, help="on each mount")
    parser.add_argument("--survive", type=int, default=0, help="mounts that outlive processes")
    parser.add_argument("--calm", action="store_true", help="no faults")
    parser.add_argument("--keep", type=Path, help="directory for the cluster and the histories")
    parser.add_argument("--judge", type=Path, help="a history that is there already")
    args = parser.parse_args()
    if args.judge:
        wrong = judge(args.judge)
        print("\n".join(wrong[:20]))
        return bool(wrong)
    failed = False
    with contextlib.ExitStack() as stack:
        base = args.keep or stack.enter_context(tempfile.TemporaryDirectory())
        cluster = LocalCluster(base)
        stack.callback(cluster.destroy)
        cluster.init().up()
        for seed in range(args.seed, args.seed + args.seeds):
            print(f"seed {seed}", flush=True)
            contest = Contest(cluster, base, seed, args.mounts, args.programs, args.survive)
            try:
                wrong = contest.run(args.seconds, () if args.calm else STOPS)
            finally:
                contest.close()
            print("\n".join(wrong[:20]), flush=True)
            failed |= bool(wrong)
    return failed


if __name__ == "__main__":
    sys.exit(main())
