"""dfs, MooseFS, GlusterFS and the local disk in one run, with shared volumes.

    .venv/bin/python tests/bench/rivals.py [--brief | --scale X] [--runs N] [--round-trip MS]
                                           [--only a,b] [--systems a,b] [--json FILE [--resume]]
                                           [--beside CHECKOUT]
    .venv/bin/python tests/bench/rivals.py --report FILE... [--only a,b]

Needs root.  All systems run side by side (`systems.py`) and take turns after every workload, or after
every group of workloads that need each other's files.  The order rotates.  There are two tables:

1. The workloads of `workload.py`.  Each volume has a second mount, which is idle and read-only.  Only
   the system `dfs-alone` has none.
2. The workloads of `sharing.py`, on 2, 4 or 16 mounts of one volume.

The tables show the median and the range of the rounds.  The ratio compares dfs with the better of
MooseFS and GlusterFS within each round, and above 1 is in favour of dfs.  A third table has the CPU
time of all daemons and mounts.  `--beside` adds another version of dfs as the system `dfs-other`, and
the ratio of this version's CPU time to that one's.
"""

import argparse
import contextlib
import fnmatch
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

import results
import sharing
from compare import run_workload
from latency import delayed_network, measure_round_trip
from systems import Dfs, GlusterFs, LocalDisk, MooseFs, isolate
from turns import in_turn
from workload import ORDER

from dfs.base.clock import SystemClock
from tests.support.clusters.localcluster import end_in_order

ALONE = "dfs-alone"
SYSTEMS = {"local": LocalDisk, "GlusterFS": GlusterFs, "MooseFS": MooseFs, ALONE: Dfs, "dfs": Dfs}
# The workloads that need each other's files, with their scale and their cap in seconds for `--brief`.
GROUPS = {
    "seq_write,seq_read_cold,seq_read_warm,seq_read_remount,rand_read_4k,rand_write_4k": (0.25, 1),
    "fsync_append": (1, 2),
    "small_create,small_read_cold,small_read_remount,stat_cold,stat_remount,stat_warm,rename,unlink": (0.5, 2),
    "small_create_4p": (1, 1.5),
    "small_create_fsync": (1, 2),
    "readdir_1k": (1, 2),
    "mdtest": (1, 2),
    "git": (0.05, 2),
    "untar,cp_r,rm_rf": (0.1, 2),
    "sqlite_delete": (1, 2),
    "sqlite_wal": (1, 2),
    "pgbench": (0.4, 5),
}  # fmt: skip
BRIEF_SHARED_SCALE = 0.2
SINGLE = [function.__name__ for function in ORDER]
SHARED = [workload.name for workload in sharing.WORKLOADS]


def sharers(names):
    """The systems of the second table."""
    return [name for name in names if name not in (ALONE, "local")]


def needed(group, wanted):
    """A group up to its last wanted workload, which then finds the same state as in a full run."""
    names = group.split(",")
    while names and names[-1] not in wanted:
        names.pop()
    return names


def schedule(steps, names, runs, done):
    """Yield (round, step, system) for each turn.

    `steps` maps each step to its workloads.  `done` has the (workload, round) that are complete.
    """
    compared = [name for name in names if name != "local"]
    for run in range(runs):
        for number, (step, workloads) in enumerate(steps.items()):
            if any((workload, run) not in done for workload in workloads):
                # The local disk is in no ratio. Without it, three rounds are a whole rotation.
                order = compared and in_turn(compared, run, number)
                for name in ["local"] * ("local" in names) + order:
                    yield run, step, name


def settle(system):
    """Wait up to a second for background work, which would slow the next system down."""
    pids = system.pids()
    for _ in range(10):
        before = sharing.cpu_seconds(pids)
        time.sleep(0.1)
        if sharing.cpu_seconds(pids) - before < 0.035:
            return


def beside_idle_mount(systems, args, done):
    """Yield the rows of the first table, as a list for each turn."""
    steps = {group: needed(group, args.only) for group in GROUPS}
    if not (turns := list(schedule(steps, systems, args.runs, done))):
        return
    mounts = {name: system.mount() for name, system in systems.items()}
    idle = {name: system.mount(read_only=True) for name, system in systems.items() if name != ALONE}
    for number, (run, group, name) in enumerate(turns):
        system, where, (scale, cap) = systems[name], mounts[name], GROUPS[group]
        options = ["--scale", scale, "--cap", cap] if args.brief else ["--scale", args.scale]
        # Deleting the files would take time, and cause background work during the next turn.
        options += [
            "--only",
            ",".join(steps[group]),
            "--keep",
            "--suffix",
            number,
            "--reuse-initdb",
        ]
        hooks = "--pids", system.pids_command(), "--remount", system.remount_command(where)
        rows = run_workload(where, name, run, options, hooks)
        rows += [{"w": w, "error": "workload.py ended early"} for w in steps[group][len(rows) :]]
        yield [row | {"peer": name, "run": run, "systems": list(systems)} for row in rows]
    for name, where in (*mounts.items(), *idle.items()):
        systems[name].umount(where)


def with_several_mounts(systems, args, done):
    """Yield the rows of the second table, as a list for each turn."""
    wanted = [workload for workload in sharing.WORKLOADS if workload.name in args.only]
    mounts = {name: [] for name in sharers(systems)}
    scale = BRIEF_SHARED_SCALE if args.brief else args.scale
    for many in (False, True):  # so many idle mounts would disturb the smaller workloads
        steps = {w: [w.name] for w in wanted if (w.mounts == sharing.MANY) == many}
        if not (turns := list(schedule(steps, mounts, args.runs, done))):
            continue
        for name, mounted in mounts.items():
            mounted.extend(systems[name].mount_many(max(w.mounts for w in steps) - len(mounted)))
        for run, workload, name in turns:
            try:
                row = sharing.measure(workload, systems[name], mounts[name], run, scale)
            except (OSError, AssertionError, subprocess.CalledProcessError) as e:
                row = {"w": workload.name, "error": repr(e)}
            shown = row.get("error") or f"{row['rate']} {row['unit']}"
            print(f"  {name:6} {row['w']:20} {shown}", file=sys.stderr)
            yield [row | {"peer": name, "run": run, "systems": list(mounts)}]


def measure(systems, args, done):
    """Yield all rows."""
    for part in (beside_idle_mount, with_several_mounts):
        for rows in part(systems, args, done):
            system = systems[rows[0]["peer"]]
            if args.round_trip and isinstance(system, Dfs) and (found := system.unix_connections()):
                raise RuntimeError(f"dfs bypasses the network delay through Unix sockets: {found}")
            settle(system)
            measured = round(measure_round_trip(20), 3)
            yield from (row | {"measured_ms": measured} for row in rows)


def start_systems(stack, args):
    isolate()
    if args.round_trip:
        stack.enter_context(delayed_network(args.round_trip))
    print(f"Measured round trip: {measure_round_trip():.3f} ms", file=sys.stderr)
    base = Path(tempfile.mkdtemp(prefix="dfs-bench-"))
    print(f"The systems store their data in {base}", file=sys.stderr)
    if not args.keep:
        stack.callback(shutil.rmtree, base)
    base.chmod(0o755)  # PostgreSQL runs as a user of its own
    kinds = SYSTEMS | {results.OTHER: partial(Dfs, checkout=args.beside)}
    # One at a time, or two clusters of dfs would find the same ports free.
    return {name: stack.enter_context(kinds[name](base / name)) for name in args.systems}


def open_series(args):
    """The keys that all rows of this series share, and the rows that it already has."""
    sizes = "brief" if args.brief else f"scale {args.scale:g}"
    conditions = f"{os.cpu_count()} CPUs; Linux {os.uname().release}; {sizes}"
    common = {"conditions": conditions, "round_trip": args.round_trip}
    if not args.resume:
        return common | {"series": SystemClock().time_ns()}, []
    rows = [row for row in results.load(args.json) if common.items() <= row.items()]
    if not rows:
        sys.exit(f"{args.json} has no results with these options, so omit --resume")
    rows = [row for row in rows if row["series"] == rows[-1]["series"]]
    if rows[0]["systems"] != (args.systems if rows[0]["w"] in SINGLE else sharers(args.systems)):
        sys.exit(f"resume with the same systems: --systems {','.join(rows[0]['systems'])}")
    return common | {"series": rows[0]["series"]}, rows


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = lambda text: text.split(",")
    add, sizes = parser.add_argument, parser.add_mutually_exclusive_group()
    sizes.add_argument("--scale", type=float, default=1.0, help="factor for sizes and durations")
    sizes.add_argument("--brief", action="store_true", help="samples of about two seconds")
    add("--runs", type=int, default=1, help="rounds; use at least 3 for published figures")
    add("--only", type=names, default=["*"], help="workloads, patterns, `single` or `shared`")
    add("--systems", type=names, default=list(SYSTEMS))
    add("--beside", type=lambda text: Path(text).resolve(), metavar="CHECKOUT", help="of dfs")
    add("--round-trip", type=float, default=0, metavar="MS", help="between any two processes")
    add("--json", type=Path, help="append each result to this file (default: a new temporary file)")
    add("--resume", action="store_true", help="add the rounds that the last series in --json lacks")
    add("--keep", action="store_true", help="leave the data and logs, whose deletion takes minutes")
    add("--report", type=Path, nargs="+", metavar="FILE", help="only print saved results")
    args = parser.parse_args()
    tables = {"single": SINGLE, "shared": SHARED}
    matches = {
        name: tables.get(name) or fnmatch.filter(SINGLE + SHARED, name) for name in args.only
    }
    args.only = set().union(*matches.values())
    if unknown := {n for n in matches if not matches[n]} | (set(args.systems) - set(SYSTEMS)):
        parser.error(f"unknown names: {', '.join(sorted(unknown))}")
    args.systems = [name for name in SYSTEMS if name in args.systems]
    if args.runs < 1 or args.scale <= 0 or args.round_trip < 0:
        parser.error("--runs, --scale and --round-trip must be positive")
    if args.resume and not (args.json and args.json.exists()):
        parser.error("--resume needs --json with an existing file")
    for name in [] if args.report else args.systems:
        if not all(map(shutil.which, SYSTEMS[name].programs)):
            parser.error(f"{name} is not installed: apt-get install {SYSTEMS[name].packages}")
    if args.beside:
        if not (args.beside / "dfs" / "__init__.py").exists():
            parser.error(f"{args.beside} is not a checkout of dfs")
        args.systems.append(results.OTHER)
    return args


def main():
    args, start = parse_arguments(), time.monotonic()
    tables = [[name for name in table if name in args.only] for table in (SINGLE, SHARED)]
    if args.report:
        print(results.report([row for path in args.report for row in results.load(path)], tables))
        return 0
    common, rows = open_series(args)
    complete = [
        row for each in results.latest_rounds(rows).values() for row in results.samples(each)
    ]
    done = {(row["w"], row["run"]) for row in complete}
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(
            open(args.json, "a")
            if args.json
            else tempfile.NamedTemporaryFile("w", prefix="rivals-", suffix=".jsonl", delete=False)
        )
        print(f"Saving the results in {log.name}", file=sys.stderr)
        systems = start_systems(stack, args)
        try:
            for row in measure(systems, args, done):
                rows.append(row | common | {"elapsed_s": round(time.monotonic() - start, 1)})
                print(json.dumps(rows[-1]), file=log, flush=True)
        finally:
            print(results.report(rows, tables), flush=True)
    return int(any(map(results.failed, rows)))


if __name__ == "__main__":
    end_in_order()
    sys.exit(main())
