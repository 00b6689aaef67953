"""The key-value store on five real nodes, with network partitions, one-way links and packet loss.

A strict operation succeeds on the majority side. On the minority side it fails and names the
unreachable nodes. Weak writes from both sides are all present after the network heals.
"""

import json
import time

import pytest

from tests.support.clusters.netcluster import NetCluster
from tests.support.waiting import wait_until
from tests.support.workloads.kvload import Load

pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with NetCluster(tmp_path_factory.mktemp("net")) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def whole(net):
    """Heal the network after every test."""
    yield
    net.network.heal()


def got(net, key, *options, beside=None):
    return json.loads(net.dfs("kv", "get", "--json", *options, key, beside=beside).stdout)


def replicas_of(net, key):
    """The names of the replicas of a user's key, in order."""
    from dfs.cluster.map import METADATA, ClusterMap
    from dfs.metadata.kv.replica import partition_of_row, row_of

    current = ClusterMap.decode((net.dir / "map").read_bytes())
    row = current.read_replicas(METADATA, partition_of_row(row_of(0, key.encode())))
    return [current.node(n).name for n in row]


def key_with(net, wanted):
    """Find a key whose replicas satisfy `wanted(names)`."""
    return next(k for i in range(1000) if wanted(replicas_of(net, k := f"key-{i}")))


@pytest.mark.full
def test_a_minority_refuses_strict_operations_and_a_majority_serves_them(net):
    major, minor = ["node1", "node2", "node3"], ["node4", "node5"]
    lost = key_with(net, lambda replicas: sum(h in minor for h in replicas) == 1)
    net.dfs("kv", "put", lost, "before")
    with (
        Load(net, prefix="major-", netns=net.netns("node1"), timeout=6) as load,
        Load(net, prefix="minor-", netns=net.netns("node5"), timeout=3, seed=2) as other,
    ):
        load.wait_for_acks(30)
        other.wait_for_acks(30)
        load.enter("cut")
        other.enter("cut off")
        net.network.cut(major, minor)
        began = time.monotonic()
        # Two silent replicas use up 3 s. The rest must suffice for a busy node to give its reason.
        message = net.refused("--timeout", "10", "kv", "put", lost, "during", beside="node5")
        print(f"  refused after {time.monotonic() - began:.1f} s: {message}")
        assert "needed for a" in message
        missing = [h for h in replicas_of(net, lost) if h in major]
        assert all(name in message or f"node {name[4:]} " in message for name in missing), message
        net.dfs("kv", "put", lost, "by the majority", beside="node2")
        assert got(net, lost, beside="node3")["values"] == ["by the majority"]
        time.sleep(4)
        net.network.heal()
        load.enter("healed")
        other.enter("healed")
        print(f"  the minority is answered again after {other.wait_for_acks(20):.1f} s")
        load.wait_for_acks(20)
    load.check()
    other.check()
    assert got(net, lost)["values"] in (["by the majority"], ["by the majority", "during"])


@pytest.mark.full
def test_a_write_refused_during_a_partition_is_not_applied_afterwards(net):
    """A request that was forwarded to unreachable replicas is not delivered when the network heals."""
    key = key_with(net, lambda replicas: not {"node4", "node5"} & set(replicas))
    for node in ("node4", "node5"):  # open their connections to the replicas
        net.dfs("kv", "put", key, "before", beside=node)
    net.network.cut(["node1", "node2", "node3"], ["node4", "node5"])
    net.refused("--timeout", "4", "kv", "put", key, "during", beside="node5")
    net.dfs("kv", "put", key, "by the majority", beside="node2")
    net.network.heal()
    until = time.monotonic() + 6  # TCP's retransmission delay is at most the partition's duration
    while time.monotonic() < until:
        assert got(net, key)["values"] == ["by the majority"]
        time.sleep(0.5)


@pytest.mark.full
def test_weak_writes_on_both_sides_of_a_partition_can_be_resolved(net):
    major, minor = ["node1", "node2", "node3"], ["node4", "node5"]
    key = key_with(net, lambda replicas: sum(h in minor for h in replicas) == 1)
    net.dfs("kv", "put", key, "old")
    weak = ("--level", "one", "--pw", "0", "--eventual")
    with (
        Load(net, prefix="weak1-", netns=net.netns("node1"), fresh=False,
             options={"level": "one", "pw": 0, "eventual": True}) as load,
        Load(net, prefix="weak5-", netns=net.netns("node5"), fresh=False, seed=2,
             options={"level": "one", "pw": 0, "eventual": True}) as other,
    ):  # fmt: skip
        load.wait_for_acks(20)
        other.wait_for_acks(20)
        net.network.cut(major, minor)
        load.enter("cut")
        other.enter("cut off")
        net.dfs("kv", "put", *weak, key, "left", beside="node1")
        net.dfs("kv", "put", *weak, key, "right", beside="node5")
        load.wait_for_acks(50)
        # Keys without a replica on this side time out after 2 s each, until the partition is
        # detected.
        other.wait_for_acks(20, timeout=60)
        net.network.heal()
        load.enter("healed")
        other.enter("healed")
        load.wait_for_acks(50)
        other.wait_for_acks(50, timeout=60)

    def siblings():
        shown = net.dfs("kv", "get", "--json", "--level", "all", key, check=False)
        return sorted(json.loads(shown.stdout)["values"]) if not shown.returncode else None

    began = time.monotonic()
    wait_until(lambda: siblings() == ["left", "right"], 40, "both sides' values")
    print(f"  both values are there after {time.monotonic() - began:.1f} s")
    shown = net.dfs("kv", "get", key)
    assert sorted(shown.stdout.split()) == ["left", "right"]
    assert "2 siblings; resolve: dfs kv put" in shown.stderr
    context = shown.stderr.split("--context ")[1].split()[0]
    net.dfs("kv", "put", key, "both", "--context", context)
    wait_until(lambda: siblings() == ["both"], 20, "all replicas have the resolved value")
    load.check()
    other.check()


@pytest.mark.full
def test_a_one_way_partition_loses_no_acknowledged_write(net):
    with Load(net, prefix="deaf-", netns=net.netns("node1")) as load:
        load.wait_for_acks(30)
        load.enter("node4 receives nothing")
        for peer in ("node1", "node2", "node3", "node5"):
            net.network.cut([peer], ["node4"], one_way=True)
        load.wait_for_acks(100)
        time.sleep(4)
        net.network.heal()
        load.enter("healed")
        load.enter("node1 receives nothing from node2")
        net.network.cut(["node2"], ["node1"], one_way=True)
        load.wait_for_acks(100)
        time.sleep(2)
        net.network.heal()
        load.enter("healed again")
        load.wait_for_acks(30)
    load.check()


@pytest.mark.full
def test_heavy_packet_loss_loses_no_acknowledged_write(net):
    with Load(net, prefix="lossy-", netns=net.netns("node1"), timeout=20) as load:
        load.wait_for_acks(30)
        load.enter("30 % lost at node2 and node3")
        net.network.lose(0.3, "node2")
        net.network.lose(0.3, "node3")
        time.sleep(6)
        net.network.heal()
        load.enter("healed")
        load.wait_for_acks(50)
    load.check()
