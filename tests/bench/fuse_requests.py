"""What the kernel asks a mount for, and what that costs: requests and CPU time per operation.

    .venv/bin/python tests/bench/fuse_requests.py [--only stat,git] [--runs N] [--against CHECKOUT] [OPTION...]

needs root: it mounts, with these options.  One cluster of three nodes on this machine; with
`--against` the mount of another checkout of dfs takes turns with this one's, and a ratio below 1 is
in favour of this one.  Everything is done to the same files again and again with pauses of 1.5 s,
as programs do that look after files.  Pauses are not measured.  Medians of all rounds but the first.
"""

import argparse
import os
import re
import shutil
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[1])]

from tests.support.clusters.localcluster import (
    LocalCluster,
    end_in_order,
    free_ports,
    mount_process,
)

FOLDERS, FILES = 20, 50  # in each
PAUSE = 1.5  # seconds
ROUNDS = 4
REQUEST = re.compile(r'^dfs_fuse_requests_total\{kind="(\w+)"\} (\S+)', re.MULTILINE)
GIT = ("git", "-c", "user.name=b", "-c", "user.email=b@localhost")


def paths(where):
    return [f"{where}/d{d}/f{f}" for d in range(FOLDERS) for f in range(FILES)]


def make_files(where):
    for folder in range(FOLDERS):
        (where / f"d{folder}").mkdir()
    for n, path in enumerate(paths(where)):
        Path(path).write_bytes(b"%d" % n * 500)


def make_repository(where):
    make_files(where)
    for arguments in (("init", "-q"), ("add", "."), ("commit", "-qm", "all")):
        subprocess.run([*GIT, *arguments], cwd=where, check=True)


def stat(where):
    for path in paths(where):
        os.stat(path)
    return FOLDERS * FILES


def read(where):
    for path in paths(where):
        with open(path, "rb", buffering=0) as file:
            file.read(1 << 16)
    return FOLDERS * FILES


def ls(where):
    for folder in range(FOLDERS):
        subprocess.run(["ls", "-l", f"{where}/d{folder}"], stdout=subprocess.DEVNULL, check=True)
    return FOLDERS * FILES


def git(where):
    subprocess.run(["git", "status", "--porcelain"], cwd=where, check=True)
    return 1


def create(where):
    """Create, write, sync, close and remove each file."""
    for n in range(200):
        fd = os.open(where / f"new{n}", os.O_CREAT | os.O_WRONLY, 0o644)
        os.write(fd, b"x" * 1000)
        os.fsync(fd)
        os.close(fd)
    for n in range(200):
        os.unlink(where / f"new{n}")
    return 200


def sqlite(where):
    database = sqlite3.connect(where / "db", isolation_level=None)
    database.execute("create table if not exists t (a)")
    for n in range(100):
        database.execute("insert into t values (?)", (n,))
    database.close()
    return 100


WORKLOADS = {  # name -> (setup, operation, unit)
    "stat": (make_files, stat, "stat"),
    "read": (make_files, read, "open, read, close"),
    "ls": (make_files, ls, "entry of `ls -l`"),
    "git": (make_repository, git, "`git status` of 1,000 files"),
    "create": (None, create, "create, write, fsync, close, unlink"),
    "sqlite": (None, sqlite, "transaction"),
}


class Side:
    """The mount of one checkout."""

    def __init__(self, cluster, name, checkout, options):
        self.port = free_ports(7)
        cluster.dfs("volume", "create", name)
        before = cluster.env
        cluster.env = {**before, "PYTHONPATH": str(checkout)}
        where = Path(cluster.dir).parent / name
        self.where = cluster.mount(name, where, f"--metrics={self.port}", *options)
        cluster.env = before
        self.pid = mount_process(int((cluster.dir / "run" / f"mount-{name}.pid").read_text()))
        self.found = {}  # workload -> [(requests, microseconds)] for each operation

    def requests(self):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/metrics") as answer:
            return Counter({k: float(n) for k, n in REQUEST.findall(answer.read().decode())})

    def cpu(self):
        """The CPU time in microseconds."""
        tasks = Path(f"/proc/{self.pid}/task").glob("*/schedstat")
        return sum(int(task.read_text().split()[0]) for task in tasks) / 1000

    def measure(self, name):
        _, work, _ = WORKLOADS[name]
        asked, cpu = self.requests(), self.cpu()
        count = work(self.where / name)
        cpu = self.cpu() - cpu
        asked = self.requests() - asked
        self.found.setdefault(name, []).append(
            ({kind: n / count for kind, n in asked.items()}, cpu / count)
        )

    def median(self, name):
        """(requests of each kind, microseconds) for an operation."""
        rounds = self.found[name]
        kinds = {kind for asked, _ in rounds for kind in asked}
        asked = {k: statistics.median(a.get(k, 0.0) for a, _ in rounds) for k in kinds}
        return asked, statistics.median(cpu for _, cpu in rounds)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", default=",".join(WORKLOADS))
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--against", type=Path)
    args, options = parser.parse_known_args()
    here = Path(__file__).resolve().parents[2]
    checkouts = {"this": here} | ({"other": args.against.resolve()} if args.against else {})
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base:
        Path(base).chmod(0o755)
        cluster = LocalCluster(Path(base) / "c")
        try:
            cluster.init().up()
            sides = {n: Side(cluster, n, c, options) for n, c in checkouts.items()}
            for name in args.only.split(",") * args.runs:
                for side in sides.values():
                    shutil.rmtree(side.where / name, ignore_errors=True)
                    (side.where / name).mkdir()
                    if WORKLOADS[name][0] is not None:
                        WORKLOADS[name][0](side.where / name)
                    WORKLOADS[name][1](side.where / name)
                for number in range(ROUNDS):
                    time.sleep(PAUSE)
                    for side in list(sides.values())[:: -1 if number % 2 else 1]:
                        side.measure(name)
            report(args.only.split(","), sides)
        finally:
            cluster.destroy()


def report(names, sides):
    print(
        "| operation | requests | us | which |"
        + " before: requests | us | ratio |" * (len(sides) - 1)
    )
    print("|---" * (4 + 3 * (len(sides) - 1)) + "|")
    for name in dict.fromkeys(names):
        asked, cpu = sides["this"].median(name)
        which = ", ".join(f"{n:.3g} {k}" for k, n in sorted(asked.items()) if n >= 0.005)
        row = f"| {WORKLOADS[name][2]} | {sum(asked.values()):.2f} | {cpu:.0f} | {which} |"
        if "other" in sides:
            before, other = sides["other"].median(name)
            row += f" {sum(before.values()):.2f} | {other:.0f} | {cpu / other:.2f} |"
        print(row)


if __name__ == "__main__":
    end_in_order()
    main()
