"""A cluster of one node grows to three copies under a running mount, then loses that node."""

import json
import os
import random
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.clusters.localcluster import free_ports
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.full, pytest.mark.mount]

WAIT = 300  # seconds


def content(number):
    return random.Random(number).randbytes(20_000)


def write(directory, synced, stop):
    while not stop.wait(0.2):
        with open(directory / str(len(synced)), "wb", buffering=0) as file:
            file.write(content(len(synced)))
            os.fsync(file.fileno())
        synced.append(len(synced))


@pytest.fixture
def c(tmp_path):
    cluster = Versions(tmp_path, nodes=1)
    yield cluster
    cluster.destroy()


@pytest.mark.parametrize("founding", ["default", "0.7", "0.7 --grow"])
def test_one_node_grows_to_three_copies_and_is_lost(c, tmp_path, founding, request):
    release, *flags = founding.split()
    if release == "0.7":
        c.tree = request.getfixturevalue("released_previous")
    c.dfs("cluster", "init", "--dir", c.dir, "--nodes", 1, "--base-port", free_ports(6), *flags)
    c.tree = ROOT
    c.up()
    assert "1 copy" in c.dfs("volume", "create", "idle").stdout
    (tmp_path / "f").write_bytes(content(0))
    c.dfs("put", tmp_path / "f", "idle:/f")
    c.dfs("snapshot", "create", "idle", "s")
    c.dfs("kv", "put", "colour", "blue")
    c.dfs("volume", "create", "busy")
    mount = c.mount("busy", tmp_path / "mnt")
    assert ("keeps 1 of 3 copies" in c.dfs("health", check=False).stdout) == bool(flags)

    synced, stop = [], threading.Event()
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write, mount, synced, stop)

        def wait_for_writes():
            wanted = len(synced) + 2
            wait_until(lambda: len(synced) >= wanted or writer.done(), WAIT, "more writes")

        try:
            wait_for_writes()
            assert ("already" if flags else "on 3 hosts") in c.refused("cluster", "copies", 3)
            c.dfs("cluster", "node", "add", "node2", "node3")
            if not flags:
                assert "replication factor from 1 to 3" in c.dfs("cluster", "plan").stdout
            c.dfs(
                "cluster",
                "apply",
                "--epoch",
                2,
                "--start-timeout",
                WAIT,
                "--wait",
                WAIT,
                timeout=2 * WAIT,
            )
            c.kill("node1")
            shutil.rmtree(c.dir / "node1")
            wait_for_writes()
        finally:
            stop.set()
        writer.result()

    c.umount(mount)
    c.mount("busy", mount)
    assert [n for n in synced if (mount / str(n)).read_bytes() != content(n)] == []
    assert c.dfs("cat", "--at", "s", "idle:/f", text=False).stdout == content(0)
    assert c.dfs("kv", "get", "colour").stdout == "blue"
    assert [v["copies"] for v in json.loads(c.dfs("volume", "list", "--json").stdout)] == [3, 3]
    assert "REDUNDANCY_REDUCED" not in c.dfs("health", check=False).stdout
    c.apply("place", "--rack", "r", "node2", wait=0)  # the remaining voters can change the map
    assert c.map().node(2).rack == "r"


def test_the_advice_of_health_copies_the_data_of_a_cluster_that_has_outgrown_its_factor(
    c, tmp_path
):
    def apply():
        epoch = json.loads(c.dfs("cluster", "plan", "--json").stdout)["epoch"]
        waits = ("--start-timeout", WAIT, "--wait", WAIT)
        c.dfs("cluster", "apply", "--epoch", epoch, *waits, timeout=2 * WAIT)

    c.dfs("cluster", "init", "--dir", c.dir, "--nodes", 1, "--base-port", free_ports(6))
    c.up()
    c.dfs("cluster", "node", "add", "node2", "node3")
    c.dfs("cluster", "copies", 1)  # This leaves the map that release 0.7 makes.
    apply()
    c.dfs("volume", "create", "v")
    (tmp_path / "in").mkdir()
    for number in range(20):
        (tmp_path / "in" / str(number)).write_bytes(content(number))
    c.dfs("put", "-r", tmp_path / "in", "v:/")
    advice = "v: has 1 copy, but could have 3: run `dfs cluster copies 3`"
    assert advice in " ".join(c.dfs("health", check=False).stdout.split())

    c.dfs("cluster", "copies", 3)
    apply()
    assert "TOO_FEW_COPIES" not in c.dfs("health", check=False).stdout
    c.kill("node2")
    c.dfs("get", "-r", "v:/in", tmp_path / "out")
    for number in range(20):
        assert (tmp_path / "out" / str(number)).read_bytes() == content(number)


@pytest.mark.slow
def test_older_programs_and_stopped_daemons_prevent_a_raise(tmp_path, released_with_survive):
    c = Versions(tmp_path, nodes=1)
    try:
        c.tree = released_with_survive
        c.init().up()
        c.dfs("volume", "create", "v")
        c.tree = ROOT
        add = ("cluster", "node", "add", "node2", "node3")
        assert "node1 runs a release before 0.3" in c.refused(*add)
        c.exchange("node1", ROOT)
        c.dfs(*add)
        c.tree = released_with_survive
        mount = c.mount("v", tmp_path / "mnt")
        c.tree = ROOT
        assert "before 0.3 are connected" in c.refused("cluster", "apply", "--epoch", 2)
        checks = json.loads(c.dfs("health", "--json", check=False).stdout)["checks"]
        subjects = {check["code"]: [*check["subjects"]] for check in checks}
        assert subjects["CLIENT_OLD"] == ["v"]
        assert subjects["UPGRADE_UNFINISHED"] == ["cluster", "clients"]
        c.umount(mount)
        c.kill("node1", ["chunkserver"])
        wait_until(lambda: "does not answer" in c.refused("cluster", "apply", "--epoch", 2), WAIT)
        assert c.map().epoch == 1
    finally:
        c.destroy()
