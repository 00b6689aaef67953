"""dfs as it is deployed, beside CephFS, GlusterFS, MooseFS and the local disk.

    .venv/bin/python tests/bench/rivals.py [--scale X] [--runs N] [--round-trip MS]
                                           [--only a,b] [--systems a,b] [--json FILE [--resume]]
                                           [--encrypt] [--beside OTHER] [--mount=FLAGS]
    .venv/bin/python tests/bench/rivals.py --report FILE... [--only a,b] [--medians] [--costs]

Needs root.  Each system has three server machines with their own disks, and a client machine without
a replica (`deployed/`).  dfs uses TLS, and the volumes and mount options of the chart's classes.  The
systems take turns after every workload, or after every group of workloads that need each other's
files.  The order rotates.  The tables show:

1. Whether each system was seen to replicate, sync and encrypt.
2. The rates of the workloads of `workload.py`, on one mount.
3. The rates of those of `sharing.py`, on 2, 4 or 16 mounts of one volume.
4. The bytes on the client's link, and the CPU time of all daemons and mounts, for one operation.

A cell has the median and the range of the rounds.  The ratio compares dfs with the best rival within
each round.  With `--encrypt`, CephFS and GlusterFS also encrypt, and only they count as rivals.

`dfs-pod` has its client in a pod beside a replica, and `dfs-on-node` on a server machine itself.
`dfs-shared` has a ReadWriteMany claim for the workloads of one mount.

`--beside` adds a second dfs as `dfs-other` and, for `dfs-pod`, as `dfs-other-pod`.  It differs in one
respect: it is the version in a checkout, has no TLS (`no-tls`), or mounts with libfuse (`pyfuse3`).
The tables then have the ratios of the first one's speed and costs to the second one's.

`--systems` can also name `dfs-block`, a claim of that class, and `Ceph-RBD`, the same file system on
an image of Ceph.  `dfs-block` gets one ratio to the best shared file system, and one to `Ceph-RBD`.
`dfs-trusting` has a database claim with the mount option `trust-page-cache`.
"""

import argparse
import contextlib
import fnmatch
import json
import os
import shlex
import shutil
import sys
import tempfile
import time
import traceback
from functools import partial
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1]), str(HERE.parent), str(HERE)]

import results
import sharing
from deployed import claims, priorities, probes
from deployed.ceph import CephFs, CephRbd, SecureCephFs
from deployed.client import Client
from deployed.dfs_cluster import Dfs
from deployed.gluster import GlusterFs, SecureGlusterFs
from deployed.local import LocalDisk
from deployed.moose import MooseFs
from deployed.pod import DfsWithPod
from deployed.system import CLIENT, POD, SERVERS
from turns import in_turn, mean_ratio, run_workload
from workload import ORDER, PG_BIN

from dfs.base.clock import SystemClock
from tests.support.clusters.localcluster import end_in_order


class Column(NamedTuple):
    """What a name of `--systems` stands for."""

    system: str
    machine: str = CLIENT
    only_claim: claims.Claim | None = None


class Group(NamedTuple):
    """The claim of some workloads, and their scale and their cap in seconds without `--scale`."""

    claim: claims.Claim = claims.FILES
    scale: float = 1
    cap: float = 2


SYSTEMS = {
    "local": LocalDisk,
    "CephFS": CephFs,
    "GlusterFS": GlusterFs,
    "MooseFS": MooseFs,
    results.RBD: CephRbd,
    "dfs": Dfs,
    results.IN_POD: DfsWithPod,
    results.TRUSTING: Dfs,  # In one cluster, each claim would pay for the other's background work.
}
ENCRYPTING_SYSTEMS = {"CephFS": SecureCephFs, "GlusterFS": SecureGlusterFs}
COLUMNS = {
    **{name: Column(name) for name in SYSTEMS},
    results.RBD: Column(results.RBD, only_claim=claims.BLOCK),
    results.BLOCK: Column("dfs", only_claim=claims.BLOCK),
    results.TRUSTING: Column(results.TRUSTING, only_claim=claims.TRUSTING),
    "dfs-shared": Column("dfs", only_claim=claims.SHARED),
    results.ON_NODE: Column("dfs", SERVERS[0]),
    results.IN_POD: Column(results.IN_POD, POD),
}
# With those that `--beside` adds.
ALL_COLUMNS = COLUMNS | {
    other: COLUMNS[own]._replace(system=other) for own, other in results.COUNTERPARTS.items()
}
ALIASES = {"dfs-alone": "dfs"}
DEFAULT_COLUMNS = ["local", *results.RIVALS, "dfs", results.IN_POD]
# The workloads of a group need each other's files.
GROUPS = {
    "seq_write,seq_read_remount,rand_read_4k,rand_read_4k_16p,seq_read_cold,seq_read_warm,rand_write_4k": Group(scale=0.25),
    "fsync_append": Group(),
    "log_100b": Group(cap=1),
    "read_after_write": Group(),
    "copy_16k": Group(),
    "copy_17k": Group(),
    "synced_64k": Group(cap=1),
    "synced_300k": Group(cap=1),
    "synced_1m": Group(cap=1),
    "small_create,small_read_cold,small_read_remount,stat_cold,stat_remount,stat_warm,rename,unlink": Group(scale=0.5),
    "small_create_4p": Group(cap=1.5),
    "small_create_fsync": Group(),
    "readdir_1k": Group(),
    "mdtest": Group(),
    "git": Group(scale=0.05),
    "untar,cp_r,rm_rf,reread,reread_later": Group(scale=1 / 6),
    "sqlite_delete": Group(claims.DATABASE),
    "sqlite_wal": Group(claims.DATABASE),
    "sqlite_normal": Group(claims.DATABASE),
    "sqlite_large": Group(claims.DATABASE),
    "pg_reads": Group(claims.DATABASE, cap=4),
    "pg_large": Group(claims.DATABASE, cap=4),
    "pgbench": Group(claims.DATABASE, cap=4),
}  # fmt: skip
# With their labels in the chart.
DEFAULT_WORKLOADS = {
    "seq_write": "Sequential write",
    "seq_read_remount": "Sequential cold read",
    "rand_read_4k": "Random cold reads",
    "rand_read_4k_16p": "Random cold reads, 16 readers",
    "fsync_append": "Synced appends",
    "log_100b": "Unsynced appends of 100 bytes",
    "copy_17k": "Copying files of 17 KiB",
    "git": "Git",
    "untar": "Unpacking with tar",
    "sqlite_wal": "SQLite with WAL, synced",
    "sqlite_normal": "SQLite with WAL, unsynced",
    "sqlite_large": "SQLite, 100 MB",
    "pg_reads": "PostgreSQL, mostly reads",
    "pg_large": "PostgreSQL, updates",
    "create_own_4m": "4 mounts: new files in own directories",
    "create_shared_4m": "4 mounts: new files in one directory",
    "maildir_4m": "4 mounts: one maildir",
}
SINGLE = [function.__name__ for function in ORDER]
SHARED = {workload.name: workload for workload in sharing.WORKLOADS}
# The names that `--only` accepts for several workloads.
SETS = {
    "single": SINGLE,
    "shared": SHARED,
    "small-io": [
        "rand_read_4k",
        "rand_read_4k_16p",
        "log_100b",
        "copy_17k",
        "sqlite_large",
        "pg_reads",
        "pg_large",
    ],
}


def difference(args):
    """The arguments of `Dfs` by which the system of `--beside` differs."""
    if args.beside == "no-tls":
        return {"encrypts": False}
    if args.beside == "pyfuse3":
        return {"flags": [*args.mount, "--transport=pyfuse3"]}
    return {"checkout": Path(args.beside).resolve()}


def system_kinds(args):
    kinds = SYSTEMS | (ENCRYPTING_SYSTEMS if args.encrypt else {})
    for name, kind in SYSTEMS.items():
        if issubclass(kind, Dfs):
            kinds[name] = partial(kind, flags=args.mount)
    for own, other in results.COUNTERPARTS.items() if args.beside else ():
        kinds[other] = partial(kinds[own], **difference(args))
    return kinds


def counterparts(names):
    """The columns that `--beside` adds to these."""
    return [other for own, other in results.COUNTERPARTS.items() if own in names] or [results.OTHER]


def participants(step, names):
    """The systems among `names` that take a turn at a step."""
    if step in SHARED:
        return [name for name in names if name in (*results.RIVALS, "dfs", results.OTHER)]
    return list(names)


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
    for run in range(runs):
        for number, (step, workloads) in enumerate(steps.items()):
            if any((workload, run) not in done for workload in workloads):
                taking_part = participants(step, names)
                # The local disk is no rival, so it needs no place in the rotation.
                compared = [name for name in taking_part if name != "local"]
                order = compared and in_turn(compared, run, number)
                for name in ["local"] * ("local" in taking_part) + order:
                    yield run, step, name


def on_one_mount(client, step, run, args, scratch):
    """Return the rows of a turn at a group of workloads."""
    group = GROUPS[step]
    wanted = needed(step, args.only)
    (where,) = client.mounts(group.claim)
    sizes = ["--scale", args.scale] if args.scale else ["--scale", group.scale, "--cap", group.cap]
    options = [
        *sizes,
        f"--only={','.join(wanted)}",
        f"--suffix=-{client.name}-{wanted[0]}-{run}",
        f"--scratch={scratch}",
        f"--pids={client.system.pids_command()}",
        f"--client-pids={client.pids_command}",
        f"--link={client.link_command}",
        f"--remount={client.remount_command(group.claim, where)}",
        "--keep",  # Deleting would take time, and cause background work during the next turn.
        "--reuse-initdb",
        "--warm",  # A workload that needs cold caches drops them itself.
    ]
    rows = run_workload(where, client.name, run, options)
    rows += [{"w": name, "error": "workload.py ended early"} for name in wanted[len(rows) :]]
    claim = ALL_COLUMNS[client.name].only_claim or group.claim
    return [row | {"claim": claim.describe(args.mount)} for row in rows]


def on_several_mounts(client, step, run, args):
    """Return the rows of a turn at a workload of `sharing.py`."""
    mounts = client.mounts(claims.SHARED, SHARED[step].mounts)
    row = sharing.measure(SHARED[step], client, mounts, run, args.scale or 1)
    print(f"  {client.name:6} {step:20} {row['rate']} {row['unit']}", file=sys.stderr)
    return [row | {"claim": claims.SHARED.describe(args.mount)}]


def measure(clients, args, done, scratch):
    """Yield all rows.  Those of a turn that fails have its error."""
    first = {group: needed(group, args.only) for group in GROUPS}
    last = {}  # So many idle mounts would disturb the other workloads.
    for name, workload in SHARED.items():
        if name in args.only:
            (last if workload.mounts == sharing.MANY else first)[name] = [name]
    for steps in (first, last):
        for run, step, name in schedule(steps, clients, args.runs, done):
            client = clients[name]
            try:
                if step in SHARED:
                    rows = on_several_mounts(client, step, run, args)
                else:
                    rows = on_one_mount(client, step, run, args, scratch)
                client.system.settle()
                priorities.check(client.system.pids())  # A turn can start new processes.
            except Exception as e:
                traceback.print_exc()
                rows = [{"w": workload, "error": repr(e)} for workload in steps[step]]
            turn = {
                "peer": name,
                "run": run,
                "systems": participants(step, clients),
                "measured_ms": client.system.round_trip_ms(),
            }
            yield from (row | turn for row in rows)


def make_base(stack, keep):
    base = Path(tempfile.mkdtemp(prefix="dfs-bench-"))
    print(f"The systems store their data in {base}", file=sys.stderr)
    if not keep:
        stack.callback(shutil.rmtree, base)
    base.chmod(0o755)  # PostgreSQL runs as a user of its own
    return base


def start_clients(stack, base, args):
    """Return the clients and their observed set-ups, both by name."""
    kinds = system_kinds(args)
    systems, clients, setups = {}, {}, {}
    for name in args.systems:
        print(f"Starting {name}", file=sys.stderr)
        kind, machine, only_claim = ALL_COLUMNS[name]
        if kind not in systems:
            systems[kind] = stack.enter_context(kinds[kind](base / kind))
        clients[name] = Client(name, systems[kind], machine, only_claim)
        # A file system on a loop device must end while its servers still run.
        stack.callback(clients[name].unmount, claims.BLOCK)
        (mount,) = clients[name].mounts(claims.FILES)
        setups[name] = probes.observe(clients[name], mount)
        probes.check_encryption(clients[name], setups[name])
    for system in systems.values():
        priorities.check(system.pids())
        stack.enter_context(system.delay(args.round_trip))
    return clients, setups


def open_series(args):
    """The keys that all rows of this series share, and the rows that it already has."""
    sizes = f"scale {args.scale:g}" if args.scale else "short samples on one mount"
    machine = f"{os.cpu_count()} CPUs; Linux {os.uname().release}"
    conditions = f"{machine}; as deployed; equal CPU priorities; {sizes}"
    if args.mount is not None:
        conditions += f"; `{shlex.join(['dfs', 'mount', *args.mount])}`"
    if args.beside:
        conditions += f"; beside `{args.beside}`"
    common = {"conditions": conditions, "round_trip": args.round_trip, "encrypt": args.encrypt}
    if not args.resume:
        return common | {"series": SystemClock().time_ns()}, []
    rows = [row for row in results.load(args.json) if common.items() <= row.items()]
    if not rows:
        sys.exit(f"{args.json} has no results with these options, so omit --resume")
    rows = [row for row in rows if row["series"] == rows[-1]["series"]]
    if rows[0]["systems"] != participants(rows[0]["w"], args.systems):
        sys.exit(f"resume with the same systems: --systems {','.join(rows[0]['systems'])}")
    return common | {"series": rows[0]["series"]}, rows


def missing_packages(args):
    kinds = SYSTEMS | (ENCRYPTING_SYSTEMS if args.encrypt else {})
    kinds = [kinds[COLUMNS[name].system] for name in args.systems]
    packages = {kind.packages for kind in kinds if not all(map(shutil.which, kind.programs))}
    if fnmatch.filter(args.only, "pg*") and not shutil.which(f"{PG_BIN}/pgbench"):
        packages.add("postgresql-15")
    return sorted(packages)


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = lambda text: text.split(",")
    add, sizes = parser.add_argument, parser.add_mutually_exclusive_group()
    sizes.add_argument("--scale", type=float, help="factor for the full sizes and durations")
    sizes.add_argument("--brief", action="store_true", help="short samples on one mount (default)")
    add("--runs", type=int, default=1, help="rounds; use at least 3 for published figures")
    add("--only", type=names, help=f"workloads, patterns such as `*`, or {', '.join(SETS)}")
    add("--encrypt", action="store_true", help="CephFS and GlusterFS also encrypt their links")
    add("--systems", type=names, default=DEFAULT_COLUMNS, help=", ".join(COLUMNS))
    add("--beside", metavar="OTHER", help="a checkout of dfs, `no-tls` or `pyfuse3`")
    add(
        "--mount", type=shlex.split, metavar="FLAGS", help="of `dfs mount`, in place of the chart's"
    )
    add("--round-trip", type=float, default=0, metavar="MS", help="between any two machines")
    add("--json", type=Path, help="append each result to this file (default: a new temporary file)")
    add("--resume", action="store_true", help="add the rounds that the last series in --json lacks")
    add("--keep", action="store_true", help="leave the logs")
    add("--report", type=Path, nargs="+", metavar="FILE", help="only print saved results")
    add("--medians", action="store_true", help="print ranges only for the ratios")
    add(
        "--confidence",
        action="store_true",
        help="ratios are means, with 95 %% intervals from 5 rounds",
    )
    add("--costs", action="store_true", help="also print the client's CPU time, and the memory")
    args = parser.parse_args()
    args.only = args.only or (["*"] if args.report else DEFAULT_WORKLOADS)
    args.systems = [ALIASES.get(name, name) for name in args.systems]
    matches = {
        name: SETS.get(name) or fnmatch.filter([*SINGLE, *SHARED], name) for name in args.only
    }
    args.only = set().union(*matches.values())
    if unknown := {n for n in matches if not matches[n]} | (set(args.systems) - set(COLUMNS)):
        parser.error(f"unknown names: {', '.join(sorted(unknown))}")
    args.systems = [name for name in COLUMNS if name in args.systems]
    if args.runs < 1 or (args.scale is not None and args.scale <= 0) or args.round_trip < 0:
        parser.error("--runs, --scale and --round-trip must be positive")
    if args.resume and not (args.json and args.json.exists()):
        parser.error("--resume needs --json with an existing file")
    if not args.report and os.geteuid():
        parser.error("the machines need network namespaces and loop devices: run this as root")
    if not args.report and (packages := missing_packages(args)):
        parser.error(f"programs are missing: apt-get install {' '.join(packages)}")
    if args.beside == "pyfuse3":
        args.mount = args.mount or []  # The chart's flags include `--survive`.
        if "--survive" in args.mount:
            parser.error("a mount with --survive cannot use pyfuse3")
    if args.beside:
        checkout = difference(args).get("checkout")
        if checkout and not (checkout / "dfs" / "__init__.py").exists():
            parser.error(f"{checkout} is not a checkout of dfs")
        args.systems += counterparts(args.systems)
    return args


def main():
    args, start = parse_arguments(), time.monotonic()
    tables = [[name for name in table if name in args.only] for table in (SINGLE, SHARED)]
    report = partial(
        results.report,
        tables=tables,
        summarize=results.only_median if args.medians else results.with_range,
        summarize_ratios=mean_ratio if args.confidence else results.ratio_with_range,
        all_costs=args.costs,
    )
    if args.report:
        rows = [row for path in args.report for row in results.load(path)]
        print(report(rows))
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
        base = make_base(stack, args.keep)
        clients, setups = start_clients(stack, base, args)
        try:
            for row in measure(clients, args, done, base):
                elapsed = round(time.monotonic() - start, 1)
                rows.append(row | common | {"setup": setups[row["peer"]], "elapsed_s": elapsed})
                print(json.dumps(rows[-1]), file=log, flush=True)
        finally:
            print(report(rows), flush=True)
    return int(any(map(results.failed, rows)))


if __name__ == "__main__":
    end_in_order()
    sys.exit(main())
