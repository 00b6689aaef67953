"""Space under churn: files are written, overwritten and deleted for ever on small disks.

    python tests/bench/churn.py [SECONDS] [--disk MIB] [--live MIB]     needs root: it mounts

Three nodes with chunk disks of 2 GiB (tmpfs); a mount on which a few hundred MiB live, of files
from 10 KB to 4 MiB; snapshots that come and go, and clones; now and then one node is killed and
started again.  Every ten seconds a line: what was written in all, what is live, what the disks
hold, and the memory of the daemons.  In the end everything but the live files is deleted, and the
volume is checked.
"""

import argparse
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[2]), str(Path(__file__).resolve().parents[1])]

from tests.support.clusters.smalldisks import SmallDisks

MIB = 1 << 20
REPORT_INTERVAL = 10.0  # seconds between lines
KILL_INTERVAL = 45.0  # seconds between deaths of a node
CATCH_UP_TIMEOUT = 400.0  # seconds allowed for a restarted node to catch up


class Churn:
    """The work on one mount."""

    def __init__(self, small, mount, live):
        self.small, self.mount, self.live = small, mount, live
        self.random = random.Random(1)
        self.files, self.size = {}, 0
        self.written = self.refused = self.writes = 0
        self.slowest = 0.0

    def step(self):
        rng = self.random
        if self.size > self.live or (self.files and rng.random() < 0.3):
            name = rng.choice(list(self.files))
            if rng.random() < 0.5:
                (self.mount / name).unlink()
                self.size -= self.files.pop(name)
                return
        else:
            name = f"f{self.writes}"
        size = rng.choice((10_000, 60_000, 300_000, MIB, 4 * MIB))
        began = time.monotonic()
        try:
            with open(self.mount / name, "wb") as file:
                file.write(rng.randbytes(size))
        except OSError as e:
            self.refused += 1
            print("refused:", e, flush=True)
            (self.mount / name).unlink(missing_ok=True)
            self.size -= self.files.pop(name, 0)
            time.sleep(1)
            return
        self.slowest = max(self.slowest, time.monotonic() - began)
        self.size += size - self.files.get(name, 0)
        self.files[name] = size
        self.written += size
        self.writes += 1


def memory(cluster):
    """MiB of each daemon that runs."""
    found = []
    for node in cluster.nodes:
        for role in cluster.roles:
            try:
                pages = Path(f"/proc/{cluster.pid(node, role)}/statm").read_text().split()[1]
                found.append(int(pages) * 4096 // MIB)
            except OSError, IndexError:
                found.append(0)
    return found


def used(small, role="chunks"):
    """The bytes used on the fullest disk of a role."""
    found = [os.statvfs(at) for (_, which), at in small.disks.items() if which == role]
    return max((s.f_blocks - s.f_bfree) * s.f_frsize for s in found)


def line(churn, small, began):
    print(
        f"{time.monotonic() - began:5.0f} s  written {churn.written // MIB:6} MiB  live {churn.size // MIB:4}"
        f"  chunks {used(small) // MIB:4}  metadata {used(small, 'metadata') // MIB:4}"
        f"  refused {churn.refused}  slowest {churn.slowest:.1f} s  memory {memory(small.cluster)}",
        flush=True,
    )
    churn.slowest = 0.0


def run(small, seconds, live):
    cluster = small.cluster
    cluster.dfs("volume", "create", "v")
    mount = cluster.mount("v", cluster.dir.parent / "mnt")
    churn = Churn(small, mount, live)
    began = last_report = killed = time.monotonic()
    down, names, clones = None, [], 0
    while time.monotonic() < began + seconds:
        churn.step()
        now = time.monotonic()
        if now > last_report + REPORT_INTERVAL:
            last_report = now
            line(churn, small, began)
            if len(names) > 2:
                cluster.dfs("snapshot", "delete", "v", names.pop(0), check=False)
            name = f"s{churn.writes}"
            if cluster.dfs("snapshot", "create", "v", name, check=False).returncode == 0:
                names.append(name)
            if clones % 4 == 0:
                cluster.dfs("volume", "clone", "v", f"c{clones}", check=False)
            if clones % 4 == 1:
                cluster.dfs("volume", "delete", "--yes", f"c{clones - 1}", check=False)
            clones += 1
        if now > killed + KILL_INTERVAL:
            killed = now
            if down is None:
                down = churn.random.choice(cluster.nodes)
                cluster.kill(down)
            else:
                cluster.up(down)
                down = None
    cluster.up()
    for name in names:
        cluster.dfs("snapshot", "delete", "v", name)
    cluster.dfs("volume", "set", "--history", "none", "v")
    os.sync()
    for _ in range(12):
        cluster.dfs("gc", "run")
        time.sleep(10)
        line(churn, small, began)
        if used(small) < 1.1 * churn.size + 8 * MIB:
            break
    print(cluster.dfs("gc", "status").stdout)
    began = time.monotonic()
    while (proof := cluster.dfs("fsck", "--all-copies", "v", check=False)).returncode:
        if time.monotonic() > began + CATCH_UP_TIMEOUT:
            break
        time.sleep(5)
    print(f"{proof.stdout}after {time.monotonic() - began:.0f} s")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("seconds", type=float, nargs="?", default=1800)
    parser.add_argument("--disk", type=int, default=2048, metavar="MIB")
    parser.add_argument("--live", type=int, default=400, metavar="MIB")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as base:
        small = SmallDisks(base, args.disk * MIB)
        try:
            small.up()
            run(small, args.seconds, args.live * MIB)
        finally:
            for mount in small.cluster.mounts:
                subprocess.run(["umount", "-l", mount], check=False)
            small.close()


if __name__ == "__main__":
    main()
