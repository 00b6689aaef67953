"""Nothing has format 6 before the switch, and release 0.5 does no harm afterwards."""

import contextlib
import json
from random import Random

import pytest

from dfs.version import VERSION
from tests.integration.releases.upgraded_site import (
    WAIT,
    UpgradedSite,
    allows_format_6,
    paged_chunks,
    write_as_database,
)
from tests.support.clusters.mixedversions import ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

OLD, BEFORE, AFTER = (Random(seed).randbytes(2 << 20) for seed in range(3))
REFUSAL = f"this client runs dfs 0.5.0, but the cluster runs dfs {VERSION}"


@contextlib.contextmanager
def created_by(tree, base, nodes=1):
    cluster = UpgradedSite(base, "old", nodes)
    cluster.tree = tree
    try:
        yield cluster.init().up()
    finally:
        cluster.tree = ROOT
        cluster.destroy()


def why_it_exits(cluster, role, tree):
    """Restart a daemon of node3 with a release that must not run, and then with this one."""
    cluster.kill("node3", [role])
    logged = len(cluster.log("node3", role))
    with cluster.using(tree):
        assert cluster.dfs("cluster", "up", "--dir", cluster.dir, "node3", check=False).returncode
    reason = cluster.log("node3", role)[logged:]
    cluster.up("node3")
    return reason


def check_older_clients(cluster, tree, base):
    stored = paged_chunks(cluster)
    (base / "backups").mkdir()
    cluster.dfs("backup", "add", "plain", "--to", base / "backups")
    cluster.dfs("backup", "run")
    cluster.dfs("snapshot", "create", "plain", "kept")
    with cluster.using(tree):
        (base / "refused").mkdir()
        for command in (
            ("cat", "plain:/before"),
            ("cat", "--at", "kept", "plain:/after"),
            ("mount", "plain", base / "refused"),
            ("mount", "--survive", "--exclusive", "--hard", "plain", base / "refused"),
            ("volume", "set", "--copies", "3", "coded"),
            ("fsck", "--repair", "coded"),
        ):
            done = cluster.dfs(*command, check=False)
            assert done.returncode
            assert REFUSAL in done.stderr
        assert "upgrade dfs" in cluster.refused("backup", "check", "plain")
    assert paged_chunks(cluster) >= stored


def check_older_daemons(cluster, tree):
    assert "upgrade this node" in why_it_exits(cluster, "metadata", tree)
    assert "has format 2" in why_it_exits(cluster, "chunkserver", tree)
    # A directory that was formatted after the switch has the first format until its first start.
    marker = cluster.dir / "node3/chunks/MARKER"
    marker.write_text(json.dumps(json.loads(marker.read_text()) | {"format": 1}))
    assert "node3 runs an older release" in why_it_exits(cluster, "chunkserver", tree)
    assert json.loads(marker.read_text())["format"] == 2


@pytest.mark.mount
def test_a_cluster_of_release_05_gets_format_6_at_the_command(
    seoul, released_with_fences, tmp_path
):
    old, stream = released_with_fences, tmp_path / "stream"
    seoul.dfs("volume", "create", "sent")
    wait_until(lambda: allows_format_6(seoul, "sent"), WAIT, seoul.logs)
    write_as_database(seoul, "sent", "after", AFTER)
    seoul.dfs("send", "sent", "-o", stream)
    with created_by(old, tmp_path, nodes=3) as cluster:
        cluster.dfs("volume", "create", "plain")
        cluster.dfs("volume", "create", "coded", "--erasure", "2+1")
        write_as_database(cluster, "plain", "old", OLD)
        for node in ("node1", "node2"):
            cluster.exchange(node, ROOT)
        for role, obstacle in (("metadata", "node3"), ("chunkserver", "chunkserver node3")):
            assert f"because {obstacle} runs an older release" in cluster.refused("kv", "upgrade")
            cluster.kill("node3", [role])
            cluster.up("node3")

        write_as_database(cluster, "plain", "before", BEFORE)
        assert "run `dfs cluster upgrade`" in cluster.refused("receive", "sent", "-i", stream)
        assert not paged_chunks(cluster)
        for tree in (old, ROOT):  # The refused commands have left the way back open.
            cluster.exchange("node1", tree)

        with cluster.using(old), cluster.mounted("plain") as where, cluster.using(ROOT):
            assert "runs dfs 0.5.0" in cluster.refused("kv", "upgrade")
            cluster.dfs("kv", "upgrade", "--force")
            wait_until(lambda: allows_format_6(cluster, "coded"), WAIT, cluster.logs)
            assert not allows_format_6(cluster, "plain")
            assert (where / "before").read_bytes() == BEFORE
        wait_until(lambda: allows_format_6(cluster, "plain"), WAIT, cluster.logs)
        for volume in ("plain", "coded"):
            write_as_database(cluster, volume, "after", AFTER)
        assert paged_chunks(cluster)
        cluster.dfs("receive", "sent", "-i", stream)

        check_older_clients(cluster, old, tmp_path)
        check_older_daemons(cluster, old)
        assert cluster.read("plain") == {"old": OLD, "before": BEFORE, "after": AFTER}
        assert cluster.read("coded") == cluster.read("sent") == {"after": AFTER}
        for volume in ("plain", "coded"):
            cluster.assert_sound(volume)
        assert not any(" is bad" in cluster.log(node, "chunkserver") for node in cluster.nodes)


def test_a_volume_waits_for_the_upgrade_of_its_mirror(seoul, released_with_fences, tmp_path):
    for volume in ("mirrored", "alone"):
        seoul.dfs("volume", "create", volume)
        wait_until(lambda v=volume: allows_format_6(seoul, v), WAIT, seoul.logs)
    with created_by(released_with_fences, tmp_path) as mirror:
        seoul.add("mirror", "mirrored", mirror)
        wait_until(lambda: not allows_format_6(seoul, "mirrored"), WAIT, seoul.logs)
        assert allows_format_6(seoul, "alone")
        shown = seoul.json("cluster", "upgrade")
        assert shown["finished"]
        assert [(x["volume"], x["release"], x["has_newest_format"]) for x in shown["peers"]] == [
            ("mirrored", "0.5.0", False)
        ]
        mirror.exchange("node1", ROOT)
        seoul.wait("mirror", "mirrored")
        assert not allows_format_6(seoul, "mirrored")
        assert mirror.json("cluster", "upgrade")["format"] == 4
        wait_until(lambda: allows_format_6(seoul, "mirrored"), WAIT, seoul.logs)
