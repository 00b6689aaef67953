"""Small reads of a real mount, with TLS: they stay right during faults, and return to lanes."""

import contextlib
import mmap
import os
import re
import signal
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from dfs.client.chunks.page_lanes import TIMEOUT
from dfs.mounts.serving import servers_of
from dfs.wire.page_records import REQUEST
from tests.integration.releases.upgraded_site import allows_format_6
from tests.support.clusters.localcluster import wait_gone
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
REQUEST_IN_TLS = REQUEST.size + 22  # bytes, with the header, the type and the tag of a TLS record
ESTABLISHED = "01"  # in /proc/net/tcp


class PodCluster(RigCluster):
    """The client has its own network namespace, and can see the socket of `local_node`."""

    local_node = None

    def variables(self, machine):
        variables = super().variables(machine)
        if machine == self.local_node:
            variables["DFS_READ_SOCKET_DIR"] = str(self.rig.base)
        return variables


class RandomReader:
    """Reads and verifies random pages of a file, on four threads."""

    def __init__(self, cluster, file, content, pool):
        self.cluster = cluster
        self._file = file
        self._content = content
        self._pool = pool
        self._offsets = [*range(0, SIZE, PAGE)]  # No page is read twice, so none is cached.
        Random(1).shuffle(self._offsets)

    def start_some(self):
        """Return an iterator that waits for each read, and says whether it was right."""
        return self._pool.map(self.check, [self._offsets.pop() for _ in range(40)])

    def check(self, offset):
        with mmap.mmap(-1, PAGE) as page:
            os.preadv(self._file.fileno(), [page], offset)
            return page[:] == self._content[offset : offset + PAGE]

    def metric(self, name):
        client = self.cluster.rig["client"]
        # The successor of a killed process serves files first.
        wait_until(lambda: client.run("ss", "-Htl", "src", METRICS).stdout, what="the metrics")
        with client.entered(), urllib.request.urlopen(f"http://{METRICS}/metrics") as reply:
            text = reply.read().decode()
        return float(re.search(rf"^dfs_mount_lane_{name}_total\S* (\S+)", text, re.MULTILINE)[1])

    def read_until_grown(self, name, by):
        def has_grown():
            assert all(self.start_some())
            return self.metric(name) >= wanted

        wanted = self.metric(name) + by
        wait_until(has_grown, 50, f"{by} more {name}", interval=0.5)


@pytest.fixture
def local_node():
    return None


@pytest.fixture
def reader(tmp_path, monkeypatch, local_node):
    def open_direct(path, flags):
        return os.open(path, flags | os.O_DIRECT)

    monkeypatch.setattr(PodCluster, "local_node", local_node)
    content = Random(1).randbytes(SIZE)
    with Rig(tmp_path, [*NODES, "client"]) as rig, PodCluster(rig, NODES) as cluster:
        cluster.dfs("volume", "create", "v")
        # A new cluster needs seconds to allow pages. Whole blocks are too slow for the slow link.
        with rig["client"].entered():
            wait_until(lambda: allows_format_6(cluster, "v"), 60, "paged chunks")
        options = "--exclusive", "--survive", "--hard", f"--metrics={METRICS}"
        pid_file = f"--pid-file={tmp_path}/mount.pid"
        top = cluster.mount("v", tmp_path / "m", *options, pid_file, beside="client")
        with open(top / "f", "wb") as file:
            file.write(content)
            os.fsync(file.fileno())
        with open(top / "f", "rb", opener=open_direct) as file, ThreadPoolExecutor(4) as pool:
            yield RandomReader(cluster, file, content, pool)


@pytest.mark.parametrize("local_node", [None, "node1"])
def test_reads_survive_a_hung_disk_and_restarts(reader, local_node):
    cluster = reader.cluster
    disk = cluster.rig["node1"].disk
    counter = "local_reads" if local_node else "reads"
    reader.read_until_grown(counter, 100)
    disk.drop_caches()
    with disk.hang():
        reader.read_until_grown("failures", 1)
        reader.read_until_grown("reads", 100)
    reader.read_until_grown(counter, 100)
    cluster.kill("node1", ["chunkserver"])
    assert all(reader.start_some())
    cluster.start("node1", "chunkserver", "chunks")
    reader.read_until_grown(counter, 100)
    assert bool(reader.metric("local_reads")) == bool(local_node)


@pytest.mark.parametrize("local_node", ["node1"])
def test_pages_of_a_local_replica_are_read_only_once(reader):
    reader.read_until_grown("local_reads", 100)
    before = reader.metric("local_reads")
    assert all(map(reader.check, [SIZE // 4, SIZE // 2] * 1000))
    reader.read_until_grown("local_reads", 1)  # The counter lags.
    assert reader.metric("local_reads") - before < 1000


@pytest.mark.parametrize("link", ["fast", "slow"])
def test_reads_on_lanes_survive_a_kill_of_the_serving_process(reader, tmp_path, link):
    rig = reader.cluster.rig
    (server,) = servers_of(int((tmp_path / "mount.pid").read_text()))
    if link == "slow":
        rig.network.limit(10, "client")
        rig.network.delay(0.01, ["client"], NODES)

    def kill_with_reads_on_a_lane():
        """A lane soon gives up on a paused node, so an attempt can come too late."""
        reader.read_until_grown("reads", 100)
        with paused([pid for node in NODES for pid in rig[node].pids()]):
            results = reader.start_some()
            time.sleep(TIMEOUT / 4)
            with paused([server]):
                if is_in_flight := any(has_unread_lane_request(rig[node]) for node in NODES):
                    os.kill(server, signal.SIGKILL)
        assert all(results)
        return is_in_flight

    wait_until(kill_with_reads_on_a_lane, 120, "a read that waits on a lane")
    wait_gone(server)
    reader.read_until_grown("reads", 100)


def test_reads_leave_the_lanes_while_the_link_is_too_slow(reader):
    reader.read_until_grown("reads", 100)
    with reader.cluster.rig.network.delay(TIMEOUT, ["client"], NODES):
        reader.read_until_grown("failures", 1)
    reader.read_until_grown("reads", 100)


@contextlib.contextmanager
def paused(pids):
    def send(number):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):  # an ended job, or the killed process
                os.kill(pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


def has_unread_lane_request(node):
    """Whether an open connection holds the requests of a lane, which their size reveals."""
    # Unlike `ss`, this needs no new process, which would close the file of the paused mount.
    with node.entered():
        _heading, *sockets = Path("/proc/thread-self/net/tcp").read_text().splitlines()
    for _slot, _local, _remote, state, queues, *_ in map(str.split, sockets):
        unread = int(queues.partition(":")[2], 16)
        if state == ESTABLISHED and unread and unread % REQUEST_IN_TLS == 0:
            return True
    return False
