"""The effect of garbage collection on a mount: workloads alternately with and without GC cycles.

    .venv/bin/python tests/bench/collecting.py [--only a,b] [--runs N] [--files N]    needs root: it mounts

One cluster of three nodes on this machine, in whose volume lie --files files that a round has counted.  In
every run each workload comes twice: while collection is paused, and while four rounds follow each other, which
collect what the workload before has deleted.  The table shows medians and their ratio.

`rounds.py` shows what rounds cost as they come in operation.
"""

import argparse
import statistics
import sys
import tempfile
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[1]), str(Path(__file__).resolve().parent)]

from turns import SLOW_IS_BIG, run_workload

from tests.support.clusters.localcluster import LocalCluster, end_in_order

WORKLOADS = "small_create,small_create_fsync,fsync_append,rand_write_4k,seq_write,small_read_cold,sqlite_wal"


def measure(cluster, mount, only, runs):
    """{workload: ({paused: rates, collecting: rates}, unit)}."""
    found = {}
    for run in range(runs):
        for workload in only:
            for how in ("paused", "collecting") if run % 2 == 0 else ("collecting", "paused"):
                cluster.steer_collectors("--pause" if how == "paused" else "--resume")
                if how == "collecting":
                    cluster.dfs("gc", "run")
                for row in run_workload(mount, how, run, ["--only", workload]):
                    if row.get("rate"):
                        rates, _ = found.setdefault(row["w"], ({}, row["unit"]))
                        rates.setdefault(how, []).append(row["rate"])
    return found


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", default=WORKLOADS)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--files", type=int, default=20_000)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base:
        Path(base).chmod(0o755)
        cluster = LocalCluster(Path(base) / "c")
        try:
            cluster.init().up()
            cluster.dfs("volume", "create", "bench")
            mount = cluster.mount("bench", Path(base) / "mnt")
            for i in range(args.files):
                if i % 1000 == 0:
                    (mount / f"d{i // 1000}").mkdir()
                (mount / f"d{i // 1000}" / f"{i}").write_bytes(b"%d" % i * 1000)
            found = measure(cluster, mount, args.only.split(","), args.runs)
            print(cluster.dfs("gc", "status").stdout)
        finally:
            cluster.destroy()
    print("| workload | unit | paused | collecting | ratio |\n|---|---|---|---|---|")
    for name, (rates, unit) in found.items():
        paused, collecting = (statistics.median(rates[how]) for how in ("paused", "collecting"))
        ratio = paused / collecting if name in SLOW_IS_BIG else collecting / paused
        print(f"| {name} | {unit} | {paused:,.0f} | {collecting:,.0f} | {ratio:.2f} |")


if __name__ == "__main__":
    end_in_order()
    main()
