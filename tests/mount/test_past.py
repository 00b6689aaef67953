"""A volume's history on a real cluster, through commands, programs and a mount."""

import errno
import fcntl
import json
import mmap
import os
import subprocess
import time

import pytest
from click.testing import CliRunner

import dfs.blocking
from dfs.base.formatting import local_time
from dfs.base.ids import HISTORY_INO
from dfs.cli.commands import cli
from dfs.cli.common.invocation import explain
from dfs.client.history.restore_points import reference
from dfs.client.history.timespec import utc_name
from dfs.client.registry import create_volume
from tests.unit.client.history.support import ONLY_OURS, keep

pytestmark = pytest.mark.mount
BIG = os.urandom(300_000)


@pytest.fixture(scope="module")
def photos(shared_cluster):
    """A volume that was changed since its state `first`; returns (cluster, that state)."""
    cluster = shared_cluster
    cluster.ask(lambda c: create_volume(c, "photos", ONLY_OURS))
    path = cluster.dir / "cluster.json"
    with dfs.blocking.open_volume(path, "photos") as volume:
        volume.mkdir("docs")
        volume.write_bytes("docs/big", BIG)
        volume.write_text("docs/note", "one")
    first = cluster.ask(lambda c: keep(c, "photos", made_by=("dfs put",)))
    cluster.ask(lambda c: keep(c, "photos", "release"))
    with dfs.blocking.open_volume(path, "photos") as volume:
        volume.write_text("docs/note", "two")
        volume.remove("docs/big")
    return cluster, first


class Command:
    """`dfs ...` in this process, which spares its start-up."""

    def __init__(self, cluster):
        self._env = {"DFS_CLUSTER": str(cluster.dir / "cluster.json")}

    def __call__(self, *args):
        """Run the command, and return its output."""
        result = CliRunner().invoke(cli, [*map(str, args)], env=self._env, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result.stdout

    def refused(self, *args):
        """Run a command that must fail, and return its error message."""
        result = CliRunner().invoke(cli, [*map(str, args)], env=self._env)
        (line,) = explain(result.exception)
        return line


@pytest.mark.kernel_transport("expensive, and does not depend on the transport")
def test_commands_read_a_volume_as_it_was(photos, tmp_path):
    cluster, first = photos
    run, then = Command(cluster), reference(first)
    assert run("cat", "photos:/docs/note") == "two"
    assert run("cat", "--at", then, "photos:/docs/note") == "one"
    assert run("cat", "--at", "release", "photos:/docs/note") == "one"
    assert run("ls", "--at", then, "photos:/docs").split() == ["big", "note"]
    output = json.loads(run("stat", "--json", "--at", then, "photos:/docs/big"))
    assert output["size"] == len(BIG)
    assert f"{len(BIG) / 1024:.0f} KiB" in run("du", "--at", then, "photos:/")
    run("get", "-r", "--at", "now", "photos:/docs", tmp_path / "docs")
    assert (tmp_path / "docs/big").read_bytes() == BIG
    output = run.refused("cat", "--at", "2001-01-01", "photos:/docs/note")
    assert "volume photos has no restore point at or before" in output
    with dfs.blocking.open_volume(cluster.dir / "cluster.json", "photos", at="release") as volume:
        assert volume.read_text("docs/note") == "one"


def test_a_mount_of_an_earlier_state_is_read_only(photos, tmp_path):
    cluster, first = photos
    where = tmp_path / "then"
    where.mkdir()
    output = cluster.dfs("mount", "--at", reference(first), "photos", where).stdout
    cluster.mounts.append(where)
    try:
        assert f"photos as of {local_time(first.time)} is mounted" in output
        assert (where / "docs/big").read_bytes() == BIG
        assert sorted(os.listdir(where / "docs")) == ["big", "note"]
        assert os.statvfs(where).f_flag & os.ST_RDONLY
        with pytest.raises(OSError, match="Read-only") as refused:
            (where / "new").touch()
        assert refused.value.errno == errno.EROFS
    finally:
        cluster.umount(where)


def test_versions_are_listed_compared_and_restored(photos):
    cluster, first = photos
    run = Command(cluster)
    log = run("log", "photos:/docs/note").splitlines()
    assert [line.split()[0] for line in log] == ["now", local_time(first.time).split()[0]]
    assert "changed" in log[0]
    assert "unchanged since" in log[1]
    output = json.loads(run("log", "--json", "photos:/docs/big"))
    assert [version["what"] for version in output] == [["removed"], ["oldest"]]
    assert (output[1]["size"], output[0]["kept"], output[1]["kept"]) == (len(BIG), False, True)
    then = reference(first)
    for to in ((), ("--to", "now")):
        assert run("diff", "photos", "--from", then, *to).splitlines() == [
            "removed     /docs/big",
            "changed     /docs/note",
        ]
    output = run("restore", "photos:/docs/big", "--at", then)
    assert output == f"restored photos:/docs/big as of {local_time(first.time)}: 1 file, 293 KiB\n"
    with dfs.blocking.open_volume(cluster.dir / "cluster.json", "photos") as volume:
        assert volume.read_bytes("docs/big") == BIG
    assert run.refused("restore", "photos:/docs", "--at", then) == (
        "photos:/docs exists already: -f replaces it, --to restores to another place"
    )
    run("mkdir", "photos:/old")
    args = ("--at", "release", "--to", "photos:/old", "--json")
    output = json.loads(run("restore", "photos:/docs", *args))
    assert time.time_ns() > output.pop("time_ns") > first.time
    assert output == {
        "path": "photos:/old/docs",
        "files": 2,
        "directories": 1,
        "bytes": len(BIG) + 3,
    }
    assert run.refused("restore", "photos:/docs/bgi", "--at", then) == (
        f"photos:/docs/bgi does not exist in the restore point of {local_time(first.time)}:"
        " `dfs log photos:/docs/bgi` shows when it existed"
    )
    assert run("cat", "photos:/old/docs/note") == "one"
    run("restore", "-f", "photos:/docs", "--at", then)
    assert run("cat", "photos:/docs/note") == "one"
    output = json.loads(run("diff", "photos", "--from", then, "--json"))
    made = ["/old", "/old/docs", "/old/docs/big", "/old/docs/note"]
    assert [(change["what"], change["path"]) for change in output] == [("created", p) for p in made]
    run("fsck", "photos")


def test_mounts_show_history_in_a_hidden_directory(photos, tmp_path):
    cluster, first = photos
    where = cluster.mount("photos", tmp_path / "live", "--snapshots")
    try:
        past, time = where / ".snapshots", utc_name(first.time)
        assert ".snapshots" not in os.listdir(where)
        (where / "doomed").mkdir()
        subprocess.run(["cp", "-a", past / time / "docs", where / "doomed"], check=True)
        assert (where / "doomed/docs/big").read_bytes() == BIG
        assert {time, "release"} <= {*os.listdir(past)}
        listed = subprocess.run(
            ["find", past / "release", "-printf", "%P %s\n"],
            capture_output=True,
            text=True,
            check=True,
        )
        assert f"docs/big {len(BIG)}" in listed.stdout
        with (past / "release/docs/big").open("rb") as file:
            assert os.fstat(file.fileno()).st_ino >= HISTORY_INO
            assert mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)[:] == BIG
            for lock in (fcntl.flock, fcntl.lockf):  # as SQLite does to read a database
                lock(file, fcntl.LOCK_SH)
                lock(file, fcntl.LOCK_UN)
        with pytest.raises(OSError, match="Read-only"):
            (past / "release/docs/big").unlink()
        with pytest.raises(FileNotFoundError):
            (past / "none").stat()
        subprocess.run(["rm", "-rf", where / "doomed", past / "release"], check=False)
        assert (past / "release/docs/note").read_text() == "one"
        assert os.path.realpath(past / "release/docs/..") == str(past / "release")
    finally:
        cluster.umount(where)


def test_a_subdirectory_mount_shows_only_its_own_history(photos, tmp_path):
    cluster, _ = photos
    with dfs.blocking.open_volume(cluster.dir / "cluster.json", "photos") as volume:
        volume.mkdir("team")
        volume.write_text("team/plan", "old")
        cluster.ask(lambda c: keep(c, "photos", "planned"))
        volume.remove("team/plan")
    where = cluster.mount("photos:/team", tmp_path / "team", "--snapshots")
    try:
        assert os.listdir(where / ".snapshots") == ["planned"]
        assert os.listdir(where / ".snapshots/planned") == ["plan"]
        assert (where / ".snapshots/planned/plan").read_text() == "old"
    finally:
        cluster.umount(where)
