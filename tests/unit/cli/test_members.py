"""`dfs cluster node|plan|apply|wait|map` and `dfs node members` over a cluster of dicts.

`dfs cluster node` stages an edit in a register of the cluster. `apply --epoch N` turns the staged
edits into version N of the cluster map. Each test begins with four nodes at epoch 1.
"""

import contextlib
import errno
import json
import os
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dfs.admin.local import ClusterDir
from dfs.admin.membership import changes, members
from dfs.base import codec
from dfs.base.clock import SystemClock
from dfs.base.hashing import PARTITIONS
from dfs.base.ids import CLUSTER_SPACE
from dfs.cli.commands import cli
from dfs.client.connect import Cluster
from dfs.client.membership import STAGED
from dfs.cluster import settings
from dfs.cluster.changes.edits import Drain, SetWeight, edit_from_fields
from dfs.cluster.changes.lost_nodes import LostNodes
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap
from dfs.errors import (
    ConfigError,
    Corrupt,
    DfsError,
    NoQuorum,
    StaleEpoch,
    Unreachable,
    WrongVersion,
)
from tests.support.clusters.fakecluster import FakeCluster

REGISTER = (CLUSTER_SPACE, STAGED)
# The addresses of a new node on another machine.
FAR_METADATA = "tcp://10.0.0.9:7400"
FAR_CHUNK = "tcp://10.0.0.9:7401"
FAR = ("--metadata", FAR_METADATA, "--chunk", FAR_CHUNK)
NEW_NUMBER = 5  # of the first node that a test adds
USAGE_ERROR = 2  # an exit code
GIB = 1 << 30


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    made = FakeCluster(4)
    made.patch(monkeypatch, "dfs.admin.membership.members", "dfs.admin.nodes")
    (tmp_path / "cluster.json").write_text("{}")
    monkeypatch.setenv("DFS_CLUSTER", str(tmp_path))
    monkeypatch.setattr(changes, "_POLL", 0.01)
    return made


@pytest.fixture
def local(cluster, monkeypatch, tmp_path):
    """The directory of that cluster, with all of its nodes here; `started` are the nodes started."""
    directory = ClusterDir(tmp_path / "local")
    directory.create(cluster.map, cluster.map.nodes)
    directory._write_file(cluster.map)
    monkeypatch.setenv("DFS_CLUSTER", str(directory.path))
    directory.started = []

    async def start(path, names, _timeout):
        assert path == directory.path
        directory.started.append(names)

    monkeypatch.setattr(changes, "start", start)
    return directory


def run(*args, fails=None):
    """Return a command's output or, with `fails`, the message of the expected error."""
    result = CliRunner().invoke(cli, [*map(str, args)])
    if fails is None:
        assert result.exit_code == 0, (result.output, result.exception)
        return result.stdout
    assert type(result.exception) is fails, (result.output, result.exception)
    return str(result.exception)


def node(*args, **more):
    return run("cluster", "node", *args, **more)


def partitions_of(cluster, role, *, number):
    """Count the partitions of which the node with this number is a replica."""
    table = cluster.map.tables[ROLES.index(role)]
    return sum(number in replicas for replicas in table)


def staged(cluster):
    (value,) = cluster.registers[REGISTER]
    _, fields = codec.unpack(value)
    return tuple(map(edit_from_fields, fields))


# ---------------------------------------------------------------------------------------- staging


@pytest.mark.full
def test_edits_are_staged_shown_and_dropped(cluster):
    assert node("staged") == "no changes are staged\n"
    assert node("reset") == "nothing was staged\n"
    assert node("drain", "node1") == (
        "staged: drain node1\nreview: dfs cluster plan      apply: dfs cluster apply --epoch 2\n"
    )
    text = node("weight", "--role", "chunk", "node2", "2.5")
    assert text.startswith("staged: drain node1; set the chunk weight of node2 to 2.5\n")
    assert node("staged") == text
    assert staged(cluster) == (Drain("node1"), SetWeight("node2", CHUNK, 2.5))
    assert node("reset") == "discarded the staged changes\n"
    assert node("staged") == "no changes are staged\n"
    assert "staged: remove node1\n" in node("remove", "node1")
    node("reset")
    node("drain", "node3")
    run("cluster", "apply", "--epoch", 2)
    assert "staged: undrain node3\n" in node("undrain", "node3", "--weight", "2")
    assert f"--epoch {cluster.map.epoch + 1}\n" in node("staged")


@pytest.mark.parametrize(
    "command",
    [
        ("node", "remove", "node1"),
        ("node", "remove", "--lost", "node1"),
        ("node", "remove", "--machine", "node1"),
        ("node", "drain", "node1"),
        ("node", "add", "node5", "node6"),
        ("node", "add", "node5", *FAR),
        ("node", "replace", "node1", "node5"),
        ("node", "place", "--rack", "r", "node1"),
    ],
    ids=" ".join,
)
def test_a_repeated_command_leaves_its_staged_change_as_it_is(cluster, local, command):
    run("cluster", *command)
    node("weight", "--role", "chunk", "node2", "2.5")
    before = staged(cluster)
    run("cluster", *command)
    assert staged(cluster) == before


def test_a_change_that_a_later_one_has_overridden_is_staged_again(cluster):
    for weight in (2, 3, 2):
        node("weight", "--role", "chunk", "node2", weight)
    for verb in ("drain", "undrain", "drain"):
        node(verb, "node1")
    assert len(staged(cluster)) == 6


@pytest.mark.full
def test_edits_that_cannot_be_staged_are_refused_with_a_reason(cluster):
    nodes = "its nodes are node1, node2, node3, node4"
    for command in (("drain", "x"), ("undrain", "x"), ("remove", "x"),
                    ("weight", "--role", "chunk", "x", 1), ("replace", "x", "y", *FAR)):  # fmt: skip
        message = node(*command, fails=ConfigError)
        assert message == f"there is no node x in the cluster; {nodes}"
    for command, words in (
        (("undrain", "node1"), "node node1 is not drained: set its weight instead"),
        (("add", "node1", *FAR), "there is a node node1 already: give the new one another name"),
        (
            ("add", "a", "b", "--metadata", "tcp://10.0.0.9:1"),
            "add one node at a time when you give addresses",
        ),
        (
            ("add", "a"),
            "a needs an address to listen at: give --metadata ADDRESS, --chunk ADDRESS, or both",
        ),
        (
            ("replace", "node1", "node1", *FAR),
            "give the new node a different name: directories of the old node may still exist",
        ),
        (
            ("add", "a", "--chunk", "10.0.0.9:1"),
            "'10.0.0.9:1' is not a valid address: write tcp://HOST:PORT",
        ),
        (
            ("add", "a", "--metadata", FAR_METADATA, "--chunk", FAR_METADATA),
            f"{FAR_METADATA} is given twice, to a: each",
        ),
        (("add", "a", *FAR, "--weight", "nan"), "weights must be floats >= 0"),
    ):
        assert words in node(*command, fails=ConfigError)
    assert REGISTER not in cluster.registers
    for usage in (("add",), ("weight", "node1", "1"), ("weight", "--role", "x", "node1", "1"),
                  ("weight", "--role", "chunk", "node1", "--", "-1"),
                  ("add", "a", *FAR, "--weight", "-1")):  # fmt: skip
        assert CliRunner().invoke(cli, ["cluster", "node", *usage]).exit_code == USAGE_ERROR


@pytest.mark.full
def test_a_node_of_another_machine_is_described_by_options(cluster):
    node("add", "far", *FAR, "--zone", "z", "--rack", "r", "--host", "h", "--weight", "2")
    (edit,) = staged(cluster)
    new = edit.node
    assert len(new.node_id) == 16
    assert (new.name, new.zone, new.rack, new.host) == ("far", "z", "r", "h")
    assert (new.metadata_addr, new.chunk_addr) == (FAR_METADATA, FAR_CHUNK)
    assert (new.metadata_weight, new.chunk_weight) == (2.0, 2.0)
    node("reset")
    node("add", "chunks", "--chunk", FAR_CHUNK)
    (edit,) = staged(cluster)
    new = edit.node
    assert (new.zone, new.rack, new.host) == ("chunks", "", "10.0.0.9")
    assert (new.metadata_addr, new.chunk_addr) == ("", FAR_CHUNK)


@pytest.mark.full
def test_a_replacement_inherits_the_location_of_the_old_node(cluster):
    cluster.map = cluster.map.successor(
        [replace(n, zone="zone1", rack="rack7") if n.number == 1 else n for n in cluster.map.nodes]
    )
    for given, place in (
        ((), ("zone1", "rack7")),
        (("--rack", "r"), ("zone1", "r")),
        (("--zone", "z"), ("z", "")),
    ):
        node("replace", "node1", "new", *FAR, *given)
        (edit,) = staged(cluster)
        assert (edit.old, edit.node.zone, edit.node.rack) == ("node1", *place)
        node("reset")


@pytest.mark.full
def test_a_replacement_has_the_capacity_of_the_old_one_by_default(cluster):
    cluster.map = cluster.map.successor(
        [
            replace(n, metadata_weight=2.0, chunk_weight=4.0) if n.number == 1 else n
            for n in cluster.map.nodes
        ]
    )
    for given, weights in (((), (2.0, 4.0)), (("--weight", "3"), (3.0, 3.0))):
        node("replace", "node1", "new", *FAR, *given)
        (edit,) = staged(cluster)
        assert (edit.node.metadata_weight, edit.node.chunk_weight) == weights
        node("reset")


@pytest.mark.full
def test_on_a_local_cluster_ports_and_zones_are_chosen(cluster, local, monkeypatch):
    taken = {7408, 7411}

    class Probe:
        def __enter__(self):
            return self

        def __exit__(self, *_):
            return None

        def setsockopt(self, *_):
            return None

        def bind(self, address):
            _host, port = address
            if port in taken:
                raise OSError(errno.EADDRINUSE, "in use")

    kernel = SimpleNamespace(socket=lambda _: Probe(), AF_INET=2, SOL_SOCKET=1, SO_REUSEADDR=2)
    monkeypatch.setattr(members, "socket", kernel)
    cluster.map = cluster.map.successor(
        [replace(n, zone="zone1" if n.number < 3 else f"zone{n.number}") for n in cluster.map.nodes]
    )
    node("add", "node5", "node6")
    node("add", "node7", "--zone", "here", "--host", "h")
    first, second, third = (edit.node for edit in staged(cluster))
    prefix = "tcp://127.0.0.1:"
    assert (first.metadata_addr, first.chunk_addr) == (f"{prefix}7409", f"{prefix}7410")
    assert (second.metadata_addr, second.chunk_addr) == (f"{prefix}7412", f"{prefix}7413")
    assert third.metadata_addr == f"{prefix}7414"
    assert (first.zone, second.zone, third.zone) == ("zone3", "zone4", "here")
    assert [n.host for n in (first, second, third)] == ["host-node5", "host-node6", "h"]
    taken.update(range(7414, 65536))
    message = node("add", "node8", fails=ConfigError)
    assert message == "no free ports above those of the cluster: give --metadata, --chunk"


def test_edits_staged_by_another_version_can_be_dropped(cluster):
    cluster.registers[REGISTER] = (codec.pack((2, "?")),)
    for command in (("node", "staged"), ("node", "drain", "node1"), ("plan",),
                    ("apply", "--epoch", "2")):  # fmt: skip
        message = run("cluster", *command, fails=Corrupt)
        assert message == (
            "staged changes have format 2: upgrade dfs, or discard them with `dfs cluster node reset`"
        )
    assert node("reset") == "discarded the staged changes\n"
    assert node("staged") == "no changes are staged\n"


# ------------------------------------------------------------------------------------------- plan


def test_a_plan_without_edits_says_how_to_stage_some(cluster):
    message = run("cluster", "plan", fails=ConfigError)
    assert message == (
        "no changes are staged: stage some with `dfs cluster node add|drain|remove|replace`, "
        "or plan a new cluster with `dfs cluster plan --nodes N`"
    )


def test_the_plan_shows_shares_bytes_and_warnings(cluster):
    quiet = cluster.map.node(2).metadata_addr
    cluster.down.add(quiet)  # its usage is unknown, so the estimate leaves it out
    cluster.answers["node.status"] = ({"used": 256 << 20},)
    node("remove", "node1")
    text = run("cluster", "plan")
    assert text.startswith("epoch 1 -> 2: remove node1\n")
    assert "metadata role" in text
    assert "chunk role" in text
    rows = [line.split() for line in text.splitlines() if line.startswith("node1 ")]
    before = str(partitions_of(cluster, METADATA, number=1))
    assert [row[:5] for row in rows] == [["node1", "0", before, "0", "0"]] * 2
    assert all(row[-1] == "-" for row in rows), "a node without weight has no ideal share"
    assert "moves " in text
    assert "every partition's copies are in different zones and on different hosts" in text
    assert text.endswith("\n\napply: dfs cluster apply --epoch 2\n")

    report = json.loads(run("cluster", "plan", "--json"))
    assert (report["epoch"], report["changes"]) == (2, ["remove node1"])
    shares = {(s["name"], s["role"]): s for s in report["nodes"]}
    assert shares["node1", "metadata"]["after"] == 0
    assert shares["node2", "metadata"]["receive"] > 0
    assert shares["node2", "metadata"]["move_bytes"] > 0
    assert report["roles"]["chunk"]["partitions_sharing_zone"] == 0
    assert report["roles"]["chunk"]["moved"] >= report["roles"]["chunk"]["least"] > 0
    assert cluster.map.epoch == 1


@pytest.mark.full
def test_the_plan_counts_copies_that_are_lost_together(cluster):
    node("add", "twin", "--metadata", "tcp://10.0.0.1:1", "--chunk", "tcp://10.0.0.1:2",
         "--zone", "zone1", "--weight", "9")  # fmt: skip
    node("remove", "node3")
    node("remove", "node4")
    text = run("cluster", "plan")
    assert f"with two copies in one failure domain, of {PARTITIONS}: " in text
    assert " in one zone" in text
    assert "WARNING: 3 metadata replicas but 2 zones (zone1, zone2)" in text
    report = json.loads(run("cluster", "plan", "--json"))
    assert report["roles"]["metadata"]["partitions_sharing_zone"] > 0
    assert any("3 chunk replicas but 2 zones" in warning for warning in report["warnings"])


# ------------------------------------------------------------------------------------------ apply


def test_apply_begins_a_change_that_continues_by_itself(cluster):
    cluster.moves = False
    node("drain", "node1")
    assert run("cluster", "apply", "--epoch", 2) == (
        "epoch 2: the change has begun\nthe change continues in the background; `dfs cluster status` shows its progress\n"
    )
    assert cluster.map.transition is not None
    note, _map = cluster.proposed[0]
    assert note == "drain node1"


def test_a_change_is_amended_and_then_cancelled(cluster):
    assert "no change is under way" in run("cluster", "cancel", fails=ConfigError)
    cluster.moves = False
    maps = {1: cluster.map}  # by epoch

    def get_map(_address, args):
        if not args:
            return (cluster.map.encode(),)
        epoch, *_ = args
        return (maps[epoch].encode(),)

    cluster.answers["map.get"] = get_map
    for epoch, edit in ((2, ("remove", "node1")), (3, ("weight", "--role", "chunk", "node2", 2))):
        node(*edit)
        run("cluster", "apply", "--epoch", epoch)
        maps[epoch] = cluster.map
    assert cluster.map.leaving == (1,)
    assert "the change is cancelled" in run("cluster", "cancel")
    assert (cluster.map.nodes, cluster.map.tables) == (maps[1].nodes, maps[1].tables)
    assert not cluster.map.leaving


@pytest.mark.full
def test_a_move_that_would_reach_backfill_is_refused(cluster):
    disk = {"used": 9 * GIB, "disk_total": 100 * GIB, "disk_free": 11 * GIB}
    cluster.answers["node.status"] = (disk,)
    node("drain", "node1")
    assert "has room for 1.0 GiB" in run("cluster", "apply", "--epoch", 2, fails=ConfigError)
    assert cluster.map.epoch == 1
    assert "has begun" in run("cluster", "apply", "--force", "--epoch", 2)


@pytest.mark.full
def test_a_move_is_not_refused_for_space_that_history_will_give_up(cluster):
    disk = {"used": 9 * GIB, "disk_total": 100 * GIB, "disk_free": 11 * GIB}
    cluster.answers["node.status"] = (disk | {"reclaimable": (1, 90)},)
    node("drain", "node1")
    assert "has room for 1.1 GiB" in run("cluster", "apply", "--epoch", 2, fails=ConfigError)
    cluster.answers["node.status"] = (disk | {"reclaimable": (60, 90)},)
    assert "lacks free space" not in run("cluster", "plan")
    assert "has begun" in run("cluster", "apply", "--epoch", 2)


@pytest.mark.full
def test_only_a_node_that_does_not_answer_can_be_declared_lost(cluster):
    cluster.answers["node.status"] = ({"number": 4},)
    assert "declare node4 lost; remove node4" in node("remove", "--lost", "node4")
    assert "is not lost" in run("cluster", "apply", "--epoch", 2, fails=ConfigError)
    cluster.answers["node.status"] = Unreachable("down")
    assert "has begun" in run("cluster", "apply", "--epoch", 2)


@pytest.mark.full
@pytest.mark.parametrize("down", [[METADATA], [CHUNK], [METADATA, CHUNK]])
def test_lost_gives_up_exactly_the_daemons_that_are_down(cluster, down):
    cluster.moves = False
    cluster.answers["node.status"] = ({"number": 4},)
    cluster.down.update(cluster.map.address(role, 4) for role in down)
    node("remove", "--lost", "node4")
    assert "has begun" in run("cluster", "apply", "--epoch", 2)
    assert [role for role in ROLES if LostNodes().lost(cluster.map, role, 0.0)] == down


def test_apply_waits_if_asked(cluster):
    cluster.answers["node.status"] = ({},)
    node("drain", "node1")
    assert run("cluster", "apply", "--epoch", 2, "--wait", 60) == (
        f"epoch 2: the change has begun\ndone: epoch {cluster.map.epoch} is stable\n"
    )


def test_apply_is_refused_for_another_epoch_and_without_edits(cluster):
    message = run("cluster", "apply", "--epoch", 2, fails=ConfigError)
    assert message == "nothing to change: add, drain, remove or replace a node first"
    node("drain", "node1")
    message = run("cluster", "apply", "--epoch", 3, fails=StaleEpoch)
    assert message == (
        "the cluster map has epoch 1, so the next epoch is 2, not 3: run `dfs cluster plan` again"
    )
    cluster.answers["map.propose"] = NoQuorum("1 of 3 voters answered")
    assert run("cluster", "apply", "--epoch", 2, fails=NoQuorum) == "1 of 3 voters answered"
    assert staged(cluster) == (Drain("node1"),)
    assert CliRunner().invoke(cli, ["cluster", "apply"]).exit_code == USAGE_ERROR


@pytest.mark.parametrize(
    ("edit", "weights"),
    [
        (("add", "far"), (1, 4)),
        (("replace", "node1", "far"), (1, 4)),
        (("add", "far", "--weight", 2), (2, 2)),
    ],
)
def test_a_new_node_is_weighed_by_its_disk_unless_a_weight_is_given(cluster, edit, weights):
    def status(address, _args):
        size = (400 if address in FAR else 100) * GIB
        return ({"used": 0, "disk_total": size, "disk_free": size},)

    cluster.answers["node.status"] = status
    node(*edit, *FAR)
    run("cluster", "apply", "--epoch", 2)
    (far,) = (each for each in cluster.map.nodes if each.name == "far")
    assert (far.metadata_weight, far.chunk_weight) == weights


def test_a_new_node_elsewhere_joins_and_takes_its_share_once_it_answers(cluster):
    node("add", "far", *FAR)
    text = run("cluster", "apply", "--epoch", 2)
    assert text.splitlines() == [
        "epoch 2: far joined, without data yet",
        "start far now, on its machine: dfs node join far tcp://127.0.0.1:7400 tcp://127.0.0.1:7402 "
        f"--cluster-id {cluster.map.cluster_id.hex()} --insecure-listen-any",
        "epoch 3: the change has begun",
        "the change continues in the background; `dfs cluster status` shows its progress",
    ]
    pinged = [address for address, method, _ in cluster.asked if method == "ping"]
    assert pinged == [FAR_METADATA, FAR_CHUNK]
    assert partitions_of(cluster, METADATA, number=NEW_NUMBER) > 0


def test_nothing_moves_to_a_node_that_does_not_answer(cluster):
    cluster.down.add(FAR_CHUNK)
    node("add", "far", *FAR)
    message = run("cluster", "apply", "--epoch", 2, "--start-timeout", 0.2, fails=DfsError)
    assert message == (
        f"far does not answer: {FAR_CHUNK}: connection refused. No data has moved yet; when the new nodes "
        "are running, run: dfs cluster apply --epoch 3"
    )
    assert (cluster.map.epoch, cluster.map.transition) == (2, None)
    assert not any(NEW_NUMBER in row for table in cluster.map.tables for row in table)
    assert run("cluster", "apply", "--epoch", 3, "--start-timeout", 0.2, fails=DfsError) == message
    assert (cluster.map.epoch, cluster.map.transition) == (2, None)
    cluster.down.clear()
    assert run("cluster", "apply", "--epoch", 3).startswith("epoch 3: the change has begun\n")
    assert partitions_of(cluster, CHUNK, number=NEW_NUMBER) > 0


@pytest.mark.full
def test_a_node_does_not_join_while_its_directory_holds_an_earlier_node(cluster, local):
    (local.path / "node1").rename(local.path / "node5")
    node("add", "node5")
    assert "move it away" in run("cluster", "apply", "--epoch", 2, fails=ConfigError)
    assert cluster.map.epoch == 1
    (local.path / "node5").rename(local.path / "node1")
    run("cluster", "apply", "--epoch", 2)
    assert local.started == [("node5",)]


def test_a_node_of_weight_0_joins_without_taking_a_share(cluster):
    node("add", "far", *FAR, "--weight", 0)
    text = run("cluster", "apply", "--epoch", 2)
    assert text.endswith("\ndone: the new nodes receive no data while their weight is 0\n")
    assert (cluster.map.epoch, cluster.map.nodes[-1].name) == (2, "far")


@pytest.mark.full
def test_a_new_node_of_this_machine_is_formatted_and_started(cluster, local):
    node("add", "node5")
    text = run("cluster", "apply", "--epoch", 2)
    assert "start node5 now" not in text
    assert local.started == [("node5",)]
    new = next(n for n in cluster.map.nodes if n.name == "node5")
    assert local.roles(new) == [METADATA, CHUNK]
    known = json.loads(local.file.read_text())
    assert new.metadata_addr in known["seeds"]
    assert local.load_map().epoch == 3, "the map in which the change began"
    # A node for another machine is not started here.
    node("add", "far", *FAR)
    text = run("cluster", "apply", "--epoch", cluster.map.epoch + 1)
    assert "start far now, on its machine" in text
    assert local.started == [("node5",)]


# ------------------------------------------------------------------------------------------- wait


def test_wait_ends_when_nothing_is_under_way(cluster):
    cluster.answers["node.status"] = ({},)
    assert run("cluster", "wait") == "done: epoch 1 is stable\n"


def test_wait_continues_until_the_change_is_complete(cluster):
    cluster.moves = False
    node("drain", "node1")
    run("cluster", "apply", "--epoch", 2)
    looks = []

    def newest(address, args):
        looks.append(address)
        if len(looks) in (2, 3):
            cluster.map = cluster.map.advance()
        elif len(looks) == 4:
            cluster.map = cluster.map.finish_chunks()
        return cluster.do_map_get(address, args)

    cluster.answers["map.get"] = newest
    cluster.answers["node.status"] = lambda _address, _args: ({"used": 1},)
    assert run("cluster", "wait") == f"done: epoch {cluster.map.epoch} is stable\n"
    assert cluster.map.transition is None
    assert len(looks) >= 4


def test_wait_says_what_the_driver_waits_for(cluster):
    """The voters agree on each map. The driver is the voter that advances a change."""
    cluster.moves = False
    node("drain", "node1")
    run("cluster", "apply", "--epoch", 2)

    def reported():
        return run("cluster", "wait", "--timeout", 0.02, fails=DfsError)

    end = "It continues in the background; `dfs cluster status` shows its progress"
    assert reported() == (
        f"after 0.02 s the change is still under way (epoch 2): no node reports a cause. {end}"
    )
    driver = cluster.address("node2")

    def waiting(address, _args):
        epoch = 2
        phases = (1, 1)  # of the metadata and of the chunks
        drives = address == driver
        reason = "node4 has 7 partitions to get" if drives else "zzz: what a mere voter says"
        return epoch, phases, (reason,), drives

    cluster.answers["map.waiting"] = waiting
    assert reported() == (
        "after 0.02 s the change is still under way (epoch 2): node4 has 7 partitions to get. "
        + end
    )
    cluster.down.add(driver)  # falls back to another voter
    assert "(epoch 2): zzz: what a mere voter says. " in reported()


def test_wait_names_nodes_that_still_compare(cluster):
    behind = cluster.address("node2")
    cluster.answers["node.status"] = lambda address, _args: (
        {"sync": {"waiting_partitions": 1}} if address == behind else {},
    )
    message = run("cluster", "wait", "--timeout", 0, fails=DfsError)
    assert message == (
        "after 0 s the change is still under way (epoch 1): node2 is comparing 1 partition with the "
        "other replicas. It continues in the background; `dfs cluster status` shows its progress"
    )


# -------------------------------------------------------------------------------------------- map


def test_the_map_is_shown(cluster, tmp_path):
    text = run("cluster", "map")
    first, voters, *nodes = text.splitlines()
    assert first == f"epoch 1, digest {cluster.map.digest.hex()[:16]}"
    assert voters == "voters: node1, node2, node3, node4"
    assert len(nodes) == 4
    share = partitions_of(cluster, METADATA, number=1)
    assert nodes[0] == (
        f"     1  node1  zone zone1: {share} metadata partitions, "
        f"{partitions_of(cluster, CHUNK, number=1)} chunk partitions"
    )
    report = json.loads(run("cluster", "map", "--json"))
    assert (report["epoch"], report["digest"]) == (1, cluster.map.digest.hex())
    assert report["voters"] == ["node1", "node2", "node3", "node4"]
    assert (report["transition"], report["banned"]) == ("", [])
    assert report["nodes"][0]["partitions"]["metadata"] == share
    assert report["nodes"][0]["addresses"]["metadata"] == cluster.address("node1")

    file = tmp_path / "map"
    assert run("cluster", "map", "--output", file) == f"wrote the map of epoch 1 to {file}\n"
    assert ClusterMap.decode(file.read_bytes()) == cluster.map
    result = CliRunner().invoke(cli, ["cluster", "map", "--output", str(tmp_path / "no" / "map")])
    assert isinstance(result.exception, FileNotFoundError)


def test_the_map_shows_the_change_in_progress_and_removed_nodes(cluster):
    cluster.moves = False
    node("remove", "node4")
    run("cluster", "apply", "--epoch", 2)
    number = {role: len(cluster.map.changed(role)) for role in (METADATA, CHUNK)}
    words = (
        f"moving metadata replicas, phase 1 of 2, {number[METADATA]} partitions; "
        f"moving chunks, {number[CHUNK]} partitions; removing node4"
    )
    assert f"\nunder way: {words}\n" in run("cluster", "map")
    assert json.loads(run("cluster", "map", "--json"))["transition"] == words
    cluster.map = cluster.map.advance()
    assert "phase 2 of 2" in run("cluster", "map")
    cluster.map = cluster.map.advance()
    under_way = json.loads(run("cluster", "map", "--json"))["transition"]
    assert under_way == f"moving chunks, {number[CHUNK]} partitions; removing node4"
    cluster.map = cluster.map.finish_chunks()
    text = run("cluster", "map")
    assert text.endswith("\nremoved permanently: 4\n")
    assert "under way" not in text
    assert json.loads(run("cluster", "map", "--json"))["banned"] == [4]


@pytest.mark.full
def test_any_voter_can_serve_the_map_history(cluster):
    node("weight", "--role", "chunk", "node1", 2)
    run("cluster", "apply", "--epoch", 2)
    cluster.proposed.append(("", cluster.map))
    cluster.down.add(cluster.address("node1"))
    lines = run("cluster", "map", "--history").splitlines()
    assert [line.split()[0] for line in lines] == ["1", "2", str(cluster.map.epoch)]
    assert lines[0].endswith(" -  the cluster was made")
    assert lines[1].endswith("  set the chunk weight of node1 to 2")
    _epoch, shown_digest, *_ = lines[1].split()
    _note, proposed_map = cluster.proposed[0]
    assert shown_digest == proposed_map.digest.hex()[:16]
    assert "2001-09-0" in lines[1]
    assert lines[2].endswith("  next phase")
    report = json.loads(run("cluster", "map", "--history", "--json"))
    assert [entry["note"] for entry in report] == [
        "the cluster was made",
        "set the chunk weight of node1 to 2",
        "",
    ]
    assert report[1]["time_ns"] == 10**18
    cluster.answers["map.history"] = Unreachable("gone")
    report = run("cluster", "map", "--history", fails=Unreachable)
    assert report == (
        "no voter returned the history of the cluster map: node1: connection refused; node2, node3: gone"
    )


# ------------------------------------------------------------------------------------ dfs node members


def member(number, role=METADATA, **more):
    return {
        "number": number, "role": role, "status": "alive", "since": 12.4, "boot": 3,
        "incarnation": 1, **more,
    }  # fmt: skip


def test_members_as_a_node_sees_them(cluster):
    vitals = {
        "heartbeat": 9, "map_epoch": 1, "disk_total": 2 * GIB, "disk_free": 1 * GIB, "load": 0.5
    }  # fmt: skip
    rows = (member(2, **vitals), member(3, CHUNK, status="dead"), member(77, status="left"))
    cluster.answers["node.members"] = lambda _address, _args: (rows,)
    title, header, *table = run("node", "members").splitlines()
    assert title == "as node1 sees it:"
    assert header.split()[:4] == ["node", "role", "status", "for"]
    found = [line.split() for line in table]
    assert found[0] == ["node2", "metadata", "alive", "12", "s", "3", "1", "9", "1", "0.5",
                        "1.0", "GiB"]  # fmt: skip
    assert found[1] == ["node3", "chunkserver", "dead", "12", "s", "3", "1", "-", "-", "-", "-"]
    assert found[2][0] == "(77)", "a member that is not in the map"
    report = json.loads(run("node", "members", "node3", "--json"))
    assert report["witness"] == "node3"
    assert [m["node"] for m in report["members"]] == ["node2", "node3", "?"]
    assert report["members"][0]["load"] == 0.5


def test_members_are_listed_by_the_first_node_that_answers(cluster):
    cluster.answers["node.members"] = lambda _address, _args: ((),)
    cluster.down |= {cluster.address("node1"), cluster.address("node2")}
    assert run("node", "members").startswith("as node3 sees it:\n")
    message = run("node", "members", "node2", fails=Unreachable)
    assert message == "no node returned its list of live members: node2: connection refused"
    message = run("node", "members", "node9", fails=ConfigError)
    assert message == (
        "there is no metadata node node9; the metadata nodes are node1, node2, node3, node4"
    )
    cluster.answers["node.members"] = Unreachable("gone")
    message = run("node", "members", fails=Unreachable)
    assert message == (
        "no node returned its list of live members: node1, node2: connection refused; node3, node4: gone"
    )


# ------------------------------------------------------------------------- files of this machine


@pytest.fixture
def installed(cluster, monkeypatch, tmp_path):
    """The files that a machine was given when it was set up, with no node of its own beside them."""
    directory = ClusterDir(tmp_path / "etc")
    directory.create(cluster.map, ())
    monkeypatch.setenv("DFS_CLUSTER", str(directory.path))
    for name in ("map", "cluster.json"):
        (directory.path / name).chmod(0o644)
    return directory


def test_apply_leaves_the_files_of_a_machine_readable(cluster, installed):
    node("drain", "node1")
    run("cluster", "apply", "--epoch", 2)
    assert installed.load_map().epoch == 2
    modes = {(installed.path / name).stat().st_mode & 0o777 for name in ("map", "cluster.json")}
    assert modes == {0o644}


@pytest.mark.parametrize(
    ("code", "more"),
    [(errno.EACCES, "dfs cluster map --update"), (errno.EROFS, "no action is needed")],
)
def test_a_started_change_succeeds_even_if_a_local_file_cannot_be_written(
    cluster, installed, monkeypatch, code, more
):
    def refuse(path, _data):
        raise OSError(code, os.strerror(code), str(path))

    monkeypatch.setattr("dfs.admin.local.replace_file", refuse)
    node("drain", "node1")
    result = CliRunner().invoke(cli, ["cluster", "apply", "--epoch", "2"])
    assert result.exit_code == 0, result.exception
    assert result.stdout.startswith("epoch 2: the change has begun\n")
    assert f"cannot write {installed.path / 'map'}: {os.strerror(code)}" in result.output
    assert more in result.output
    monkeypatch.undo()


def test_the_files_of_a_machine_can_be_brought_up_to_date(cluster, installed):
    cluster.map = cluster.map.successor(cluster.map.nodes[:3])
    assert run("cluster", "map", "--update").endswith("updated map and cluster.json to epoch 2\n")
    assert installed.load_map() == cluster.map
    assert len(json.loads(installed.file.read_text())["seeds"]) == 3
    (installed.path / "map").write_bytes(b"damaged")
    run("cluster", "map", "--update")
    assert installed.load_map() == cluster.map


def test_status_uses_the_current_map(cluster, installed, monkeypatch):
    """The copy of the map beside the cluster file may be outdated."""
    monkeypatch.setattr("dfs.admin.status.REGISTRY_TIMEOUT", 0.1)  # the fake has no registry
    cluster.answers["node.status"] = lambda _address, _args: ({"map_epoch": cluster.map.epoch},)
    old = cluster.map
    cluster.map = old.successor([replace(n, name=f"new-{n.name}") for n in old.nodes])
    report = json.loads(run("cluster", "status", "--json"))
    assert [n["name"] for n in report["nodes"]] == [f"new-node{i}" for i in range(1, 5)]
    assert report["map_epoch"] == 2

    @contextlib.asynccontextmanager
    async def nobody(_file, **_options):
        raise Unreachable("nobody answers")
        yield

    @contextlib.asynccontextmanager
    async def connect(_ref, *, name, known):
        yield Cluster(cluster, lambda: known, None, SystemClock(), Random(1))

    cluster.down |= {n.address(role) for n in old.nodes for role in ROLES}
    monkeypatch.setattr("dfs.admin.nodes.reached", nobody)
    monkeypatch.setattr("dfs.admin.nodes.connect", connect)
    result = CliRunner().invoke(cli, ["cluster", "status", "--json"])
    report = json.loads(result.stdout)
    assert result.exit_code == 1
    assert (report["map_epoch"], report["available"]) == (1, False)
    assert "no node answers; showing the members of epoch 1" in report["errors"][-1]["text"]


# --------------------------------------------------------------------------------------- settings


def test_settings_are_shown_set_and_kept_for_other_versions(cluster):
    register = (CLUSTER_SPACE, settings.KEY)
    assert (
        run("cluster", "set").splitlines()[0]
        == "a node that is down is marked out and its data is re-replicated: after 15m"
    )
    assert register not in cluster.registers
    assert run("cluster", "set", "--out-after", "90").startswith(
        "a node that is down is marked out and its data is re-replicated: after 90s\n"
    )
    newer = codec.pack((settings.FORMAT, {"colour": "blue", "out_after": 7200.0}))
    cluster.registers[register] = (newer,)
    assert json.loads(run("cluster", "set", "--json"))["out_after"] == 7200.0
    assert "is re-replicated: never\n" in run("cluster", "set", "--out-after", "never")
    (value,) = cluster.registers[register]
    assert codec.unpack(value) == (settings.FORMAT, {"colour": "blue", "out_after": 0.0})
    assert (
        CliRunner().invoke(cli, ["cluster", "set", "--out-after", "soon"]).exit_code == USAGE_ERROR
    )


def test_settings_include_the_repair_rate(cluster):
    assert "each chunkserver: 20.0 MiB/s" in run("cluster", "set", "--repair-rate", "20M")
    run("cluster", "set", "--out-after", "2h")
    assert json.loads(run("cluster", "set", "--json"))["repair_rate"] == 20 << 20
    assert "each chunkserver: auto" in run("cluster", "set", "--repair-rate", "auto")
    assert json.loads(run("cluster", "set", "--json"))["repair_rate"] is None
    for bad in ("0", "200", "none", "-1M", "fast"):
        refused = CliRunner().invoke(cli, ["cluster", "set", "--repair-rate", bad])
        assert refused.exit_code == USAGE_ERROR
        assert "is not a repair rate" in refused.output


def test_settings_that_cannot_be_read_are_set_again(cluster):
    register = (CLUSTER_SPACE, settings.KEY)
    for value in (b"?", codec.pack((settings.FORMAT, {"out_after": -1.0}))):
        cluster.registers[register] = (value,)
        assert "dfs cluster set --out-after" in run("cluster", "set", fails=Corrupt)
        run("cluster", "set", "--out-after", "2h")
        assert "after 2h" in run("cluster", "set")
    cluster.registers[register] = (codec.pack((settings.FORMAT + 1, {})),)
    run("cluster", "set", "--out-after", "2h", fails=WrongVersion)


NODE1_METADATA = "tcp://127.0.0.1:7400"
NODE1_CHUNK = "tcp://127.0.0.1:7401"
SAME = ("--metadata", NODE1_METADATA, "--chunk", NODE1_CHUNK)


def test_a_replacement_at_the_old_address_gets_a_join_command(cluster):
    cluster.moves = False
    node("replace", "node1", "new", *SAME)
    assert run("cluster", "apply", "--epoch", 2).splitlines()[:2] == [
        "epoch 2: the change has begun",
        "start new now, on its machine: dfs node join new tcp://127.0.0.1:7402 tcp://127.0.0.1:7404 "
        f"--cluster-id {cluster.map.cluster_id.hex()} --dir DIR",
    ]


def test_a_replacement_at_the_old_address_is_waited_for(cluster):
    cluster.down.add(NODE1_CHUNK)
    node("replace", "node1", "new", *SAME)
    message = run("cluster", "apply", "--epoch", 2, "--start-timeout", 0.1, fails=DfsError)
    assert message.startswith("new does not answer")
    assert message.endswith("when the new nodes are running, run: dfs cluster wait")


def test_a_replacement_with_the_same_name_is_a_new_node(cluster):
    node("replace", "node1", "node1", "--same-name", *FAR)
    (edit,) = staged(cluster)
    assert edit.old == edit.node.name == "node1"
    assert edit.node.node_id not in {member.node_id for member in cluster.map.nodes}
