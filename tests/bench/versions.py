"""This version and another one in turns: what each workload does and costs.

    .venv/bin/python tests/bench/versions.py CHECKOUT [--only "a b,c"] [--runs N] [--scale X]    needs root: it mounts

Each has a cluster of three nodes on this machine and a default mount.  The CPU time is that of all their processes
for each operation.  `turns.py` says what is compared.

The turns are short and many, so that both versions meet the same moments of the machine.  A ratio whose confidence
interval includes 1 shows no difference.  Use a larger scale for work that caches or write-back would otherwise hide.
"""

import argparse
import contextlib
import os
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

from turns import show, take_turns

from tests.support.clusters.localcluster import LocalCluster, end_in_order

THIS = HERE.parents[1]
SYNCED = "fsync_append small_create_fsync sqlite_wal sqlite_delete"


@contextlib.contextmanager
def running(tree, *path):
    """A cluster of the version in a checkout, and the mount of its volume v; `path`: more to import from."""
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base:
        Path(base).chmod(0o755)
        cluster = LocalCluster(base)
        cluster.env["PYTHONPATH"] = os.pathsep.join(map(str, (tree.resolve(), *path)))
        cluster.env["PYTHONSAFEPATH"] = "1"  # or the working directory would choose the version
        try:
            cluster.init().up()
            cluster.dfs("volume", "create", "v")
            yield cluster, cluster.mount("v", Path(base) / "m")
        finally:
            cluster.destroy()


def pids(cluster):
    """The process IDs of a cluster's daemons and mount."""
    return [int(file.read_text()) for file in (cluster.dir / "run").glob("*.pid")]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("other", type=Path, help="a checkout of another version")
    parser.add_argument("--only", default=SYNCED)
    parser.add_argument("--runs", type=int, default=30, help="an even number balances the order")
    parser.add_argument("--scale", type=float, default=0.06, help="factor for sizes and durations")
    args = parser.parse_args()
    if not (args.other / "dfs/__init__.py").exists():  # Python would import the installed version
        parser.error(f"{args.other} is not a checkout of dfs")
    options = "--scale", args.scale, "--warm"
    with running(THIS) as (ours, here), running(args.other) as (theirs, there):
        mounts = {"this": (here, pids(ours)), "other": (there, pids(theirs))}
        take_turns(mounts, args.only, 1, options=options)  # the first use creates logs and leases
        found = take_turns(mounts, args.only, args.runs, options=options)
    show(found, *mounts)


if __name__ == "__main__":
    end_in_order()
    main()
