"""`dfs sync`, `cp`, `find` and patterns against a real cluster."""

import json
import os
import subprocess
import sys
from random import Random

import pytest

from dfs.cli.runner import run
from dfs.client.chunks.client import ChunkClient
from dfs.client.filesystem import FileSystem
from tests.support.hosts.terminal import on_terminal
from tests.support.waiting import wait_until
from tests.support.workloads.randomtrees import differences, mutate

pytestmark = [pytest.mark.realtime, pytest.mark.full]


@pytest.fixture
def dfs(shared_cluster, capfdbinary, monkeypatch):
    """Run a command in this process. Returns its output, or its errors if it is to fail."""
    monkeypatch.setenv("DFS_CLUSTER", str(shared_cluster.dir))

    def call(*args, status=0):
        result = run([*map(str, args)])
        out, err = map(os.fsdecode, capfdbinary.readouterr())
        assert result == status, err
        return err if status else json.loads(out) if "--json" in args else out

    return call


@pytest.mark.mount
def test_a_killed_sync_is_finished_by_the_next(shared_cluster, dfs, tmp_path):
    source, random = tmp_path / "source", Random(1)
    mutate(source, random, 60)
    (source / "old").touch()
    dfs("volume", "create", "sync-killed")
    dfs("sync", source, "sync-killed:/")
    mutate(source, random, 20)
    (source / "old").unlink()
    (source / "+large").write_bytes(random.randbytes(9 << 20))
    words = ["sync", "--delete", source, "sync-killed:/"]
    with subprocess.Popen([sys.executable, "-m", "dfs.cli.main", *words, "--bwlimit=10K"]) as child:
        try:
            wait_until(lambda: ".dfs-sync-" in dfs("ls", "sync-killed:/"), 120)
        finally:
            child.kill()
    assert {"old", "+large"} & {*dfs("--timeout=120", "ls", "sync-killed:/").split()} == {"old"}
    dfs("--timeout=120", *words)
    assert dfs(*words, "-v", "--json")["changes"] == []
    mount = shared_cluster.mount("sync-killed", tmp_path / "mount", "--acls")
    try:
        assert differences(source, mount) == []
        (mount / "inner").mkdir()
        assert "overlaps" in dfs("sync", "--delete", mount / "inner", "sync-killed:/", status=1)
        assert "overlaps" in dfs("sync", "sync-killed:/", mount / "inner", status=1)
    finally:
        shared_cluster.umount(mount)
    dfs("fsck", "sync-killed")


@pytest.mark.needs("root")
def test_cp_moves_no_data_within_a_family_of_volumes(dfs, tmp_path, monkeypatch):
    source = tmp_path / "source"
    mutate(source, Random(2), 40)
    (source / "large").write_bytes(Random(2).randbytes(5 << 20))
    dfs("volume", "create", "cp-other")
    monkeypatch.setenv("DFS_KEY_COMMAND", "echo a passphrase for this test")
    dfs("volume", "create", "--encrypt", "cp")
    dfs("sync", source, "cp:/a")
    dfs("snapshot", "create", "cp", "then")
    dfs("volume", "clone", "cp", "cp-clone")
    dfs("rm", "-r", "cp:/a")
    with monkeypatch.context() as patch:
        patch.delattr(ChunkClient, "put_prepared")
        patch.delattr(FileSystem, "read")
        for hop in ("--at=then", "cp:/a", "cp:/b"), ("cp:/b", "cp:/c"), ("cp:/c", "cp-clone:/"):
            totals = dfs("cp", "-rp", "--json", *hop)
            assert totals["bytes_shared"] == totals["bytes"] >= 5 << 20
    assert dfs("cp", "-rp", "--json", "cp-clone:/c", "cp-other:/")["bytes_shared"] == 0
    dfs("sync", "cp-other:/c", tmp_path / "back")
    assert differences(source, tmp_path / "back") == []
    dfs("fsck", "cp-clone")


def test_find_and_glob_patterns_select_matching_paths(dfs, tmp_path):
    sizes = {"a.txt": 1, "[a].txt": 2, ".h.txt": 4, "d/a.txt": 8, "d/e/\udce4.txt": 2048, "z": 0}
    (tmp_path / "d/e").mkdir(parents=True)
    for name, size in sizes.items():
        (tmp_path / name).write_text("x" * size)
    (tmp_path / "link").symlink_to("d")
    os.utime(tmp_path / "z", (0, 0))
    dfs("volume", "create", "globs")
    dfs("sync", tmp_path, "globs:")

    def lines(*args):
        return dfs(*args).replace("globs:", "").splitlines()

    assert lines("ls", "-R", "globs:/d") == ["a.txt", "e", "e/\udce4.txt"]
    assert lines("ls", "globs:/**/?.txt") == ["/a.txt", "/d/a.txt", "/d/e/\udce4.txt"]
    assert lines("ls", "globs:/*/") == ["/d"]
    assert lines("cat", "globs:/[a].txt") == ["xx"]
    assert lines("cat", "globs:/*.txt") == ["xxx"]
    assert "No such file" in dfs("cat", "globs:/*.jpg", status=1)
    assert "several" in dfs("get", "globs:/*.txt", "-", status=1)
    assert dfs("get", "--json", "globs:/*.txt", tmp_path / "d/e")["files"] == 2
    assert lines("find", "globs:", "--size=+2", "--size=-2K") == ["/.h.txt", "/d/a.txt"]
    assert lines("find", "globs:", "--type=d", "--max-depth=1") == ["/", "/d"]
    assert dfs("find", "globs:", "--older=2 days ago", "-0") == "globs:/z\0"
    assert dfs("find", "globs:", "--newer=2 days ago", "--size=0", "--json") == []
    assert [f["size"] for f in dfs("find", "globs:", "--name=a.*", "--json")] == [1, 8]
    assert [tuple(row.values()) for row in dfs("du", "-d1", "globs:", "--json")] == [
        ("globs:/d", 2056, 2, 2),
        ("globs:/", 2063, 7, 3),
    ]
    assert "use -r" in dfs("cp", "globs:/d", "globs:/x", status=1)
    assert "-f replaces" in dfs("cp", "globs:/a.txt", "globs:/z", status=1)
    assert "Not a directory" in dfs("cp", "-f", "globs:/*.txt", "globs:/z", status=1)
    assert "earlier source" in dfs("cp", "-f", "globs:/**/a.txt", "globs:/d/e", status=1)
    dfs("cp", "-f", "globs:/a.txt", "globs:/z")
    assert dfs("cat", "globs:/z") == "x"
    assert "--glob" in dfs("rm", "globs:/*", status=1)
    assert lines("rm", "-rgn", "globs:/d/**") == ["/d/a.txt", "/d/e"]
    dfs("rm", "-rg", "globs:/**")
    assert lines("ls", "globs:") == [".h.txt"]


def test_a_terminal_shows_progress(tmp_path):
    (tmp_path / "a").write_bytes(b"x" * (300 << 10))
    words = "sync", "--bwlimit=100K", str(tmp_path / "a"), str(tmp_path / "b")
    with on_terminal("-m", "dfs.cli.main", *words, env=os.environ) as terminal:
        terminal.expect(r"sync .*/300\.0 KiB")
        assert terminal.finish()[0] == 0
