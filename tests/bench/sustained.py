"""Whether a PostgreSQL transaction becomes more expensive while the database keeps running.

    .venv/bin/python tests/bench/sustained.py [--periods 15] [--seconds 60] [--rate TPS]

Needs root.  pgbench runs on a local cluster, and its volume has an idle second mount.  Each period
prints a row with the costs of one transaction:

- The CPU milliseconds of each kind of process, with its children.  `dfs` is their sum without PostgreSQL.
- The syncs of the daemons, and the wake-ups (voluntary context switches) of all threads of dfs.
- The requests that the daemons handled, and the KiB that dfs wrote to disk.

A virtual machine changes its speed, so a fixed loop runs ten times a second.  `loop` is its mean CPU time
in milliseconds, and `dfs/loop` is the cost of a transaction without the machine's drift.

PostgreSQL begins a checkpoint every five minutes, and then logs whole pages for a while.  From the first one
on, it also writes its tables.  Periods that are five minutes apart are therefore the most alike.
"""

import argparse
import contextlib
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

from systems import Dfs, isolate
from workload import TICK, postgres

from tests.support.clusters.localcluster import end_in_order

KINDS = ("mount", "idle mount", "metadata", "chunkservers")
COSTS = (*KINDS, "dfs", "PostgreSQL", "syncs", "wake-ups", "requests", "KiB")


def calibrate():
    """Return the CPU milliseconds of a fixed mix of interpreter work and system calls."""
    began, table = time.thread_time(), {}
    for number in range(2000):
        table[b"%d" % number] = (number, os.getppid())
    return 1000 * (time.thread_time() - began)


def usage(pid):
    """Return what a process and its descendants have used so far."""
    used, process = Counter(), Path(f"/proc/{pid}")
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # Its parent counts it now.
        ticks = (process / "stat").read_text().rpartition(")")[2].split()[11:15]
        used["ms"] = 1000 * sum(map(int, ticks)) / TICK
        used["KiB"] = number_after("\nwrite_bytes:", (process / "io").read_text()) / 1024
        for thread in (process / "task").iterdir():
            status = (thread / "status").read_text()
            used["wake-ups", thread.name] = number_after("\nvoluntary_ctxt_switches:", status)
            for child in (thread / "children").read_text().split():
                used += usage(child)
    return used


def number_after(label, text):
    return float(text.split(label)[1].split()[0])


def syncs(cluster):
    total = 0
    for log in (cluster.dir / "log").glob("node*.log"):
        with urllib.request.urlopen(re.findall(r"metrics at (\S+)", log.read_text())[-1]) as reply:
            counts = re.findall(rb"\ndfs_fsync_seconds_count\S* (\S+)", reply.read())
        total += sum(map(float, counts))
    return total


def kind_of(pid):
    command = Path(f"/proc/{pid}/cmdline").read_text()
    if "mount" in command:
        return "idle mount" if "--read-only" in command else "mount"
    return "chunkservers" if "chunkserver" in command else "metadata"


def totals(system, server):
    """Return the costs so far.  Wake-ups are counted by thread, because threads end."""
    found = Counter(syncs=syncs(system.cluster), requests=system.requests().total())
    found["PostgreSQL"] = usage(server)["ms"]
    for pid in system.pids():
        used = usage(pid)
        used["dfs"] = used[kind_of(pid)] = used.pop("ms")
        found += used
    return found


def period(system, server, command):
    """Run pgbench once, and return a row."""
    before, loops = totals(system, server), []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as pgbench:
        while pgbench.poll() is None:
            loops.append(calibrate())
            time.sleep(0.1)
        report = pgbench.stdout.read()
    if pgbench.returncode:
        sys.exit(f"pgbench failed: {report}")
    used = totals(system, server) - before
    used["wake-ups"] = sum(count for key, count in used.items() if isinstance(key, tuple))
    transactions, loop = number_after("actually processed:", report), statistics.mean(loops)
    row = {"tps": number_after("tps =", report)} | {c: used[c] / transactions for c in COSTS}
    return row | {"loop": loop, "dfs/loop": row["dfs"] / loop}


def show(*cells):
    print("|", " | ".join(cells), "|", flush=True)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--periods", type=int, default=15)
    parser.add_argument("--seconds", type=int, default=60, help="the length of a period")
    parser.add_argument("--rate", type=int, help="transactions a second (default: no limit)")
    parser.add_argument("--size", type=int, default=5, help="pgbench's scale factor")
    args = parser.parse_args()
    options = ["--no-vacuum", f"--time={args.seconds}", *[f"--rate={args.rate}"] * bool(args.rate)]
    isolate()
    with contextlib.ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dfs-bench-")))
        base.chmod(0o755)  # PostgreSQL runs as a user of its own.
        system = stack.enter_context(Dfs(base / "dfs"))
        where = system.mount()
        system.mount(read_only=True)
        command, server, _ = stack.enter_context(postgres(f"{where}/pg", args.size))
        for number in range(1, args.periods + 1):
            row = period(system, server, command + options)
            if number == 1:
                show("period", *row)
                show(*["---"] * (1 + len(row)))
            show(str(number), *(f"{value:.2f}" for value in row.values()))


if __name__ == "__main__":
    end_in_order()
    main()
