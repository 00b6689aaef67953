"""An encrypted volume on a real cluster: what is on the disks, and who can read it."""

import contextlib
import json
import os
import random
import signal

import pytest

from dfs.mounts.serving import servers_of
from tests.support.clusters.localcluster import LocalCluster
from tests.support.clusters.replicas import complete_replicas

pytestmark = pytest.mark.mount
PHRASE = b"the cat sat on the mat and nobody else may know. "


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    c = LocalCluster(tmp_path_factory.mktemp("encryption"))
    try:
        yield c.init().up()
    finally:
        c.destroy()


def on_disks(cluster, phrase):
    """The servers' files that contain a phrase in plain text."""
    files = (path for path in cluster.dir.glob("node*/**/*") if path.is_file())
    found = []
    for path in files:
        with contextlib.suppress(FileNotFoundError):  # The running servers replace their files.
            if phrase in path.read_bytes():
                found.append(str(path))
    return found


def test_file_data_is_unreadable_without_the_key(cluster, tmp_path):
    key = tmp_path / "vault.key"
    key.write_text("correct horse battery staple\n")
    assert "DFS_KEY_FILE" in cluster.refused("volume", "create", "--encrypt", "vault")
    cluster.env["DFS_KEY_FILE"] = str(key)
    cluster.dfs("volume", "create", "--encrypt", "--no-compress", "vault")
    cluster.dfs("volume", "create", "--no-compress", "open")

    rnd = random.Random(1)
    large = PHRASE * 50_000
    files = {
        "small": PHRASE,
        "middle": PHRASE * 300,
        "large": large,
        "noise": rnd.randbytes(200_000),
    }
    where = cluster.mount("vault", tmp_path / "m")
    for name, data in files.items():
        (where / name).write_bytes(data)
    with (where / "small").open("r+b") as file:  # an overwrite in the middle, and an append
        file.seek(4)
        file.write(b"dog")
        file.seek(0, 2)
        file.write(PHRASE)
    files["small"] = PHRASE.replace(b"cat", b"dog") + PHRASE
    cluster.umount(where)
    assert on_disks(cluster, PHRASE[8:40]) == []
    (tmp_path / "f").write_bytes(PHRASE)
    cluster.dfs("put", tmp_path / "f", "open:/f")
    assert on_disks(cluster, PHRASE[8:40]) != []  # this shows that the search can find plain text

    for name, data in files.items():
        cluster.dfs("get", f"vault:/{name}", tmp_path / name)
        assert (tmp_path / name).read_bytes() == data
    complete_replicas(cluster, "vault")
    assert cluster.dfs("fsck", "--all-copies", "vault").returncode == 0

    del cluster.env["DFS_KEY_FILE"]
    assert "this volume is encrypted: set DFS_KEY_FILE" in cluster.refused("cat", "vault:/small")
    assert "this volume is encrypted: set DFS_KEY_FILE" in cluster.refused("mount", "vault", where)
    cluster.env["DFS_KEY_COMMAND"] = "echo wrong"
    assert "this is not the volume's key" in cluster.refused("cat", "vault:/small")
    cluster.env["DFS_KEY_COMMAND"] = f"cat {key}"
    other = tmp_path / "other.key"
    other.write_text("another")
    cluster.dfs("volume", "rekey", "--new-key-file", other, "vault")
    assert "this is not the volume's key" in cluster.refused("cat", "vault:/small")
    cluster.env["DFS_KEY_COMMAND"] = "echo another"
    cluster.dfs("snapshot", "create", "vault", "then")
    cluster.dfs("rm", "vault:/noise")
    assert cluster.dfs("cat", "--at", "then", "vault:/noise", text=False).stdout == files["noise"]
    assert cluster.dfs("cat", "vault:/small", text=False).stdout == files["small"]
    cluster.dfs("volume", "clone", "vault", "copy")
    assert cluster.dfs("cat", "copy:/small", text=False).stdout == files["small"]


@pytest.mark.full
def test_commands_keep_the_present_settings_and_fail_before_they_change_any(cluster, tmp_path):
    def settings():
        found = json.loads(cluster.dfs("volume", "list", "--json").stdout)
        (safe,) = (volume for volume in found if volume["name"] == "safe")
        return safe["params"].get("history"), safe["quota_files"], safe["copies"]

    (new := tmp_path / "new.key").write_bytes("second\r\n".encode("utf-16"))
    cluster.env["DFS_KEY_COMMAND"] = "echo first"
    cluster.dfs("volume", "create", "--encrypt", "safe")
    cluster.dfs("put", new, "safe:/f")
    cluster.dfs("snapshot", "create", "safe", "then")
    cluster.dfs("volume", "rekey", "--new-key-file", new, "safe")
    assert "not the volume's key" in cluster.refused("cat", "--at", "then", "safe:/f")
    cluster.refused("volume", "set", "--history", "none", "--copies", "2", "safe")
    assert settings() == (None, None, 3)
    cluster.dfs("volume", "set", "--history", "none", "safe")  # needs no key
    cluster.env["DFS_KEY_COMMAND"] = "echo second"
    cluster.dfs("volume", "set", "--quota-files", "2", "--copies", "2", "safe")
    for command in ("restore -f safe:/f --at then", "snapshot rollback safe then"):
        assert "dfs volume set --copies 2 safe" in cluster.dfs(*command.split()).stderr
    assert settings() == ("none", 2, 2)


@pytest.mark.full
def test_the_grant_of_a_deleted_volume_is_not_listed_as_one(cluster, tmp_path):
    def granted():
        (alice,) = json.loads(cluster.dfs("user", "list", "--json").stdout)
        return alice["volumes"], alice["deleted_volumes"]

    cluster.dfs("volume", "create", "shared")
    cluster.dfs("user", "add", "alice", "--grant", "shared:rw", "-o", tmp_path / "alice.dfs")
    cluster.dfs("volume", "delete", "--yes", "shared")
    cluster.dfs("volume", "create", "shared")
    assert granted() == ({}, {"shared": "rw"})
    cluster.dfs("user", "grant", "alice", "shared:ro")
    assert granted() == ({"shared": "ro"}, {})


@pytest.mark.full
@pytest.mark.mount
def test_a_surviving_mount_needs_no_key_after_a_kill(cluster, tmp_path, monkeypatch):
    old, new, pid_file = tmp_path / "old.key", tmp_path / "new.key", tmp_path / "pid"
    old.write_text("old")
    new.write_text("new")
    monkeypatch.delitem(cluster.env, "DFS_KEY_COMMAND", raising=False)
    monkeypatch.setitem(cluster.env, "DFS_KEY_FILE", str(old))
    cluster.dfs("volume", "create", "--encrypt", "surviving")
    mount = cluster.mount("surviving", tmp_path / "mount", "--survive", "--pid-file", pid_file)
    cluster.dfs("volume", "rekey", "--new-key-file", new, "surviving")
    old.unlink()
    (server,) = servers_of(int(pid_file.read_text()))
    os.kill(server, signal.SIGKILL)
    (mount / "file").write_text("written after the kill")
    cluster.umount(mount)
    monkeypatch.setitem(cluster.env, "DFS_KEY_FILE", str(new))
    assert cluster.dfs("cat", "surviving:/file").stdout == "written after the kill"
