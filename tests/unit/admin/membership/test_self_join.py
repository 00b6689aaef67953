"""`dfs node format --join`: how an unknown node joins, and which map it stores."""

import pytest
from click.testing import CliRunner

from dfs.admin.membership import self_join
from dfs.cli.commands import cli
from dfs.cluster.changes.edits import Add, Remove, Replace, apply_edits
from dfs.cluster.map import CHUNK, METADATA
from dfs.daemon.datadir import read_map, read_marker
from dfs.disk.real import RealDisk
from dfs.errors import ConfigError, Unreachable
from dfs.version import VERSION
from tests.support.clusters.fakecluster import FakeCluster


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    made = FakeCluster(4)
    made.patch(monkeypatch, "dfs.admin.membership.members")
    monkeypatch.setattr(self_join, "_POLL", 0.001)
    (tmp_path / "cluster.json").write_text("{}")
    (tmp_path / "map").write_bytes(made.map.encode())
    return made


@pytest.fixture
def format_(tmp_path):
    """Run the command as the named pod, and return its output or its error."""

    def run(name, role="chunkserver", *more, data=None):
        command = ["node", "format", "--new", f"--cluster-map={tmp_path}/map", f"--name={name}",
                   f"--role={role}", f"--data={data or tmp_path / name}",
                   f"--join=tcp://{name}.svc:7402", *more]  # fmt: skip
        result = CliRunner().invoke(cli, command)
        return result.output if result.exception is None else result.exception

    return run


@pytest.mark.full
def test_a_node_that_the_cluster_does_not_know_joins_and_waits_for_its_share(
    cluster, format_, tmp_path
):
    assert "made" in format_("chunks-4", "chunkserver", "--host=m4", "--zone=north")
    node = cluster.map.node(5)
    assert (node.name, node.zone, node.host) == ("chunks-4", "north", "m4")
    assert (node.metadata_addr, node.chunk_addr) == ("", "tcp://chunks-4.svc:7402")
    assert (cluster.map.out(METADATA), cluster.map.out(CHUNK)) == ((), (5,))
    assert read_map(tmp_path / "chunks-4/map") == cluster.map
    assert read_marker(tmp_path / "chunks-4", CHUNK).number == 5
    # After a restart of the pod, the cluster is not contacted.
    before = list(cluster.asked)
    assert "already formatted for chunks-4" in format_("chunks-4")
    assert cluster.asked == before
    # Without a zone label, the node takes the zone of its host, or a new one.
    assert "made" in format_("meta-4", "metadata", "--host=m4", "--zone=")
    assert cluster.map.node(6).zone == "north"
    assert cluster.map.out(METADATA) == (6,)
    assert "made" in format_("meta-5", "metadata", "--zone=")
    assert cluster.map.node(7).zone == cluster.map.node(7).host == "meta-5.svc"


@pytest.mark.parametrize("done", range(3))
def test_a_node_that_was_killed_while_joining_resumes(
    cluster, format_, monkeypatch, tmp_path, done
):
    """`done` is the number of files that the node had written to its data directory."""
    rename, left = RealDisk.rename, [None] * done

    def until_killed(*names):
        if not left:
            raise KeyboardInterrupt
        left.pop()
        rename(*names)

    with monkeypatch.context() as patched:
        patched.setattr(RealDisk, "rename", until_killed)
        assert ("made" in str(format_("chunks-4"))) == (done == 2)
    assert ("already" if done == 2 else "made") in str(format_("chunks-4"))
    assert [n.number for n in cluster.map.nodes if n.name == "chunks-4"] == [5]
    assert read_map(tmp_path / "chunks-4/map") == cluster.map
    assert read_marker(tmp_path / "chunks-4", CHUNK).number == 5


def test_a_node_that_left_does_not_return_with_its_old_disk_but_with_a_new_one(
    cluster, format_, tmp_path
):
    assert "made" in format_("node4")  # one that the first map has
    leaving = apply_edits(cluster.map, [Remove("node4")])
    while leaving.transition is not None:
        leaving = leaving.step(METADATA if leaving.phase(METADATA) else CHUNK)
    cluster.map = leaving
    (tmp_path / "node4/map").write_bytes(leaving.encode())  # as its daemon has learned
    refused = format_("node4")
    assert isinstance(refused, ConfigError)
    assert "was removed from the cluster" in str(refused)
    assert "made" in format_("node4", data=tmp_path / "new")
    assert [n.number for n in cluster.map.nodes if n.name == "node4"] == [5]


def test_a_node_joins_during_a_change(cluster, format_):
    cluster.moves = False
    cluster.map = apply_edits(cluster.map, [Remove("node4")])
    assert "chunks-4 has joined" in format_("chunks-4")
    assert cluster.map.leaving == (4,)


def test_a_node_joins_after_the_change_while_release_0_3_runs(cluster, format_):
    cluster.answers["node.status"] = ({"version": "0.3.0"},)
    stable = cluster.map
    cluster.map = apply_edits(stable, [Remove("node4")])
    looks = []

    def answer(*_):
        looks.append(1)
        if len(looks) == 3:  # the change has ended
            while cluster.map.transition is not None:
                cluster.map = cluster.map.step(METADATA if cluster.map.phase(METADATA) else CHUNK)
        return (cluster.map.encode(),)

    cluster.answers["map.get"] = answer
    output = format_("chunks-4")
    assert "joins after the change that is under way" in output
    assert "chunks-4 has joined" in output


def test_only_nodes_of_the_first_map_are_formatted_before_the_cluster_answers(
    cluster, format_, monkeypatch
):
    def nobody(*_, **__):
        raise Unreachable("nobody answers")

    monkeypatch.setattr("dfs.admin.membership.members.reached", nobody)
    assert "made" in format_("node1")
    assert isinstance(format_("node5"), Unreachable)
    assert cluster.proposed == []


@pytest.mark.full
@pytest.mark.parametrize("role", ["metadata", "chunkserver"])
def test_an_empty_member_on_another_host_gives_up_its_old_disk(cluster, format_, tmp_path, role):
    def start(host):
        options = "--relocate", f"--host={host}", f"--zone=zone-{host}"
        return str(format_("pod", role, *options, data=tmp_path / host))

    cluster.answers["node.status"] = ({"version": VERSION, "problems": ()},)
    assert "made" in start("old")
    assert "still runs on old" in start("new")
    cluster.down = {"tcp://pod.svc:7402"}
    if role == "metadata":
        cluster.down |= (others := {cluster.address("node3"), cluster.address("node4")})
        assert "has no majority" in start("new")
        cluster.down -= others
    assert len(cluster.proposed) == 1
    assert "made" in start("new")
    (node,) = (node for node in cluster.map.nodes if node.name.startswith("pod"))
    assert (node.host, node.zone, node.number) == ("new", "zone-new", 5 + (role == "metadata"))


@pytest.mark.full
def test_a_replacement_whose_vote_is_needed_is_not_replaced_again(cluster, format_):
    three = FakeCluster(3).map
    pod = self_join.JoiningNode("pod", METADATA, "tcp://pod.svc:7402", host="old").node(three)
    spare = self_join.JoiningNode("spare", CHUNK, "tcp://spare:1").node(three)
    cluster.down = {pod.metadata_addr, cluster.address("node1")}
    cluster.map = apply_edits(three, [Replace("node1", pod), Add(spare)])
    cluster.answers["node.status"] = ({"version": VERSION, "problems": ()},)
    assert "made" in format_("pod", "metadata", "--relocate", "--host=new")
    assert cluster.proposed == []


@pytest.mark.full
def test_a_node_that_joins_a_misspelled_zone_warns(cluster, format_):
    zone = cluster.map.node(1).zone
    output = format_("chunks-4", "chunkserver", f"--zone={zone.upper()}")
    assert f"the zones {zone.upper()!r} and {zone!r} differ only in case" in output
