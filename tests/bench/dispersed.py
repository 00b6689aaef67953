"""A dfs volume with `--erasure 4+2` beside a GlusterFS 4+2 dispersed volume, in one run.

    .venv/bin/python tests/bench/dispersed.py [--scale X] [--runs N] [--systems a,b]

Needs root.  Each system has six servers on this machine, and `dfs-3` is such a cluster with three
replicas.  They take turns at writing a file of 1 GiB times the scale, and at reading it through a new
mount.  Then two servers of each are killed, and the file is read again.

The table shows medians of the runs, with the CPU time of all daemons and the mount in brackets.
"""

import argparse
import contextlib
import os
import random
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

from results import figure
from sharing import cpu_seconds
from systems import Dfs, GlusterFs, isolate, shell
from turns import in_turn

from tests.support.clusters.localcluster import end_in_order, wait_gone

MIB = 1 << 20
SERVERS = 6
KILLED = (1, 2)
NOISE = random.Random(1).randbytes(MIB)


class DfsReplicated(Dfs):
    """Three nodes with two disks each."""

    data = "cluster/node*/chunk*"
    disks = 2

    def server_pid(self, number):
        return self.cluster.pid(f"node{(number + 1) // 2}-disk{2 - number % 2}", "chunkserver")


class DfsErasureCoded(DfsReplicated):
    volume_options = ("--erasure", "4+2")


class GlusterDispersed(GlusterFs):
    layout, bricks = f"disperse {SERVERS} redundancy 2", SERVERS
    data = "brick*"

    def server_pid(self, number):
        (file,) = Path("/run/gluster").rglob(f"*-brick{number}.pid")
        return int(file.read_text())


SYSTEMS = {"GlusterFS": GlusterDispersed, "dfs": DfsErasureCoded, "dfs-3": DfsReplicated}


def label(path, number):
    """The start of a block, which makes it unique so that nothing is deduplicated."""
    return f"{path.name} {number}".encode().ljust(32)


def write(path, blocks):
    block = bytearray(NOISE)
    with path.open("wb", buffering=0) as file:
        for number in range(blocks):
            block[:32] = label(path, number)
            assert file.write(block) == MIB
        os.fsync(file.fileno())


def read(path, blocks):
    block = bytearray(NOISE)
    with path.open("rb", buffering=0) as file:
        for number in range(blocks):
            block[:32] = label(path, number)
            assert file.read(MIB) == block, f"block {number} of {path} is wrong"


def disk_usage(system):
    return int(shell(f"du -scB1 {system.base}/{system.data}").split()[-2])


def stored_files(system):
    return [f for top in system.base.glob(system.data) for f in top.rglob("*") if f.is_file()]


def evict(system):
    """Remove the servers' files from the page cache, so that every system reads from the disk."""
    for path in stored_files(system):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(system, work, name, blocks):
    """Return (MiB/s, CPU seconds per GiB) of `work` on a new mount."""
    where = system.mount()
    evict(system)
    cpu, began = cpu_seconds(system.pids()), time.perf_counter()
    work(where / name, blocks)
    elapsed = time.perf_counter() - began
    spent = cpu_seconds(system.pids()) - cpu
    system.umount(where)
    return blocks / elapsed, spent * 1024 / blocks


def compare(systems, runs, blocks):
    """Yield the rows of the table."""

    def row(title, work):
        results = defaultdict(list)
        for run in range(runs):
            for name in in_turn(systems, run):
                results[name].append(measure(systems[name], work, f"file{run}", blocks))
        medians = [map(statistics.median, zip(*results[name], strict=True)) for name in systems]
        return [title, *(f"{figure(rate)} ({cpu:.1f})" for rate, cpu in medians)]

    yield ["MiB/s (CPU seconds per GiB)", *systems]
    yield ["---"] * (1 + len(systems))
    empty = {name: disk_usage(system) for name, system in systems.items()}  # such as a reserve
    yield row("write and fsync", write)
    yield row("read", read)
    used = [disk_usage(system) - empty[name] for name, system in systems.items()]
    for pid in [system.server_pid(number) for system in systems.values() for number in KILLED]:
        os.kill(pid, signal.SIGKILL)
        wait_gone(pid)
    yield row("read with two servers down", read)
    yield ["bytes on disk per byte", *(f"{size / (runs * blocks * MIB):.2f}" for size in used)]


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--scale", type=float, default=0.5, help="the size of a file in GiB")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--systems", type=lambda text: text.split(","), default=list(SYSTEMS))
    args = parser.parse_args()
    for name in args.systems:
        if name not in SYSTEMS:
            parser.error(f"unknown system {name}; the systems are {', '.join(SYSTEMS)}")
        if not all(map(shutil.which, SYSTEMS[name].programs)):
            parser.error(f"{name} is not installed: apt-get install {SYSTEMS[name].packages}")
    isolate()
    with contextlib.ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dfs-bench-")))
        systems = {name: stack.enter_context(SYSTEMS[name](base / name)) for name in args.systems}
        for cells in compare(systems, args.runs, max(1, round(1024 * args.scale))):
            print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    end_in_order()
    main()
