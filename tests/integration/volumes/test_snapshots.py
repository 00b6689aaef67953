"""Snapshots and clones by the command line, with real processes."""

import json
import os
import time

import pytest

from dfs.cli.runner import run

pytestmark = pytest.mark.realtime


@pytest.fixture
def dfs(shared_cluster, monkeypatch, capfd):
    """Commands in this process, which saves most of their time: (status, stdout, stderr)."""
    monkeypatch.setenv("DFS_CLUSTER", shared_cluster.env["DFS_CLUSTER"])

    def run_command(*args, status=0):
        capfd.readouterr()
        ended = run([*map(str, args)])
        out, err = capfd.readouterr()
        assert ended == status, err
        return err if status else out

    return run_command


def test_a_snapshot_is_created_used_and_deleted(dfs, tmp_path):
    def names():
        return [s["name"] for s in json.loads(dfs("snapshot", "list", "--json", "v"))]

    note = tmp_path / "note"
    dfs("volume", "create", "--quota-files", "100", "v")
    note.write_text("before")
    dfs("put", note, "v:/note")
    made = json.loads(dfs("snapshot", "create", "--json", "v", "first"))
    assert (made["volume"], made["name"]) == ("v", "first")
    assert made["made_by"].startswith("dfs snapshot create on ")
    note.write_text("after")
    dfs("put", "-f", note, "v:/note")
    assert "created snapshot 20" in dfs("snapshot", "create", "v")
    assert "first" in dfs("snapshot", "list", "v")
    assert len(names()) == 2

    dfs("volume", "clone", "--snapshot", "first", "v", "then")
    dfs("volume", "clone", "v", "now")
    assert dfs("cat", "--at", "first", "v:/note") == "before"
    dfs("volume", "clone", "--snapshot", "a", "--at", "b", "v", "x", status=2)
    refused = dfs("volume", "delete", "--yes", "v", status=1)
    assert "2 snapshots" in refused
    assert "--force" in refused
    assert "no snapshot 'absent'" in dfs("snapshot", "delete", "v", "absent", "first", status=1)
    assert len(names()) == 1
    dfs("volume", "delete", "--yes", "--force", "v")
    assert dfs("cat", "then:/note") == "before"
    assert dfs("cat", "now:/note") == "after"
    assert json.loads(dfs("volume", "info", "--json", "then"))["quota_files"] == 100
    dfs("volume", "delete", "--yes", "then")  # as in scripts that predate snapshots


@pytest.mark.full
@pytest.mark.mount
def test_a_mounted_volume_is_rolled_back_only_with_force(shared_cluster, dfs, tmp_path):
    cluster = shared_cluster
    dfs("volume", "create", "w")
    where = cluster.mount("w", tmp_path / "m")
    (where / "file").write_text("before")
    dfs("snapshot", "create", "--sync", "w", "s")
    (where / "file").write_text("after, and longer")
    (where / "new").mkdir()
    refused = dfs("snapshot", "rollback", "w", "s", status=1)
    assert str(where) in refused
    assert "--force" in refused
    result = json.loads(dfs("snapshot", "rollback", "--force", "--json", "w", "s"))
    deadline = time.monotonic() + 20
    while os.listdir(where) != ["file"] and time.monotonic() < deadline:
        time.sleep(0.1)
    assert os.listdir(where) == ["file"]
    assert (where / "file").read_text() == "before"
    (where / "newer").write_text("works")
    cluster.umount(where)
    dfs("snapshot", "rollback", "w", result["before"])
    assert dfs("cat", "w:/file") == "after, and longer"

    cluster.mount("w", where, "--exclusive", "--writeback-cache")
    with (where / "kept back").open("wb") as file:
        file.write(b"k" * 300_000)
        file.flush()
        made = dfs("snapshot", "create", "--sync", "--json", "w", "last")
        assert json.loads(made)["not_synced"] == []
        assert dfs("cat", "--at", "last", "w:/kept back") == "k" * 300_000
