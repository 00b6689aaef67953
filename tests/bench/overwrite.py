#!/usr/bin/env python3
"""Write amplification of random 8 KiB overwrites, as a database or a disk image makes them.

    .venv/bin/python tests/bench/overwrite.py --writes 6000 --group 25 --pause 1

The result counts all bytes that the daemons of three nodes write to disk, until compaction and
checkpoints have ended. A long pause is the worst case, because compaction then merges the least.
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from tests.support.clusters.localcluster import LocalCluster, end_in_order, mount_process

PAGE, MIB = 8192, 1 << 20
IDLE = 12  # seconds; longer than any wait of the compactor


def written(cluster, role):
    counters = [Path(f"/proc/{cluster.pid(n, role)}/io").read_text().split() for n in cluster.nodes]
    return sum(int(words[words.index("write_bytes:") + 1]) for words in counters)


def written_when_idle(cluster):
    """Wait until the daemons write next to nothing, and return the bytes so far for each role."""
    while True:
        before = sum(written(cluster, role) for role in cluster.roles)
        time.sleep(IDLE)
        after = {role: written(cluster, role) for role in cluster.roles}
        if sum(after.values()) - before < MIB:
            return after


def scan(cluster, mount, content):
    """Read the file through a new mount, and return the CPU seconds per GiB of that mount."""
    cluster.umount(mount)
    cluster.mount("images", mount, "--exclusive")
    (pid,) = [
        mount_process(int(file.read_text())) for file in (cluster.dir / "run").glob("mount*.pid")
    ]

    def ticks():
        return sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15]))

    before = ticks()
    assert (mount / "image").read_bytes() == content
    return (ticks() - before) / os.sysconf("SC_CLK_TCK") * 1024 * MIB / len(content)


def measure(cluster, mount, args):
    random = Random(1)
    content = bytearray().join(random.randbytes(MIB) for _ in range(args.size))
    cluster.dfs("volume", "create", "images")
    (cluster.mount("images", mount, "--exclusive") / "image").write_bytes(content)
    print(f"reading before: {scan(cluster, mount, content):.1f} CPU s per GiB")
    before = written_when_idle(cluster)
    with (mount / "image").open("r+b", buffering=0) as file:
        for _ in range(args.writes // args.group):
            for _ in range(args.group):
                at = random.randrange(0, len(content), PAGE)
                content[at : at + PAGE] = page = random.randbytes(PAGE)
                os.pwrite(file.fileno(), page, at)
            os.fsync(file.fileno())
            time.sleep(args.pause)
    for role, total in written_when_idle(cluster).items():
        print(f"{role}: {(total - before[role]) / args.writes / PAGE:.1f} bytes written per byte")
    print(f"reading afterwards: {scan(cluster, mount, content):.1f} CPU s per GiB")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=64, help="MiB in the file")
    parser.add_argument("--writes", type=int, default=6000)
    parser.add_argument("--group", type=int, default=25, help="writes per fsync")
    parser.add_argument("--pause", type=float, default=1.0, help="seconds after each fsync")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        cluster = LocalCluster(scratch)
        try:
            measure(cluster.init().up(), Path(scratch, "mount"), args)
        finally:
            cluster.destroy()


if __name__ == "__main__":
    end_in_order()
    main()
