"""What a second mount costs: each workload on a volume with one mount and with two, in turns.

    .venv/bin/python tests/bench/second_mount.py [--only "a b,c"] [--runs N]    needs root: it mounts

The second mount is read-only and idle.  Both volumes are on one local cluster of three nodes.
"""

import argparse
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

from localcluster import end_in_order
from turns import show, take_turns
from versions import THIS, pids, running

WORKLOADS = (
    "seq_write,seq_read_cold fsync_append small_create,small_read_cold,stat_cold,rename,unlink"
    " untar sqlite_wal"
)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", default=WORKLOADS)
    parser.add_argument("--runs", type=int, default=3)
    args = parser.parse_args()
    with running(THIS) as (cluster, alone):
        cluster.dfs("volume", "create", "shared")
        shared = cluster.mount("shared", alone.with_name("writer"))
        cluster.mount("shared", alone.with_name("reader"), "--read-only")
        mounts = {"two mounts": (shared, pids(cluster)), "one mount": (alone, pids(cluster))}
        found = take_turns(mounts, args.only, args.runs)
    show(found, *mounts)


if __name__ == "__main__":
    end_in_order()
    main()
