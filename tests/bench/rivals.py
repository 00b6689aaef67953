"""dfs, MooseFS, GlusterFS and the local disk in one run, with shared volumes.

    .venv/bin/python tests/bench/rivals.py [--scale X] [--runs N] [--only a,b] [--systems a,b] [--json FILE]

Needs root.  All systems run side by side (`systems.py`) and take turns after every workload, or after
every group of workloads that need each other's files.  There are two tables:

1. The workloads of `workload.py`.  Each volume has a second mount, which is idle and read-only.  Only
   the system `dfs-alone` has none.
2. The workloads of `sharing.py`, on two or four mounts of one volume.

The tables show medians of the runs.  `ratio` is dfs divided by the better of MooseFS and GlusterFS, so
above 1 is in favour of dfs.  The CPU time is that of all daemons and mounts, for one operation.
"""

import argparse
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

import sharing
from compare import SLOW_IS_BIG, run_workload
from systems import Dfs, GlusterFs, LocalDisk, MooseFs, isolate
from workload import ORDER

from tests.support.clusters.localcluster import end_in_order

ALONE = "dfs-alone"
SYSTEMS = {"local": LocalDisk, "GlusterFS": GlusterFs, "MooseFS": MooseFs, ALONE: Dfs, "dfs": Dfs}
RIVALS = ("GlusterFS", "MooseFS")
GROUPS = (
    "seq_write,seq_read_cold,seq_read_warm,seq_read_remount,rand_read_4k,rand_write_4k fsync_append"
    " small_create,small_read_cold,small_read_remount,stat_cold,stat_remount,stat_warm,rename,unlink"
    " small_create_4p,small_create_fsync readdir_1k,mdtest git untar,cp_r,rm_rf"
    " sqlite_delete,sqlite_wal pgbench"
)
SINGLE = [function.__name__ for function in ORDER]
SHARED = [workload.name for workload in sharing.WORKLOADS]


def in_turn(names, turn):
    """Alternate the order, so that no system always inherits another one's background work."""
    return list(names)[:: -1 if turn % 2 else 1]


def beside_idle_mount(systems, wanted, runs, scale):
    """Yield the rows of the first table."""
    groups = [[w for w in group.split(",") if w in wanted] for group in GROUPS.split()]
    if not any(groups):
        return
    mounts = {name: system.mount() for name, system in systems.items()}
    idle = {name: system.mount(read_only=True) for name, system in systems.items() if name != ALONE}
    for run in range(runs):
        for turn, group in enumerate(filter(None, groups), run):
            for name in in_turn(systems, turn):
                system, where = systems[name], mounts[name]
                options = ["--only", ",".join(group), "--scale", scale]
                hooks = "--pids", system.pids_command(), "--remount", system.remount_command(where)
                yield from run_workload(where, name, run, options, hooks)
    for name, where in (*mounts.items(), *idle.items()):
        systems[name].umount(where)


def with_several_mounts(systems, wanted, runs, scale):
    """Yield the rows of the second table."""
    workloads = [workload for workload in sharing.WORKLOADS if workload.name in wanted]
    most = max((workload.mounts for workload in workloads), default=0)
    names = [name for name in systems if name not in (ALONE, "local")]
    mounts = {name: [systems[name].mount() for _ in range(most)] for name in names}
    for run in range(runs):
        for turn, workload in enumerate(workloads, run):
            for name in in_turn(names, turn):
                try:
                    row = sharing.measure(workload, systems[name], mounts[name], run, scale)
                except (OSError, AssertionError, subprocess.CalledProcessError) as e:
                    row = {"w": workload.name, "error": repr(e)}
                shown = row.get("error") or f"{row['rate']} {row['unit']}"
                print(f"  {name:6} {row['w']:20} {shown}", file=sys.stderr)
                yield row | {"peer": name, "run": run}


def failed(row):
    return "rate" not in row or "corrupt" in row


def figure(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def cpu_ms(row):
    """Milliseconds for one operation; for the whole workload if it does not count operations."""
    return 1000 * row["daemon_cpu_s"] / (row["rate"] * row["secs"] if "secs" in row else 1)


def table(rows, workloads):
    rows = [row for row in rows if row["w"] in workloads and not failed(row)]
    names = [name for name in SYSTEMS if any(row["peer"] == name for row in rows)]
    served = [name for name in names if name != "local"]
    lines = [["workload", "unit", *names, "ratio", f"CPU ms: {', '.join(served)}"]]
    lines.append(["---"] * len(lines[0]))
    for workload in workloads:
        runs = {}
        for row in rows:
            if row["w"] == workload:
                runs.setdefault(row["peer"], []).append(row)
                unit = row["unit"]
        if not runs:
            continue
        rates = {name: statistics.median(row["rate"] for row in runs[name]) for name in runs}
        cpu = {name: statistics.median(map(cpu_ms, runs[name])) for name in runs}
        power = -1 if workload in SLOW_IS_BIG else 1
        ratios = [(rates["dfs"] / rates[n]) ** power for n in RIVALS if {n, "dfs"} <= rates.keys()]
        lines.append(
            [
                workload,
                unit,
                *(figure(rates[name]) if name in rates else "failed" for name in names),
                f"{min(ratios):.2f}" if ratios else "",
                ", ".join(figure(cpu[name]) if name in cpu else "-" for name in served),
            ]
        )
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) if rows else ""


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = lambda text: text.split(",")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for sizes and durations")
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--only", type=names, default=["single", "shared"],
                        help="workloads; `single` and `shared` stand for the two tables")  # fmt: skip
    parser.add_argument("--systems", type=names, default=list(SYSTEMS))
    parser.add_argument("--json", default=os.devnull, help="a file for every single result")
    args = parser.parse_args()
    tables = {"single": SINGLE, "shared": SHARED}
    args.only = {workload for name in args.only for workload in tables.get(name, [name])}
    if unknown := (args.only - {*SINGLE, *SHARED}) | (set(args.systems) - set(SYSTEMS)):
        parser.error(f"unknown names: {', '.join(sorted(unknown))}")
    for name in args.systems:
        if not all(map(shutil.which, SYSTEMS[name].programs)):
            parser.error(f"{name} is not installed: apt-get install {SYSTEMS[name].packages}")
    return args


def main():
    args, rows = parse_arguments(), []
    isolate()
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(open(args.json, "w"))
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dfs-bench-")))
        base.chmod(0o755)  # PostgreSQL runs as a user of its own
        systems = {name: stack.enter_context(SYSTEMS[name](base / name)) for name in args.systems}
        for part in (beside_idle_mount, with_several_mounts):
            for row in part(systems, args.only, args.runs, args.scale):
                rows.append(row)
                print(json.dumps(row), file=log, flush=True)
    print(f"{os.cpu_count()} CPUs, Linux {os.uname().release}, scale {args.scale:g},", end=" ")
    print(f"median of {args.runs} run(s)", table(rows, SINGLE), table(rows, SHARED), sep="\n\n")
    for row in filter(failed, rows):
        print(f"failed: {row}")
    return int(any(map(failed, rows)))


if __name__ == "__main__":
    end_in_order()
    sys.exit(main())
