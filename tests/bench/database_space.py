#!/usr/bin/env python3
"""The space and the disk writes of PostgreSQL over time, on a volume without history.

    .venv/bin/python tests/bench/database_space.py [--minutes 30] [--rate 25] [--checkout DIR]

pgbench runs at a fixed rate on an exclusive mount of a cluster with one node. Each line shows the
size of the files, the chunks that the last GC cycle has kept, and what the daemons have written to
disk for each transaction so far. `--checkout` runs dfs from another tree, such as an older release.
"""

import argparse
import json
import os
import shutil
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from tests.bench.overwrite import written
from tests.support.clusters.localcluster import LocalCluster, end_in_order
from tests.support.services.postgresserver import Postgres, directory

MIB = 1 << 20
STEP = 3  # minutes between two lines


def measure(cluster, pg, args):
    def disk_writes():
        return sum(written(cluster, role) for role in cluster.roles)

    pg.run("pgbench", "-i", "-s", args.scale, timeout=900)
    pg.sql("CHECKPOINT")
    before = disk_writes()
    print("| Minute | Files, MiB | Stored, MiB | KiB written per transaction |\n|---|---|---|---|")
    for minute in range(STEP, args.minutes + 1, STEP):
        pg.run("pgbench", "-n", "-c", 2, "--rate", args.rate, "-T", STEP * 60, timeout=900)
        transactions = int(pg.sql("SELECT count(*) FROM pgbench_history"))
        files = json.loads(cluster.dfs("volume", "list", "--json").stdout)[0]["bytes"]
        cycle = json.loads(cluster.dfs("gc", "status", "--json").stdout)["round"]
        stored = cycle["totals"]["chunk_bytes"]
        each = (disk_writes() - before) / transactions / 1024
        print(f"| {minute} | {files // MIB} | {stored // MIB} | {each:.1f} |", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=int, default=30)
    parser.add_argument("--rate", type=int, default=25, help="transactions a second")
    parser.add_argument("--scale", type=int, default=3)
    parser.add_argument("--checkout")
    args = parser.parse_args()
    with directory() as base:
        cluster = LocalCluster(base, nodes=1)
        if args.checkout:
            cluster.env |= {"PYTHONPATH": args.checkout, "PYTHONSAFEPATH": "1"}
        try:
            cluster.init().up().dfs("volume", "create", "--history", "none", "pg")
            data = cluster.mount("pg", base / "data", "--exclusive", "--hard")
            shutil.chown(data, "postgres", "postgres")
            os.chmod(data, 0o700)
            pg = Postgres(base, data).create()
            pg.start()
            try:
                measure(cluster, pg, args)
            finally:
                pg.stop()
        finally:
            cluster.destroy()


if __name__ == "__main__":
    end_in_order()
    main()
