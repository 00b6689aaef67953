"""The commands that show gossip, hints, anti-entropy and the map report what real daemons do."""

import json

import pytest

import dfs.blocking
from tests.support.clusters.localcluster import LocalCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

KEYS = [f"key{i}" for i in range(40)]


@pytest.fixture
def five(tmp_path):
    """Five metadata nodes, so that every key has fallback nodes."""
    c = LocalCluster(tmp_path, 5, ("metadata",))
    try:
        yield c.init().up()
    finally:
        c.destroy()


def report(cluster, *args):
    return json.loads(cluster.dfs(*args, "--json").stdout)


def put_keys(cluster):
    with dfs.blocking.connect(cluster.dir / "cluster.json") as store:
        for key in KEYS:
            store.put(key.encode(), b"value of " + key.encode())


def scanned_keys(cluster):
    return cluster.dfs("kv", "scan", "key", "--level", "all", "--keys").stdout.split()


def test_members_follows_a_node_that_dies_and_returns(five):
    def status():
        rows = map(str.split, five.dfs("node", "members", "node1").stdout.splitlines())
        return next((row[2] for row in rows if row[:2] == ["node5", "metadata"]), None)

    wait_until(lambda: status() == "alive", what="node5 is alive")
    five.kill("node5")
    wait_until(lambda: status() in ("suspect", "dead"), what="node5 is suspected")
    five.up("node5")
    wait_until(lambda: status() == "alive", what="node5 is alive again")


def test_hints_are_listed_and_delivered(five):
    survivor, *down = report(five, "kv", "where", "colour")["homes"]
    for node in down:
        five.kill(node)
    assert "2 of 3" in five.refused("kv", "put", "colour", "red")
    put = five.dfs("kv", "put", "colour", "red", "--blind", "--w", 2, "--pw", 1)
    assert "hint" in put.stdout
    assert report(five, "kv", "get", "colour", "--level", "one")["values"] == ["red"]

    listed = five.dfs("hints", "list", check=False)
    assert listed.returncode == 1  # two nodes do not answer
    rows = [line.split() for line in listed.stdout.splitlines()]
    assert any(row[1] in down and row[2] == "1" for row in rows if len(row) > 2), listed.stdout

    def delivered():
        holders = report(five, "hints", "list")
        return any(target["delivered"] for holder in holders for target in holder["targets"])

    five.up()
    wait_until(delivered, 60, "a hint is delivered")
    assert report(five, "kv", "get", "colour", "--r", 3)["values"] == ["red"]
    assert "amplification" in five.dfs("kv", "lsm", survivor).stdout


def test_anti_entropy_replaces_dropped_hints(five):
    five.kill("node2")
    put_keys(five)
    assert "dropped" in five.dfs("hints", "drop", "node2").stdout
    five.up("node2")
    # `differing` asks each replica directly, so read repair cannot do the work.
    wait_until(lambda: not five.differing([key.encode() for key in KEYS]), 90, "equal replicas")
    workers = [worker for node in report(five, "node", "workers") for worker in node["workers"]]
    assert any(worker["items"] for worker in workers if worker["name"] == "anti-entropy")
    assert scanned_keys(five) == sorted(KEYS)


def test_keys_survive_a_drain_and_a_removal_and_the_map_records_both(five):
    put_keys(five)
    five.apply("drain", "node5", wait=90)
    assert scanned_keys(five) == sorted(KEYS)
    five.kill("node4")
    five.apply("remove", "node4", wait=90)
    assert scanned_keys(five) == sorted(KEYS)

    current = report(five, "cluster", "map")
    partitions = {node["name"]: node["partitions"]["metadata"] for node in current["nodes"]}
    assert partitions == {"node1": 4096, "node2": 4096, "node3": 4096, "node5": 0}
    assert current["banned"] == [4]
    history = report(five, "cluster", "map", "--history")
    assert [entry["epoch"] for entry in history] == list(range(1, current["epoch"] + 1))
    for node in ("node4", "node5"):
        assert any(node in entry["note"] for entry in history)
