"""What credentials cost: the same work on a cluster that asks for them and on one that does not, in turns.

    .venv/bin/python tests/bench/credentials.py [--seconds N] [--only a,b] [--here] [--together]       needs root
    .venv/bin/python tests/bench/credentials.py --workloads RUNS [--clusters N] [--only a,b]

Each cluster has three machines and a client with two mounts, all in network namespaces of their own, so that
everything passes between machines: encrypted in the one cluster, plain in the other.  Every round does each piece
of work on both, one directly after the other, the first being last in the next round.  CPU time is that of
all daemons, mounts and their helpers, without what they use when nothing is asked of them (the last line).  Ratios are
those of the pairs: their median, and the middle half of them.

--here: all on one machine over loopback.  Nothing is encrypted there; in the one cluster the kernel
is asked who connects, in the other there is no check.

--workloads: the workloads of `workload.py` as often as that, on one machine; see `turns.py`.  With
--clusters so many of each kind are made, one after the other, since each has its own placement and
runs alone on the machine.

--together: both do it at the same time, so that other programs on the machine disturb them alike.  Only CPU time
counts then.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[1]), str(Path(__file__).resolve().parent)]

from turns import WORKLOADS, show, take_turns

from tests.support.clusters.localcluster import LocalCluster, end_in_order, free_ports
from tests.support.clusters.netcluster import NetCluster

TICK = os.sysconf("SC_CLK_TCK")
MIB = 1 << 20
IDLE = 10.0  # seconds for measuring the idle CPU use
SETTLE = 0.2  # seconds in which the third copies arrive


def appends(here, _there, _number, count=50):
    """Appends of 4 KiB to a file, each synced."""
    data = os.urandom(4096)
    with (here / "log").open("ab", buffering=0) as file:
        for _ in range(count):
            file.write(data)
            os.fdatasync(file.fileno())
    return count


def files(here, _there, number, count=50):
    """New files of 4 KiB, each synced."""
    data, folder = os.urandom(4096), here / f"d{number}"
    folder.mkdir()
    for i in range(count):
        with (folder / f"{i}").open("wb", buffering=0) as file:
            file.write(data)
            os.fsync(file.fileno())
    return count


def write(here, _there, number, mib=64):
    """A large file, synced once; MiB."""
    data = os.urandom(4 * MIB)
    with (here / f"large{number}").open("wb", buffering=0) as file:
        for i in range(mib):
            file.write(i.to_bytes(8) + data[(i % 4) * MIB + 8 :][: MIB - 8])
        os.fsync(file.fileno())
    return mib


def read(_here, there, number, mib=64):
    """Read that file through the other mount, whose cache is cold. Returns the MiB read."""
    with (there / f"large{number}").open("rb", buffering=0) as file:
        assert sum(len(file.read(MIB)) for _ in range(mib)) == mib * MIB
    (there / f"large{number}").unlink()
    return mib


WORK = {work.__name__: work for work in (appends, files, write, read)}
BULK = ("write", "read")
KINDS = ("without", "with")


class Side:
    """One of the two clusters, with its mounts."""

    def __init__(self, cluster, base, mounts=("here", "there")):
        self.cluster = cluster
        cluster.dfs("volume", "create", "bench")
        self.mounts = [cluster.mount("bench", base / name) for name in mounts]

    def cpu(self):
        """Seconds of all processes since they began, and of their children."""
        fields = {}
        for entry in Path("/proc").iterdir():
            if entry.name.isdecimal():
                try:
                    text = (entry / "stat").read_text()
                except OSError:
                    continue
                fields[int(entry.name)] = text.rpartition(")")[2].split()
        ours = self.pids()
        while more := {pid for pid, f in fields.items() if int(f[1]) in ours} - ours:
            ours |= more
        return sum(_used(pid, fields[pid]) for pid in ours if pid in fields)

    def pids(self):
        """The process IDs of the daemons and mounts."""
        return {int(path.read_text()) for path in (self.cluster.dir / "run").glob("*.pid")}

    def measure(self, work, number):
        """(operations or MiB, their seconds, CPU time, seconds in which that was used)."""
        cpu, began = self.cpu(), time.monotonic()
        count = work(*self.mounts, number)
        took = time.monotonic() - began
        time.sleep(SETTLE)
        return count, took, self.cpu() - cpu, time.monotonic() - began


def _used(pid, fields):
    """The clock's number is as in clock_getcpuclockid(3); children that have ended are in `fields`."""
    try:
        return time.clock_gettime(~pid << 3 | 2) + sum(map(int, fields[13:15])) / TICK
    except OSError:  # it has just ended
        return sum(map(int, fields[11:15])) / TICK


def between_machines(stack, base, *, secure):
    cluster = stack.enter_context(NetCluster(base, 3, others=("client",), secure=secure))
    cluster.dfs("cluster", "bootstrap")
    cluster.beside = "client"
    return cluster


def on_one_machine(stack, base, *, secure):
    cluster = LocalCluster(base)
    stack.callback(cluster.destroy)
    if not secure:
        cluster.env["DFS_LOCAL_USERS"] = "any"
    first = free_ports(6)
    spec = cluster.spec([f"tcp://127.0.0.1:{first + i}" for i in range(6)])
    options = ["--insecure"] * (not secure)
    cluster.dfs("cluster", "init", "--dir", cluster.dir, "--spec", spec, *options)
    return cluster.up()


@contextmanager
def sides(make, mounts, names=KINDS):
    """Run one cluster without credentials and one with them, keyed by name."""
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as folder, ExitStack() as stack:
        made = {}
        for name in names:
            base = Path(folder, name)
            base.mkdir()
            made[name] = Side(make(stack, base, secure=name == "with"), base, mounts)
        yield made


def table(pairs, idles):
    """Show the results {work: [(without, with)]} and the idle CPU use of both clusters."""
    print("| | without | with | time | CPU time | middle half |\n|---|---|---|---|---|---|")
    for name, slices in pairs.items():
        measured = [
            [
                (took / n, (cpu - idle * all_) / n)
                for (n, took, cpu, all_), idle in zip(pair, idles, strict=True)
            ]
            for pair in slices
        ]
        shown = []
        for side in zip(*measured, strict=True):
            wall, cpu = (statistics.median(values) for values in zip(*side, strict=True))
            if name in BULK:
                shown.append(f"{1 / wall:,.0f} MiB/s, {1 / cpu:,.0f} per core")
            else:
                shown.append(f"{1 / wall:,.0f}/s, {cpu * 1e6:,.0f} us")
        times, cpus = ([pair[1][what] / pair[0][what] for pair in measured] for what in (0, 1))
        low, middle, high = statistics.quantiles(cpus, n=4)
        print(
            f"| {name} | {' | '.join(shown)} | {statistics.median(times):.2f} | {middle:.3f} |"
            f" {low:.2f} to {high:.2f} |"
        )
    print(f"\nidle: {' and '.join(f'{100 * idle:.1f} %' for idle in idles)} of a core")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=300, help="no new round after so many")
    parser.add_argument("--only", help="which work, or which workloads")
    parser.add_argument("--here", action="store_true", help="on one machine, over loopback")
    parser.add_argument("--together", action="store_true", help="both at the same time")
    parser.add_argument("--workloads", type=int, default=0, metavar="RUNS")
    parser.add_argument("--clusters", type=int, default=0, help="of each kind, for --workloads")
    args = parser.parse_args()
    if args.workloads:
        found = {}
        kinds = [[name] for name in KINDS] if args.clusters else [KINDS]
        for number in range(args.clusters or 1):
            for names in kinds if number % 2 else kinds[::-1]:
                with sides(on_one_machine, ("alone",), names) as made:
                    mounts = {name: (side.mounts[0], side.pids()) for name, side in made.items()}
                    take_turns(mounts, args.only or WORKLOADS, args.workloads, found)
        show(found, "with", "without")
        return
    pairs = {name: [] for name in (args.only or ",".join(WORK)).split(",")}
    make = on_one_machine if args.here else between_machines
    with sides(make, ("here", "there")) as made:
        both = list(made.values())
        number, end = 0, time.monotonic() + args.seconds
        while number < 3 or time.monotonic() < end:
            turns = both if number % 2 else both[::-1]
            for name, measured in pairs.items():
                with ThreadPoolExecutor(len(both) if args.together else 1) as pool:
                    jobs = {side: pool.submit(side.measure, WORK[name], number) for side in turns}
                found = {side: job.result() for side, job in jobs.items()}
                if number:  # the first one warms up
                    measured.append(tuple(found[side] for side in both))
            if not number:
                before = [side.cpu() for side in both]
                time.sleep(IDLE)
                idles = [(side.cpu() - cpu) / IDLE for side, cpu in zip(both, before, strict=True)]
            number += 1
    print(f"{os.cpu_count()} CPUs, Linux {os.uname().release}, {number - 1} rounds\n")
    table(pairs, idles)


if __name__ == "__main__":
    end_in_order()
    main()
