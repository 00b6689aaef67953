"""PostgreSQL's rate and its slowest transactions, beside the rivals.  Needs root.

    .venv/bin/python tests/bench/pgbench_tails.py [--runs N] [--seconds N] [--systems a,b]

Each system keeps one server with pgbench's tables at scale factor 4, and the systems take turns.
The machines are those of `rivals.py`.  `dfs` has a shared claim, and `dfs-db` one of that class.
Half-way through each turn, the script requests a checkpoint.  The latencies are those of all
transactions of all turns, and the CPU time is that of the file system's daemons and mount.
"""

import argparse
import contextlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1]), str(HERE)]

from deployed import claims
from deployed.client import Client
from deployed.dfs_cluster import Dfs
from deployed.gluster import GlusterFs
from deployed.moose import MooseFs
from sharing import cpu_seconds
from turns import in_turn
from workload import postgres

from tests.support.clusters.localcluster import end_in_order

SCALE_FACTOR = 4
SYSTEMS = {"GlusterFS": GlusterFs, "MooseFS": MooseFs, "dfs": Dfs, "dfs-db": Dfs}


class Turn(NamedTuple):
    latencies: list[float]  # of all transactions, in ms
    in_checkpoint: list[float]  # of those that overlap the checkpoint
    checkpoint_seconds: float
    cpu_seconds: float


def checkpoint(pgbench):
    """Run a checkpoint on the server of a pgbench command, and return its start and end."""
    psql = Path(pgbench[0]).with_name("psql")
    host = pgbench[pgbench.index("-h") + 1]
    start = time.clock_gettime(time.CLOCK_REALTIME)
    subprocess.run([psql, "-q", "-h", host, "-U", "postgres", "-c", "CHECKPOINT"], check=True)
    return start, time.clock_gettime(time.CLOCK_REALTIME)


def run_turn(system, pgbench, seconds):
    pids = system.pids()
    cpu_before = cpu_seconds(pids)
    with tempfile.TemporaryDirectory() as logs:
        command = [*pgbench, "--no-vacuum", "--log", "--time", str(seconds)]
        with subprocess.Popen(command, cwd=logs, stdout=subprocess.DEVNULL) as process:
            time.sleep(seconds / 2)
            checkpoint_start, checkpoint_end = checkpoint(pgbench)
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, command)
        lines = [line for log in Path(logs).iterdir() for line in log.read_text().splitlines()]
    system.settle()
    turn = Turn([], [], checkpoint_end - checkpoint_start, cpu_seconds(pids) - cpu_before)
    for line in lines:
        _client, _number, took_us, _script, end_s, end_us = map(int, line.split())
        end = end_s + end_us / 1e6
        turn.latencies.append(took_us / 1000)
        if end > checkpoint_start and end - took_us / 1e6 < checkpoint_end:
            turn.in_checkpoint.append(took_us / 1000)
    return turn


def percentile(values, share):
    return sorted(values)[int(share * len(values))]


def report(turns_by_system, seconds):
    print(
        "| System | tps | Median, ms | 99th percentile | The same in a checkpoint | Slowest"
        " | Checkpoint, s | CPU ms per transaction |"
    )
    print("|---" * 8 + "|")
    for name, turns in turns_by_system.items():
        rates = [len(turn.latencies) / seconds for turn in turns]
        latencies = [each for turn in turns for each in turn.latencies]
        in_checkpoint = [each for turn in turns for each in turn.in_checkpoint]
        cells = (
            name,
            f"{statistics.median(rates):.0f} ({min(rates):.0f} to {max(rates):.0f})",
            f"{statistics.median(latencies):.1f}",
            f"{percentile(latencies, 0.99):.0f}",
            f"{percentile(in_checkpoint, 0.99):.0f}",
            f"{max(latencies):.0f}",
            f"{statistics.median(turn.checkpoint_seconds for turn in turns):.2f}",
            f"{1000 * sum(turn.cpu_seconds for turn in turns) / len(latencies):.2f}",
        )
        print("|", " | ".join(cells), "|")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=6)
    parser.add_argument("--systems", default=",".join(SYSTEMS))
    arguments = parser.parse_args()
    names = arguments.systems.split(",")
    if unknown := set(names) - SYSTEMS.keys():
        parser.error(f"{min(unknown)} is not one of {', '.join(SYSTEMS)}")
    end_in_order()
    with contextlib.ExitStack() as stack:
        base = Path(tempfile.mkdtemp(prefix="dfs-bench-"))
        stack.callback(shutil.rmtree, base)
        base.chmod(0o755)  # PostgreSQL runs as a user of its own.
        servers = {}
        for name in names:
            system = stack.enter_context(SYSTEMS[name](base / name))
            claim = claims.DATABASE if name == "dfs-db" else claims.SHARED
            (mount,) = Client(name, system).mounts(claim)
            pgbench, _, _ = stack.enter_context(postgres(f"{mount}/pg", SCALE_FACTOR))
            checkpoint(pgbench)
            servers[name] = system, pgbench
        turns = {name: [] for name in names}
        for run in range(arguments.runs):
            for name in in_turn(names, run):
                turns[name].append(run_turn(*servers[name], arguments.seconds))
        report(turns, arguments.seconds)


if __name__ == "__main__":
    main()
