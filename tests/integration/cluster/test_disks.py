"""Machines with several disks, with real daemons: failures, and `dfs node disk`."""

import json
import random
import shutil

import pytest

from dfs.admin.storage import disk_hosts
from dfs.cli.runner import run
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError
from tests.support.clusters.localcluster import LocalCluster
from tests.support.services.dashboardserver import DashboardServer, marked
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

TIMEOUT = 400  # seconds
FILES = {str(i): random.Random(i).randbytes(70_000) for i in range(60)}


@pytest.fixture
def start(tmp_path):
    c = LocalCluster(tmp_path)

    def with_files(disks, *volume_options):
        c.disks = disks
        c.init().up("--timeout", TIMEOUT)
        (tmp_path / "in").mkdir()
        for name, data in FILES.items():
            (tmp_path / "in" / name).write_bytes(data)
        c.dfs("volume", "create", "v", *volume_options)
        c.dfs("put", "-r", tmp_path / "in", "v:/d")
        wait_whole(c)
        return c

    yield with_files
    c.destroy()


def wait_whole(c):
    c.dfs("cluster", "wait", timeout=TIMEOUT)
    check = ("fsck", "--all-copies", "v")
    wait_until(lambda: not c.dfs(*check, check=False).returncode, TIMEOUT, lambda: c.dfs(*check))


def assert_readable(c, target):
    c.dfs("get", "-r", "v:/d", target)
    assert {file.name: file.read_bytes() for file in target.iterdir()} == FILES


def lose(c, *disks):
    for disk in disks:
        shutil.rmtree(c.dir / disk / "chunks")


def test_three_machines_of_four_disks_lose_a_disk_and_then_a_machine(start, tmp_path):
    c = start(4)
    before = c.map()
    (failed,) = (node.number for node in before.nodes if node.name == "node1-disk2")
    c.kill("node1-disk2")
    lose(c, "node1-disk2")
    assert c.dfs("fsck", "--all-copies", "v", check=False).returncode
    c.dfs("cluster", "set", "--out-after", "3s")
    wait_until(lambda: list(c.map().out(CHUNK)) == [failed], TIMEOUT, "the disk is marked out")
    c.dfs("cluster", "set", "--out-after", "never", "--scrub-period", "1d")
    wait_whole(c)
    for old, new in zip(before.tables[1], c.map().tables[1], strict=True):
        assert set(old) - set(new) <= {failed}, "only the share of the failed disk moves"
        assert len({before.node(number).host for number in new}) == 3

    second = [f"node2-disk{i}" for i in range(1, 5)]
    c.kill("node2")
    shutil.rmtree(c.dir / "node2")
    lose(c, *second)
    wait_until(lambda: [x["disks_up"] for x in c.status()["machines"]] == [3, 0, 4], TIMEOUT)
    with DashboardServer(c) as dashboard:
        assert marked(dashboard.http.get("/nodes"), "node") == c.nodes
        wait_until(lambda: "3 of 4 disks up" in dashboard.http.get("/nodes").text, TIMEOUT)
    assert_readable(c, tmp_path / "degraded")

    c.dfs("cluster", "node", "add", "node4", "--zone", "zone2")
    staged = c.dfs("cluster", "node", "remove", "--machine", "node2", "--json")
    assert json.loads(staged.stdout)["changes"][1:] == [f"remove {x}" for x in ("node2", *second)]
    c.apply(wait=0)
    wait_whole(c)
    c.dfs("node", "disk", "replace", "node1-disk2", tmp_path / "new")
    wait_whole(c)
    assert not c.map().out(CHUNK)

    def scrub_period():
        return c.status()["nodes"][-1]["roles"]["chunkserver"].get("scrub", {}).get("period")

    wait_until(lambda: scrub_period() == 86400, TIMEOUT, "the setting reaches a chunkserver")
    c.kill("node3", ["chunkserver"])
    c.kill("node4", ["chunkserver"])
    assert_readable(c, tmp_path / "from the first machine")


def test_interrupted_commands_resume_and_single_copies_survive(start, tmp_path, monkeypatch):
    c = start(1, "--copies", 1)

    def interrupted(step, *words):
        def fail(*_):
            raise DfsError("interrupted")

        with monkeypatch.context() as patch:
            patch.setenv("DFS_CLUSTER", c.env["DFS_CLUSTER"])
            patch.setattr(disk_hosts.DirectoryHost, step, fail)
            assert run(["node", "disk", *map(str, words)]) == 1

    new = tmp_path / "new disk"
    for words, reason in [
        (("add", "node1", new, tmp_path / "in"), "is not empty"),
        (("add", "node1", new, f"{new}/"), "given twice"),
        (("add", "node9", new), "no node node9 on this machine"),
        (("add", "node1", c.dir / "node2-disk1/chunks"), "already the disk of node2-disk1"),
        (("replace", "node1-disk1", new), "still works"),
        (("remove", "node1-disk7"), "no disk node1-disk7"),
    ]:
        assert reason in c.refused("node", "disk", *words)
    assert (c.map().epoch, new.exists()) == (1, False)

    c.dfs("cluster", "node", "weight", "--role", "metadata", "node3", 2)
    for step in ("attach", "start"):
        interrupted(step, "add", "node1", new)
        assert len(c.map().out(CHUNK)) == 1
    for _ in range(2):
        done = c.dfs("node", "disk", "add", "node1", new, "--json")
        (disk,) = json.loads(done.stdout)["disks"]
        assert (disk["name"], disk["path"], disk["weight"]) == ("node1-disk2", str(new), 1)
    wait_whole(c)
    assert "only 2 machines" in c.refused("node", "disk", "remove", "node2-disk1")

    interrupted("detach", "remove", "node1-disk2")
    assert len(c.map().nodes) == 6
    c.dfs("node", "disk", "remove", "node1-disk2")
    assert not (c.dir / "node1-disk2").exists()
    assert "holds the data of" in c.refused("node", "disk", "add", "node1", new)
    assert_readable(c, tmp_path / "out")
    assert "weight of node3" in c.dfs("cluster", "node", "staged").stdout


def test_mistakes_with_healthy_disks_lose_no_single_copy(start, tmp_path):
    c = start(2, "--copies", 1)
    names = ("node1-disk1", "node1-disk2")
    one, two = (c.dir / name / "chunks" for name in names)
    new = tmp_path / "new"

    def swap():
        c.dfs("cluster", "down", *names)
        aside = one.rename(tmp_path / "aside")
        two.rename(one)
        aside.rename(two)

    swap()
    c.up("--timeout", TIMEOUT)
    wait_until(lambda: "DISK_MISPLACED" in c.dfs("health", check=False).stdout, TIMEOUT)
    assert_readable(c, tmp_path / "swapped")
    for words in ("remove", names[1]), ("replace", names[1]), ("add", "node1", new):
        refusal = c.refused("node", "disk", *words)
        assert "the disk of node1-disk1 is mounted at the path of node1-disk2" in refusal
    swap()

    assert "pass --lost" in c.refused("node", "disk", "remove", names[1])
    c.dfs("node", "disk", "replace", names[1], new)
    old = two.with_suffix(".old1")
    assert "holds the data of node1-disk2" in c.refused("node", "disk", "replace", names[0], old)
    c.dfs("cluster", "down", names[1])
    c.dfs("node", "disk", "replace", names[1], old)
    c.up("--timeout", TIMEOUT)
    assert "DISK_MISPLACED" not in c.dfs("health", check=False).stdout
    assert_readable(c, tmp_path / "restored")

    c.kill(names[1])
    c.dfs("node", "disk", "remove", "--lost", names[1], timeout=TIMEOUT)
    # Without this, the removal takes an hour whenever it begins before gossip has seen the death.
    assert f"declare {names[1]} lost" in c.dfs("cluster", "map", "--history").stdout
    assert names[1] not in [node.name for node in c.map().nodes]
