"""Compares the throughput and CPU time of the two FUSE transports, in alternating runs.

    .venv/bin/python tests/bench/transports.py [--only "a b,c"] [--runs N] [--exclusive]    needs root: it mounts

One cluster of three nodes on this machine with a volume for each transport (`fuse/README.md`), both mounted all
the time.  The CPU time is that of the mount's process for each operation.  `turns.py` says what is compared.
"""

import argparse
import sys
import tempfile
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[1]), str(Path(__file__).resolve().parent)]

from turns import WORKLOADS, show, take_turns

from tests.support.clusters.localcluster import LocalCluster, end_in_order

NAMES = "kernel", "pyfuse3"


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", default=WORKLOADS)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--exclusive", action="store_true", help="mounts as databases want them")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base:
        Path(base).chmod(0o755)
        cluster = LocalCluster(Path(base) / "c")
        try:
            cluster.init().up()
            mounts = {}
            for name in NAMES:
                cluster.dfs("volume", "create", name)
                options = [f"--transport={name}", *["--exclusive"] * args.exclusive]
                where = cluster.mount(name, Path(base) / name, *options)
                pid = int((cluster.dir / "run" / f"mount-{name}.pid").read_text())
                mounts[name] = where, [pid]
            found = take_turns(mounts, args.only, args.runs)
        finally:
            cluster.destroy()
    show(found, *NAMES)


if __name__ == "__main__":
    end_in_order()
    main()
