"""Small reads of a real mount, with TLS: they stay right during faults, and return to lanes."""

import mmap
import os
import re
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from tests.support.rig.cluster import RigCluster
from tests.support.rig.machines import Rig
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.full,
    pytest.mark.kernel_transport("pyfuse3 has no callbacks"),
]
NODES = ["node1", "node2", "node3"]
SIZE = 64 << 20
PAGE = 8192
METRICS = "127.0.0.1:9100"


class PodCluster(RigCluster):
    """The client has its own network namespace, and can see the socket of `local_node`."""

    local_node = None

    def variables(self, machine):
        variables = super().variables(machine)
        if machine == self.local_node:
            variables["DFS_READ_SOCKET_DIR"] = str(self.rig.base)
        return variables


@pytest.mark.parametrize("local_node", [None, "node1"])
def test_reads_survive_a_hung_disk_and_restarts(tmp_path, monkeypatch, local_node):
    monkeypatch.setattr(PodCluster, "local_node", local_node)
    content = Random(1).randbytes(SIZE)
    offsets = [*range(0, SIZE, PAGE)]  # No page is read twice, so none is cached.
    Random(1).shuffle(offsets)
    counter = "local_reads" if local_node else "reads"

    def check(offset):
        with mmap.mmap(-1, PAGE) as page:
            os.preadv(file.fileno(), [page], offset)
            return page[:] == content[offset : offset + PAGE]

    def read_some():
        with ThreadPoolExecutor(4) as pool:
            assert all(pool.map(check, [offsets.pop() for _ in range(40)]))

    def metric(name):
        with rig["client"].entered(), urllib.request.urlopen(f"http://{METRICS}/metrics") as reply:
            text = reply.read().decode()
        return float(re.search(rf"^dfs_mount_lane_{name}_total\S* (\S+)", text, re.MULTILINE)[1])

    def read_until_grown(name, by):
        def has_grown():
            read_some()
            return metric(name) >= wanted

        wanted = metric(name) + by
        wait_until(has_grown, 50, f"{by} more {name}", interval=0.5)

    def open_direct(path, flags):
        return os.open(path, flags | os.O_DIRECT)

    with Rig(tmp_path, [*NODES, "client"]) as rig, PodCluster(rig, NODES) as cluster:
        cluster.dfs("volume", "create", "v")
        options = "--exclusive", "--survive", "--hard", f"--metrics={METRICS}"
        top = cluster.mount("v", tmp_path / "m", *options, beside="client")
        with open(top / "f", "wb") as file:
            file.write(content)
            os.fsync(file.fileno())
        with open(top / "f", "rb", opener=open_direct) as file:
            read_until_grown(counter, 100)
            rig["node1"].disk.drop_caches()
            with rig["node1"].disk.hang():
                read_until_grown("failures", 1)
                read_until_grown("reads", 100)
            read_until_grown(counter, 100)
            cluster.kill("node1", ["chunkserver"])
            read_some()
            cluster.start("node1", "chunkserver", "chunks")
            read_until_grown(counter, 100)
        assert bool(metric("local_reads")) == bool(local_node)
