"""Bytes on the client's link when `dfs get` finds an older local copy.

Three nodes with TLS and a client have a network namespace each. The file is incompressible. Each
change covers 1 % of it, in ten unaligned places. The optional argument is the file's size in MiB.
"""

import filecmp
import os
import sys
import tempfile
from pathlib import Path
from random import Random

from tests.support.rig.cluster import RigCluster
from tests.support.rig.machines import Rig

MIB = 1 << 20


class DisklessCluster(RigCluster):
    has_disks = False


def change(path, size, seed):
    random = Random(seed)
    with path.open("r+b") as file:
        for tenth in range(10):
            file.seek(tenth * size // 10 + random.randrange(size // 11))
            file.write(random.randbytes(size // 1000))
        file.flush()
        os.fsync(file)


def measure(cluster, top, size):
    original = top / "original"
    copy = top / "copy"

    def link_bytes():
        traffic = cluster.rig["client"].traffic()
        return traffic.sent + traffic.received

    def get(label):
        before = link_bytes()
        report = cluster.dfs("get", "-f", "v:/f", copy, beside="client", timeout=600).stdout
        moved = link_bytes() - before
        assert filecmp.cmp(original, copy, shallow=False)
        print(f"{label}: {moved / MIB:.1f} MiB; {report.strip()}", flush=True)

    with original.open("wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(size // MIB))
    cluster.dfs("volume", "create", "v")
    cluster.dfs("put", original, "v:/f", timeout=600)
    get("no local copy")
    change(original, size, 1)
    cluster.dfs("put", "-f", original, "v:/f", timeout=600)
    get("changed with put")
    change(original, size, 2)
    change(cluster.mount("v", top / "m", beside="node1") / "f", size, 2)
    get("changed through a mount")
    get("unchanged")
    with original.open("rb") as source, copy.open("wb") as file:
        while data := source.read(size // 10):
            file.write(data[size // 1000 :])
    get("ten insertions")


if __name__ == "__main__":
    nodes = ["node1", "node2", "node3"]
    with (
        tempfile.TemporaryDirectory() as directory,
        Rig(Path(directory), [*nodes, "client"]) as rig,
        DisklessCluster(rig, nodes) as net,
    ):
        measure(net, Path(directory), int(sys.argv[1] if sys.argv[1:] else 1024) * MIB)
