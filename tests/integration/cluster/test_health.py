"""Ten staged faults on real daemons: each raises exactly its codes, and they end with it.

The nodes and the observer have network namespaces of their own. Run with `-s` to see how long each
change took to appear in both `dfs health` and the dashboard.
"""

import contextlib
import errno
import json
import os
import re
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random
from threading import Event

import pytest

from dfs.monitor.clients import ClientMeter
from dfs.monitor.load import LoadMeter
from dfs.rpc import calls
from dfs.wire.methods import node_rpc
from tests.integration.cluster.corruption import flip_a_byte
from tests.support.clusters.localcluster import ROLES
from tests.support.clusters.netcluster import NetCluster
from tests.support.rig.commands import entered, run
from tests.support.services.dashboardserver import DashboardServer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]

TIMEOUT = 180  # seconds
# The daemons of node3 load this at their start. Files beside it switch the faults on.
FAULTY_MACHINE = """
import os, time

def is_on(fault):
    return os.path.exists(os.path.join(os.path.dirname(__file__), fault))

def fdatasync(fd, real=os.fdatasync):
    if is_on("slow"):
        time.sleep(1.5)
    real(fd)

os.fdatasync = fdatasync
time.time_ns = lambda real=time.time_ns: real() + 600 * 10**9 * is_on("ahead")
"""


class StagedCluster(NetCluster):
    """Three nodes on a disk in memory, so that the host's own disk raises no check."""

    def __init__(self, base):
        super().__init__(base, 3, others=["observer"], secure=True)
        self.beside = "observer"
        self.faults = base / "faults"
        self.faults.mkdir()
        (self.faults / "sitecustomize.py").write_text(FAULTY_MACHINE)
        self.small_disk = self.dir / "node3" / "chunks"

    def start(self, name, role, data):
        if not self.small_disk.is_mount():
            formatted = self.small_disk.rename(self.dir / "formatted")
            run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=4g", "tmpfs", self.small_disk)
            run("cp", "-aT", formatted, self.small_disk)
        self.tree = self.faults if name == "node3" else None
        try:
            return super().start(name, role, data)
        finally:
            self.tree = None

    def expect(self, status=0, **subjects):
        """Wait until exactly these codes are raised, for these subjects."""
        began, seen = time.monotonic(), []

        def matches():
            done = self.dfs("health", "--json", check=False)
            checks = json.loads(done.stdout)["checks"]
            seen[:] = checks, (shown := self.dashboard.codes())
            found = {check["code"]: " ".join(check["subjects"]) for check in checks}
            return (done.returncode, found, shown) == (status, subjects, {*subjects})

        wait_until(matches, TIMEOUT, lambda: f"{subjects}, not {seen}")
        print(f"\n{', '.join(subjects) or 'cleared'}: {time.monotonic() - began:.0f} s", end="")

    @contextlib.contextmanager
    def fault(self, name):
        (self.faults / name).touch()
        try:
            yield
        finally:
            (self.faults / name).unlink()

    @contextlib.contextmanager
    def mounted(self, volume):
        where = self.mount(volume, self.dir.parent / volume)
        try:
            yield where
        finally:
            self.umount(where)

    @contextlib.contextmanager
    def load(self):
        def write():
            while not stop.wait(0.05):
                with open(top / "load", "wb", buffering=0) as file:
                    file.write(os.urandom(300_000))
                    os.fsync(file.fileno())

        stop = Event()
        with self.mounted("v") as top, ThreadPoolExecutor() as pool:
            writing = pool.submit(write)
            try:
                yield
            finally:
                stop.set()
            writing.result()


@pytest.fixture(scope="module")
def staged(tmp_path_factory):
    base = tmp_path_factory.mktemp("health")
    run("mount", "-t", "tmpfs", "-o", "size=8g", "tmpfs", base)
    try:
        with StagedCluster(base) as net, entered(net.netns("observer")):
            net.dfs("cluster", "bootstrap")
            net.dfs("volume", "create", "v")
            with DashboardServer(net) as net.dashboard:
                net.expect()
                yield net
    finally:
        run("umount", "--lazy", base)


@pytest.fixture
def net(staged):
    yield staged
    staged.expect()


def test_load_raises_nothing_and_top_names_its_source(net):
    def source_is_named():
        report = json.loads(net.dfs("top", "--json").stdout)
        volumes = [v["name"] for v in report["volumes"] if v["written_bytes"] and v["commits"]]
        clients = [c["name"] for c in report["clients"] if c["written_bytes"] and c["volume"]]
        return volumes == ["v"] and any(f":{net.dir.parent}/v[" in name for name in clients)

    with net.load():
        wait_until(source_is_named, TIMEOUT)
        assert "node3 chunkserver" in net.dfs("top").stdout
        net.expect()


def test_top_counts_the_reads_that_bypass_the_chunkserver(net):
    async def read_locally(cluster):
        clients, daemons = ClientMeter(cluster), LoadMeter(cluster)
        await clients.read({})
        await daemons.read()
        address = cluster.get_map().nodes[0].chunk_addr
        calls.notify(cluster.rpc, address, node_rpc.READ, node_rpc.NodeReadRequest(1 << 50))
        return await clients.read({}), await daemons.read()

    for loads in net.ask(read_locally):
        assert sum(load.read_bytes > 1 << 40 for load in loads) == 1


def test_a_hung_node_raises_its_health_codes(net):
    net.kill("node2", ROLES, signal.SIGSTOP)
    try:
        net.expect(1, NODE_UNRESPONSIVE="node2")
    finally:
        net.kill("node2", ROLES, signal.SIGCONT)


def test_a_full_disk_raises_its_health_codes(net):
    run("mount", "-o", "remount,size=256m", net.small_disk)
    try:
        net.expect(2, DISK_FULL="node3")
    finally:
        run("mount", "-o", "remount,size=4g", net.small_disk)


def test_a_slow_disk_raises_its_health_codes(net):
    with net.load(), net.fault("slow"):
        net.expect(1, DISK_SLOW="node3")


def test_a_lost_chunk_raises_its_health_codes(net, tmp_path):
    (tmp_path / "report").write_bytes(data := Random(1).randbytes(100_000))
    net.dfs("put", tmp_path / "report", "v:/report")

    def replicas(node):
        """Every place in the segments that has the chunk, because any of them may be read."""
        pattern = re.escape(data[50_000:50_032])
        for segment in net.dir.glob(f"{node}/chunks/**/*.seg"):
            for match in re.finditer(pattern, segment.read_bytes()):
                yield segment, match.start()

    def is_on_all_nodes():  # `put` waits only for two replicas
        net.dfs("fsck", "v", "--all-copies", "--repair", check=False)
        return all(any(replicas(node)) for node in net.nodes)

    wait_until(is_on_all_nodes, TIMEOUT, "each node has stored its replica")
    for segment, offset in list(replicas("node*")):
        flip_a_byte(segment, offset)
    assert net.dfs("get", "v:/report", tmp_path / "out", check=False).returncode == 1
    net.expect(2, DATA_LOST="v:/report")
    net.dfs("put", "--force", tmp_path / "report", "v:/report")


def test_a_quota_raises_its_health_codes(net):
    net.dfs("volume", "create", "small", "--quota-bytes", "16M")
    with net.mounted("small") as top:
        with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)):
            (top / "large").write_bytes(b"x" * (20 << 20))
        net.expect(1, QUOTA_REACHED="small")
        (top / "large").unlink()


def test_a_partition_raises_its_health_codes(net):
    net.network.cut(["node1", "node2"], ["node3"])
    try:
        net.expect(1, NETWORK_PARTITION="node1 node2 node3")
    finally:
        net.network.heal()


def test_a_wrong_clock_raises_its_health_codes(net):
    with net.fault("ahead"):
        net.expect(1, CLOCK_SKEW="node3")


def test_a_failed_backup_raises_its_health_codes(net, tmp_path):
    (target := tmp_path / "target").mkdir()
    net.dfs("volume", "create", "saved")
    net.dfs("backup", "add", "saved", "--to", target)
    away = target.rename(tmp_path / "away")
    assert net.dfs("backup", "run", check=False).returncode == 1
    net.expect(1, BACKUP_FAILED="saved")
    away.rename(target)
    net.dfs("backup", "run")


def test_a_dead_node_is_logged_watched_and_muted(net, tmp_path):
    def wait_for_line(text):
        def both():
            return text in watched.read_text() and f"health check {text}" in net.log("node1")

        wait_until(both, TIMEOUT, lambda: watched.read_text() + net.logs())

    command = net.command("cluster", "status", "--watch")
    with open(watched := tmp_path / "watched", "w") as out:
        watcher = subprocess.Popen(command, env=net.env, stdout=out)
    try:
        net.kill("node2", ROLES)
        net.expect(1, NODE_DOWN="node2")
        assert net.dfs("cluster", "status").stdout.startswith("health WARNING: NODE_DOWN")
        wait_for_line("NODE_DOWN began (WARNING): node2")
        net.dfs("health", "mute", "node_down", "node2")
        net.expect(0, NODE_DOWN="node2")
        net.dfs("health", "unmute", "NODE_DOWN")
        net.expect(1, NODE_DOWN="node2")
        net.up("node2")
        wait_for_line("NODE_DOWN ended: node2")
    finally:
        watcher.terminate()
        watcher.wait()
