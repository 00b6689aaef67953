"""The life of one large volume on three nodes: CPU time, peak memory and disk usage by step.

    python -m tests.bench.large.run DIR --files 10000000 [STEP ...]
    python -m tests.bench.large.run DIR --compare SMALLER_DIR

DIR keeps the cluster and `results.json`, which has the figures of each process. The daemons stop
when the script ends. Without STEP, it runs the steps that have no result yet. `contents.py`
describes the volume, and `steps.py` the steps.
"""

import argparse
import json
from pathlib import Path

from dfs.admin.local import ClusterDir
from tests.bench.large.contents import Contents
from tests.bench.large.meter import Meter, adopt_orphans
from tests.bench.large.steps import STEPS, TABLES, Run, disk_usage
from tests.support.clusters.localcluster import LocalCluster, end_in_order, free_ports

RESULTS = "results.json"


def measure(cluster, contents, name):
    cluster.nodes = [node.name for node in ClusterDir(cluster.dir).load_map().nodes]
    with Meter() as meter:
        units = STEPS[name](Run(cluster, contents, meter))
    stores = sorted(path for path in cluster.dir.glob("node*/*") if path.is_dir())
    return {
        "units": units,
        "seconds": round(meter.seconds),
        "cpu_seconds": {name: round(seconds, 2) for name, seconds in sorted(meter.cpu.items())},
        "peak_mib": dict(sorted(meter.peaks.items())),
        "disk_mib": {f"{path.parent.name} {path.name}": disk_usage(path) >> 20 for path in stores},
        "tables_mib": disk_usage(cluster.dir, f"node*/{TABLES}") >> 20,
    }


def cpu(result):
    return sum(result["cpu_seconds"].values())


def peak(result):
    name, mib = max(result["peak_mib"].items(), key=lambda item: item[1])
    return f"{mib} ({name})"


def compare(*directories):
    small, large = (json.loads((path / RESULTS).read_text())["steps"] for path in directories)
    print("| Step | CPU s, smaller | Larger | Ratio per unit | Peak MiB, smaller | Larger |")
    for name in STEPS:
        if (a := small.get(name)) and (b := large.get(name)):
            ratio = cpu(b) / b["units"] / (cpu(a) / a["units"])
            print(f"| {name} | {cpu(a):.1f} | {cpu(b):.1f} | {ratio:.2f} | {peak(a)} | {peak(b)} |")


def run(directory, results, names):
    end_in_order()
    adopt_orphans()
    cluster, contents = LocalCluster(directory), Contents(results["files"])
    tool = Run(cluster, contents, Meter())
    if not cluster.dir.exists():
        directory.mkdir(parents=True, exist_ok=True)
        port = free_ports(8)
        tool.dfs("cluster", "init", "--dir", cluster.dir, "--nodes", 3, "--base-port", port)
    try:
        tool.dfs("cluster", "up")
        for name in names:
            result = results["steps"][name] = measure(cluster, contents, name)
            (directory / RESULTS).write_text(json.dumps(results, indent=1))
            print(
                f"{name}: {result['seconds']} s, {cpu(result):.1f} CPU s for {result['units']:,}; "
                f"peak MiB {peak(result)}; {sum(result['disk_mib'].values())} MiB on disk",
                flush=True,
            )
    finally:
        tool.dfs("cluster", "down")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=", ".join(STEPS))
    parser.add_argument("--files", type=int, help="a multiple of 10,000, for a new directory")
    parser.add_argument("--compare", type=Path, metavar="SMALLER_DIR", help="only print a table")
    args = parser.parse_intermixed_args()
    if args.compare:
        compare(args.compare, args.directory)
        return
    file = args.directory / RESULTS
    results = json.loads(file.read_text()) if file.exists() else {"files": args.files, "steps": {}}
    if not results["files"] or results["files"] < 0 or results["files"] % 10_000:
        parser.error("a new run needs --files with a multiple of 10,000")
    if args.files not in (None, results["files"]):
        parser.error(f"{args.directory} has {results['files']} files: choose another directory")
    if unknown := set(args.steps) - STEPS.keys():
        parser.error(f"no such step: {', '.join(sorted(unknown))}")
    missing = [name for name in STEPS if name not in results["steps"]]
    run(args.directory.resolve(), results, args.steps or missing)


if __name__ == "__main__":
    main()
