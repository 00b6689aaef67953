"""How long the commits of SQLite take on a block volume, beside a large copy.  Needs root.

    .venv/bin/python tests/bench/block_commits.py [--mbit N] [--mib N] [--types a,b] [--runs N]

The machines are those of `rivals.py`, and the limit applies to the client's link.  The database
commits a row every 50 ms, and checkpoints its WAL at every tenth page, which takes more flushes.
"""

import argparse
import contextlib
import sqlite3
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1]), str(HERE.parent), str(HERE)]

from deployed import meters
from deployed.dfs_cluster import Dfs
from deployed.system import CLIENT
from systems import shell
from workload import MIB

from tests.support.clusters.localcluster import end_in_order


def copy(path, mib, seed):
    """Write and sync a file, and return the seconds."""
    random = Random(seed)
    data = b"".join(random.randbytes(MIB) for _ in range(mib))
    began = time.monotonic()
    path.write_bytes(data)
    shell(f"sync {path}")
    return time.monotonic() - began


def measure(where, mib, seed):
    commits = []
    database = sqlite3.connect(where / f"database{seed}", isolation_level=None)
    with contextlib.closing(database), ThreadPoolExecutor(1) as pool:
        database.executescript(
            "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; PRAGMA wal_autocheckpoint=10;"
            "CREATE TABLE t(v)"
        )
        copying = pool.submit(copy, where / f"copy{seed}", mib, seed)
        while not copying.done():
            began = time.monotonic()
            database.execute("INSERT INTO t VALUES(randomblob(1000))")
            commits.append(time.monotonic() - began)
            time.sleep(0.05)
    return {
        "Copy, MiB/s": mib / copying.result(),
        "Commits": len(commits),
        "Median, s": statistics.median(commits),
        "Longest, s": max(commits),
    }


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mbit", type=int, default=100, help="in each direction")
    parser.add_argument("--mib", type=int, default=200, help="the size of the copy")
    parser.add_argument("--types", type=partial(str.split, sep=","), default="ext4,xfs")
    parser.add_argument("--runs", type=int, default=1)
    args = parser.parse_args()
    table = meters.Table("File system")
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base, Dfs(Path(base, "dfs")) as system:
        client = system.rig[CLIENT]
        for kind in args.types:
            size = f"--block={1024 + args.runs * args.mib}M"
            system.cluster.dfs("volume", "create", size, f"--fs-type={kind}", kind)
            where = Path(tempfile.mkdtemp(dir=system.base))
            shell(system.command(client, "mount", kind, where))
            try:
                with system.rig.network.limit(args.mbit, CLIENT):
                    for run in range(args.runs):
                        table.add(kind, measure(where, args.mib, f"{kind}{run}"))
            finally:
                shell(system.umount_command(client, where))


if __name__ == "__main__":
    end_in_order()
    main()
