"""Commands print the JSON fields that the reference lists, and show progress on a terminal."""

import json
import re

import pytest
from manual.pages import ROOT

from tests.support.clusters.localcluster import LocalCluster, free_ports
from tests.support.hosts.terminal import on_terminal

pytestmark = pytest.mark.full

REFERENCE = (ROOT / "docs/reference/json.md").read_text().partition("## Other commands")[2]
WITHOUT_DELAY = """
import threading
from dfs.cli import main
from dfs.cli.display import progress_line
progress_line.DELAY = 0
threading.Timer.cancel = lambda _: None  # even the shortest work shows its line
main.main()
"""


def result(cluster, command, *args, status=0):
    """Run a command with `--json`, and compare its fields with its row in the reference."""
    done = cluster.dfs(*command.split(), *args, "--json", check=False, timeout=300)
    assert done.returncode == status, done.stderr
    found = json.loads(done.stdout)
    (row,) = re.findall(rf"^\|[^|\n]*`{command}`[^|\n]*\|(.*)", REFERENCE, re.MULTILINE)
    fields = re.findall(r"`(\w+)`", re.sub(r"\(.*?\)", "", row))
    assert set(found[0] if isinstance(found, list) else found) == set(fields)
    return found


def with_progress(cluster, pattern, *args):
    """Run a command on a terminal, which must show `pattern`; return standard output."""
    with on_terminal("-c", WITHOUT_DELAY, *args, env=cluster.env) as terminal:
        terminal.expect(pattern)
        status, output = terminal.finish()
    assert status == 0, terminal.text
    return output


def test_cluster_commands_print_the_documented_fields(tmp_path):
    c = LocalCluster(tmp_path, nodes=2)
    try:
        result(c, "cluster init", "--dir", c.dir, "--nodes", 2, "--base-port", free_ports(4))
        assert result(c, "cluster up") == {"nodes": c.nodes}
        assert result(c, "cluster bootstrap") == {"created": False}
        assert result(c, "cluster node staged") == {"changes": [], "epoch": None}
        result(c, "cluster node weight", "--role", "chunk", "node1", 2)
        assert result(c, "cluster node reset") == {"discarded": True}
        epoch = result(c, "cluster node place", "--rack", "r9", "node1")["epoch"]
        assert result(c, "cluster apply", "--epoch", epoch)["epoch"] == epoch
        waited = json.loads(with_progress(c, "changing the cluster", "cluster", "wait", "--json"))
        assert waited["complete"]
        assert result(c, "cluster map --update") == {"epoch": waited["epoch"]}
        result(c, "cluster map --output", tmp_path / "map")
        where = "--cluster-map", tmp_path / "map", "--data", tmp_path / "chunks"
        assert result(c, "node format", *where, "--name", "node1", "--role", "chunkserver")[
            "created"
        ]
        invited = result(c, "cluster invite", "node2")
        assert invited["command"] == f"dfs node join node2 {invited['invitation']}"
        assert str(c.dir / "credential.pem") in result(c, "cluster credential rotate")["files"]
        assert result(c, "cluster down", "node2") == {"nodes": ["node2"]}
        plan = result(c, "cluster recover", "--dry-run", "node1")
        assert (plan["recovered"], plan["survivors"]) == (False, ["node1"])
    finally:
        c.destroy()


def test_user_volume_and_maintenance_commands_print_the_documented_fields(
    seoul, tmp_path, monkeypatch
):
    for name in ("old", "new"):
        (tmp_path / name).write_text(name)
    monkeypatch.setitem(seoul.env, "DFS_KEY_FILE", str(tmp_path / "old"))
    made = result(seoul, "volume create", "--encrypt", "v")
    result(seoul, "volume rekey", "v", "--new-key-file", tmp_path / "new")
    result(seoul, "user add", "ann", "-o", tmp_path / "ann.dfs")
    assert result(seoul, "user grant", "ann", "v:ro")["volumes"] == {"v": "ro"}
    result(seoul, "user rotate", "ann", "-o", tmp_path / "ann.dfs")
    assert result(seoul, "user revoke", "ann")["deleted"]
    seoul.dfs("user", "add", "bob", "-o", tmp_path / "bob.dfs")
    assert result(seoul, "user delete", "bob")["deleted"]
    assert "bob" not in seoul.dfs("user", "ls").stdout
    assert [node["name"] for node in result(seoul, "node list")] == seoul.nodes
    assert seoul.dfs("cluster", "node", "ls").stdout.splitlines()[1].startswith("node1 ")
    seoul.dfs("snapshot", "create", "v", "one")
    assert result(seoul, "snapshot delete", "v", "absent", "one", status=1)["deleted"] == ["one"]
    assert result(seoul, "volume delete", "--yes", "v")["id"] == made["id"]
    assert result(seoul, "gc pause") == {"paused": True, "unreachable": []}
    assert not result(seoul, "gc resume")["paused"]
    result(seoul, "node workers", "node1", "--run", "scrub")
    assert result(seoul, "node ok-to-stop", *seoul.nodes, status=1)["objections"]


@pytest.mark.mount
def test_mount_commands_print_the_documented_fields(seoul, tmp_path):
    seoul.dfs("volume", "create", "mounted")
    seoul.mounts.append(tmp_path)
    pid = result(seoul, "mount", "mounted", tmp_path)["pid"]
    assert pid == seoul.pid("mount", "mounted")
    assert result(seoul, "umount", tmp_path) == {"mountpoint": str(tmp_path)}


@pytest.mark.parametrize("kind", ["mirror", "site"])
def test_replication_commands_print_the_documented_fields(seoul, busan, kind):
    seoul.dfs("volume", "create", kind)
    result(seoul, f"{kind} add", kind, "busan", "--to", busan.dir)
    assert result(seoul, f"{kind} pause", kind)["paused"]
    assert not result(seoul, f"{kind} resume", kind)["paused"]
    output = with_progress(seoul, "1 transfers complete", kind, "wait", kind, "--json")
    assert json.loads(output) == {"volume": kind, "peers": ["busan"]}
    if kind == "mirror":
        result(seoul, "mirror demote", kind)
        result(busan, "mirror promote", kind)
    else:
        result(seoul, "site link", kind, "--with", busan.dir)
    assert result(seoul, f"{kind} remove", kind, "busan")["peer"] == "busan"


def test_commands_on_trees_count_their_work(seoul, tmp_path):
    for i in range(20):
        (tmp_path / str(i)).write_bytes(bytes([i + 1]) * 200_000)
    seoul.dfs("volume", "create", "tree")
    seoul.dfs("put", "-r", tmp_path, "tree:/d")
    seoul.dfs("snapshot", "create", "tree", "all")
    assert "sound" in with_progress(seoul, r"checking tree: \d+ chunks", "fsck", "tree")
    with_progress(seoul, "measuring tree:/d: 20 files", "du", "tree:/d")
    assert with_progress(seoul, "removing tree:/d: 21 files", "rm", "-r", "tree:/d") == ""
    with_progress(seoul, "restoring tree:/d: 20 files", "restore", "tree:/d", "--at", "all")
