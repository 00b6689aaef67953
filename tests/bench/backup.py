#!/usr/bin/env python3
"""What a backup costs: `dfs send` and `dfs receive` between two clusters on this machine.

    .venv/bin/python tests/bench/backup.py                      # 256 MiB and 5,000 files: a minute

Two clusters are made below --dir (default: a temporary directory) and removed.  One has a volume
with --mib MiB of random data in four files, and one with --files files of 100 bytes.  Each is sent
to a file, received by the other cluster from that file, and received once more, when everything is
there.  Wall time, and CPU seconds and memory of the command; the servers are on the same cores.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from tests.support.clusters.localcluster import LocalCluster, end_in_order


def timed(cluster, *args, source=None, target=None):
    """(wall seconds, CPU seconds, MiB at most) of a command; no more than one runs at a time."""
    started = time.monotonic()
    with open(source or os.devnull, "rb") as stdin, open(target or os.devnull, "wb") as stdout:
        child = subprocess.Popen(
            [sys.executable, "-m", "dfs.cli.main", *args],
            env=cluster.env,
            stdin=stdin,
            stdout=stdout,
        )
        _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    if child.returncode:
        sys.exit(f"dfs {' '.join(args)}: {child.returncode}")
    cpu = usage.ru_utime + usage.ru_stime
    return time.monotonic() - started, cpu, usage.ru_maxrss / 1024


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--dir")
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--files", type=int, default=5000)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=args.dir) as scratch:
        base = Path(scratch)
        clusters = [LocalCluster(base / name) for name in ("here", "there")]
        try:
            for cluster in clusters:
                (cluster.dir.parent).mkdir()
                cluster.init().up()
            measure(base, *clusters, args.mib, args.files)
        finally:
            for cluster in clusters:
                cluster.destroy()


def measure(base, here, there, mib, files):
    data, small = base / "data", base / "small"
    data.mkdir()
    for number in range(4):
        with open(data / str(number), "wb") as f:
            f.writelines(os.urandom(1 << 20) for _ in range(mib // 4))
    for number in range(files):
        directory = small / str(number // 1000)
        directory.mkdir(parents=True, exist_ok=True)
        (directory / str(number)).write_bytes(os.urandom(100))
    print(f"{'':34} {'s':>6} {'CPU s':>6} {'MiB':>5}")
    for volume, source, amount, unit in (
        (data, data, mib, "MiB/s"),
        (small, small, files, "files/s"),
    ):
        name = volume.name
        here.dfs("volume", "create", name)
        here.dfs("put", "-r", source, f"{name}:/")
        stream = base / f"{name}.dfs"
        for what, result in (
            ("send", timed(here, "send", name, target=stream)),
            ("receive", timed(there, "receive", name, source=stream)),
            ("receive, all is there", timed(there, "receive", f"{name}2", source=stream)),
        ):
            wall, cpu, memory = result
            rate = f"{amount / wall:,.0f} {unit}"
            print(f"{name:6} {what:22} {wall:9.1f} {cpu:6.1f} {memory:5.0f}  {rate}", flush=True)


if __name__ == "__main__":
    end_in_order()
    main()
