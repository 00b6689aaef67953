"""What each fast path of `write` and `fsync` gains.

    .venv/bin/python tests/bench/fast_paths.py [--seconds N] [--round-trips MS,MS] [--only a,b]
                                               [--paths a,b] [--turn SECONDS] [--medians]

Needs root.  One default mount runs each workload in short turns, with all paths and with one
switched off (`switches/`).  The tables divide the result with a path by that without it in the same
round, so a rate above 1 and a CPU time below 1 are gains.  From five rounds on, they include the 95 %
confidence interval.  The machines are those of `rivals.py`.

The default turn is longer than a batch waits, so that it includes deferred work.  If a path defers
no work, use a smaller `--turn` and `--medians` to narrow the confidence interval on a busy host.
"""

import argparse
import contextlib
import os
import re
import signal
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1]), str(HERE.parent), str(HERE)]

import workload
from deployed import claims
from deployed.client import Client
from deployed.dfs_cluster import Dfs
from sharing import cpu_seconds
from turns import mean_ratio

from tests.support.clusters.localcluster import end_in_order, mount_process
from tests.support.waiting import wait_until

PATHS = (
    "callback",
    "intent log",
    "short write",
    "local commit",
    "page replacement",
)
WARM_UP = 5  # operations after a switch that are not timed


class Turn(NamedTuple):
    rate: float
    cpu: float  # seconds of the mount and the nodes for one operation


def repeat(operation, seconds, average):
    """Return the number of operations in one turn, and the rate that their `average` time gives."""
    for _ in range(WARM_UP):
        operation()
    times = []
    end = time.monotonic() + seconds
    while (began := time.monotonic()) < end or not times:
        operation()
        times.append(time.monotonic() - began)
    return WARM_UP + len(times), 1 / average(times)


@contextlib.contextmanager
def appends(where):
    def append():
        file.write(os.urandom(4096))
        os.fdatasync(file)

    with open(where / "log", "ab", buffering=0) as file:
        yield partial(repeat, append)


@contextlib.contextmanager
def log_lines(where):
    with open(where / "lines", "ab", buffering=0) as file:
        yield partial(repeat, partial(file.write, b"x" * 100))


@contextlib.contextmanager
def sqlite(mode, where):
    with contextlib.closing(sqlite3.connect(where / mode, isolation_level=None)) as database:
        database.execute(f"PRAGMA journal_mode={mode}")
        database.execute("PRAGMA synchronous=FULL")
        database.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)")
        yield partial(repeat, lambda: database.execute("INSERT INTO t(v) VALUES(?)", ("x" * 100,)))


@contextlib.contextmanager
def pgbench(where, scale):
    rates = [20.0]

    def turn(seconds, _average):
        """Run for about twice that time.  With a limit, a stalled turn would have no result."""
        each = 2 + int(statistics.median(rates[-8:]) * seconds / 2)  # for each of the four clients
        options = "--no-vacuum", f"--transactions={each}"
        text = subprocess.check_output([*command, *options], text=True, timeout=120)
        rates.append(float(re.search(r"tps = (\S+)", text)[1]))
        return 4 * each, rates[-1]

    workload.A = argparse.Namespace(scratch=None)
    with workload.postgres(str(where / "postgres"), scale, reuse=True) as (command, _, _):
        yield turn


WORKLOADS = {
    "fsync_append": appends,
    "log_100b": log_lines,
    "sqlite_wal": partial(sqlite, "WAL"),
    "sqlite_delete": partial(sqlite, "DELETE"),
    "pgbench": pgbench,
}


class SwitchedDfs(Dfs):
    """A cluster with one mount, whose fast paths can be switched off."""

    def mount_command(self, machine, where, volume, claim):
        """Omit the claim's flags, because a supervisor would receive the signal of `switch_off`."""
        search_path = f"{HERE / 'switches'}:{self.checkout}"
        variables = {"PYTHONPATH": search_path, "DFS_SWITCH": self.base / "switch"}
        return self.command(machine, "mount", volume, where, **variables)

    def switch_off(self, path):
        request = self.base / "switch"
        request.write_text(path)
        (pid_file,) = self.cluster.dir.glob("run/mount*.pid")
        os.kill(mount_process(int(pid_file.read_text())), signal.SIGRTMIN)
        wait_until(lambda: not request.exists(), interval=0.002)


def take_turns(system, workloads, paths, seconds):
    """Return the turns by (workload, path that was off), of as many rounds as fit into `seconds`."""
    found, pids = defaultdict(list), system.pids()
    order, random = ["nothing", *paths], Random(1)
    end = time.monotonic() + seconds
    while True:
        began = time.monotonic()
        for name, run in workloads.items():
            random.shuffle(order)  # so that no turn always inherits the work of the same one
            for path in order:
                system.switch_off(path)
                before = cpu_seconds(pids)
                count, rate = run()
                found[name, path].append(Turn(rate, (cpu_seconds(pids) - before) / count))
        now = time.monotonic()
        if now + (now - began) > end:
            return found


def show(found, names, paths):
    print("| workload | path | rounds | with, 1/s | without, 1/s | rate | CPU time |")
    print("|---|---|---|---|---|---|---|")
    for name in names:
        for path in paths:
            sides = found[name, "nothing"], found[name, path]
            pairs = list(zip(*sides, strict=True))
            medians = [f"{statistics.median(turn.rate for turn in side):.0f}" for side in sides]
            rate = mean_ratio(on.rate / off.rate for on, off in pairs)
            costs = [on.cpu / off.cpu for on, off in pairs if on.cpu and off.cpu]
            cells = name, path, str(len(pairs)), *medians, rate, mean_ratio(costs) if costs else ""
            print(f"| {' | '.join(cells)} |", flush=True)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--seconds", type=float, default=260, help="for all turns, without the set-up")
    add("--round-trips", type=lambda text: [*map(float, text.split(","))], default=[0, 1])
    add("--only", type=lambda text: text.split(","), default=list(WORKLOADS))
    add("--paths", type=lambda text: text.split(","), default=PATHS)
    add("--turn", type=float, default=0.6, metavar="SECONDS")
    add("--medians", action="store_true", help="rates from median latencies, except for pgbench")
    add("--scale", type=int, default=4, help="of pgbench's tables")
    args = parser.parse_args()
    for chosen, known in ((args.only, WORKLOADS), (args.paths, PATHS)):
        if unknown := set(chosen) - set(known):
            parser.error(f"{min(unknown)} is not one of {', '.join(known)}")
    with contextlib.ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dfs-bench-")))
        base.chmod(0o755)  # PostgreSQL runs as a user of its own.
        system = stack.enter_context(SwitchedDfs(base / "dfs"))
        (where,) = Client("dfs", system).mounts(claims.SHARED)
        system.switch_off("nothing")
        average = statistics.median if args.medians else statistics.fmean
        kinds = WORKLOADS | {"pgbench": partial(pgbench, scale=args.scale)}
        workloads = {
            name: partial(stack.enter_context(kinds[name](where)), args.turn, average)
            for name in args.only
        }
        for run in 2 * [*workloads.values()]:
            run()
        for round_trip in args.round_trips:
            with system.delay(round_trip):
                print(f"\nMeasured round trip: {system.round_trip_ms():.2f} ms\n", flush=True)
                seconds = args.seconds / len(args.round_trips)
                show(take_turns(system, workloads, args.paths, seconds), workloads, args.paths)


if __name__ == "__main__":
    end_in_order()
    main()
