"""Volume and file commands against a real cluster, run in this process."""

import json
import os
import random
import stat

import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner

from dfs.cli.commands import cli
from dfs.cli.common.invocation import explain
from dfs.client.chunks.client import ChunkClient
from dfs.client.watch.events import READY, WatchEvent
from dfs.errors import NotFound

pytestmark = pytest.mark.realtime


@pytest.fixture(scope="module")
def volume(shared_cluster):
    shared_cluster.dfs("volume", "create", "files")
    return "files"


@pytest.fixture
def dfs(shared_cluster, volume):
    """Run `dfs ...`, check the exit status, return stdout."""

    def run(*args, status=0, stdin=None):
        env = {"DFS_CLUSTER": str(shared_cluster.dir)}
        result = CliRunner().invoke(cli, [*map(os.fspath, args)], env=env, input=stdin)
        output = result.output
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            lines = explain(result.exception)
            if lines is None:
                raise result.exception
            assert len(lines) == 1, lines
            result.exit_code = 1
            output += lines[0]
        assert result.exit_code == status, output
        return result.stdout_bytes if status == 0 else output

    return run


def make_tree(root):
    rnd = random.Random(1)
    for i, size in enumerate([0, 1, 4096, 4097, 65536, 300_000, 4 << 20, (5 << 20) + 3]):
        d = root / f"d{i % 3}" / "deep"
        d.mkdir(parents=True, exist_ok=True)
        (d / f"file {i}").write_bytes(rnd.randbytes(size))
    (root / "run.sh").write_text("#!/bin/sh\n")
    (root / "run.sh").chmod(0o755)
    (root / "link").symlink_to("run.sh")
    (root / "broken").symlink_to("nowhere")
    (root / "empty").mkdir()
    (root / os.fsdecode(b"n\xe4me")).write_bytes(b"not utf-8")
    return root


def snapshot(root):
    found = {}
    for directory, names, files in os.walk(root):
        for name in names + files:
            path = os.path.join(directory, name)
            mode = os.lstat(path).st_mode
            key = os.path.relpath(path, root)
            if stat.S_ISLNK(mode):
                found[key] = ("link", os.readlink(path))
            elif stat.S_ISDIR(mode):
                found[key] = ("dir", stat.S_IMODE(mode))
            else:
                with open(path, "rb") as f:
                    found[key] = (stat.S_IMODE(mode), f.read())
    return found


def test_put_and_get_preserve_a_tree(dfs, tmp_path):
    src = make_tree(tmp_path / "src")
    output = json.loads(dfs("put", "-r", "--json", src, "files:/tree"))
    size = sum(len(v[1]) for v in snapshot(src).values() if isinstance(v[1], bytes))
    assert output["files"] == 12
    assert output["bytes"] == size
    dfs("get", "-r", "files:/tree", tmp_path / "out")
    assert snapshot(tmp_path / "out") == snapshot(src)
    # A tree that is copied into an existing directory keeps its own name.
    (tmp_path / "in").mkdir()
    dfs("get", "-r", "files:/tree", tmp_path / "in")
    assert snapshot(tmp_path / "in" / "tree") == snapshot(src)
    dfs("mkdir", "files:/box")
    dfs("put", "-r", src, "files:/box")
    assert dfs("ls", "files:/box").split() == [b"src"]


@pytest.mark.full
def test_only_unknown_chunks_are_sent(dfs, tmp_path):
    data = random.Random(2).randbytes(9 << 20)
    (tmp_path / "a").write_bytes(data)
    assert json.loads(dfs("put", "--json", tmp_path / "a", "files:/a"))["bytes_known"] == 0
    again = json.loads(dfs("put", "--json", tmp_path / "a", "files:/copy"))
    assert again == {"files": 1, "bytes": 9 << 20, "bytes_known": 9 << 20}
    (tmp_path / "a").write_bytes(data[: 8 << 20] + b"changed" + data[(8 << 20) + 7 :])
    third = json.loads(dfs("put", "--json", "-f", tmp_path / "a", "files:/copy"))
    assert third["bytes_known"] == 8 << 20
    assert dfs("cat", "files:/copy") == (tmp_path / "a").read_bytes()
    assert dfs("cat", "files:/a") == data


def test_put_get_and_cat_use_standard_streams(dfs):
    dfs("put", "-", "files:/stream", stdin=b"one\ntwo\n")
    assert dfs("get", "files:/stream", "-") == b"one\ntwo\n"
    assert dfs("cat", "files:/stream", "files:/stream") == b"one\ntwo\n" * 2
    assert "directory" in dfs("put", "-", "files:/", stdin=b"x", status=1)


def test_existing_files_are_replaced_only_with_force(dfs, tmp_path):
    (tmp_path / "new").write_text("new")
    dfs("put", "-", "files:/keep", stdin=b"old")
    output = dfs("put", tmp_path / "new", "files:/keep", status=1)
    assert output.strip() == "dfs: files:/keep exists already: -f replaces it"
    assert dfs("cat", "files:/keep") == b"old"
    assert "exists already" in dfs("get", "files:/keep", tmp_path / "new", status=1)
    assert (tmp_path / "new").read_text() == "new"
    dfs("put", "--force", tmp_path / "new", "files:/keep")
    dfs("get", "--force", "files:/keep", tmp_path / "new")
    assert dfs("cat", "files:/keep") == b"new"
    assert [p.name for p in tmp_path.iterdir()] == ["new"]


def test_an_error_in_one_operand_does_not_skip_the_others(dfs, tmp_path):
    (tmp_path / "a").write_text("a\n")
    (tmp_path / "b").write_text("b\n")
    for args, named in (
        (("mkdir", "files:/one", "files:/one", "nope:/x", "files:/one/two"), ["one", "nope"]),
        (("put", tmp_path / "a", tmp_path / "nix", tmp_path, tmp_path / "b", "files:/one"), ["nix", "use -r"]),
        (("cat", "files:/one/a", "files:/one/nix", "files:/one", "files:/one/b"), ["nix", "Is a dir"]),
        (("du", "files:/nix", "files:/one/a"), ["nix"]),
        (("get", "files:/one/nix", "files:/one/two", "files:/one/b", "-f", tmp_path), ["nix", "use -r"]),
        (("rm", "files:/one/a", "files:/one/nix", "files:/one/two", "files:/", "files:/one/b"), ["nix", "use -r", "root"]),
    ):  # fmt: skip
        output = [line for line in dfs(*args, status=1).splitlines() if line.startswith("dfs: ")]
        assert len(output) == len(named), output
        for line, name in zip(output, named, strict=True):
            assert name in line
    assert dfs("ls", "files:/one").split() == [b"two"]


def test_a_dangling_symlink_can_be_listed_and_removed(dfs, tmp_path):
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "link").symlink_to("nowhere")
    dfs("put", "-r", tmp_path / "d", "files:/links")
    assert dfs("ls", "files:/links/link") == b"link\n"
    assert "files:/links/link: No such file" in dfs("cat", "files:/links/link", status=1)
    dfs("rm", "files:/links/link")
    assert "files:/links/link: No such file" in dfs("ls", "files:/links/link", status=1)


def test_ls_and_du_print_human_readable_sizes(dfs):
    dfs("put", "-", "files:/sized", stdin=bytes(3 << 19))
    assert b" 1.5 MiB 2" in dfs("ls", "-lh", "files:/sized")
    assert b"1.5 MiB  1 file, 0 directories " in dfs("du", "-h", "files:/sized")
    assert b"Usage:" in dfs("stat", "-h")


def test_completion_suggests_existing_volumes_and_paths(dfs, shared_cluster, monkeypatch):
    dfs("mkdir", "-p", "files:/completed/one", "files:/completed/other")
    monkeypatch.setenv("DFS_CLUSTER", str(shared_cluster.dir))
    monkeypatch.setattr("dfs.cli.common.completion.COMPLETION_TIMEOUT", 30)

    def suggested(*words):
        complete = ShellComplete(cli, {}, "dfs", "_DFS_COMPLETE")
        return [item.value for item in complete.get_completions([*words[:-1]], words[-1])]

    assert suggested("ls", "fil") == ["files:"]
    assert suggested("rm", "files:/completed/o") == [
        "files:/completed/one/",
        "files:/completed/other/",
    ]
    assert suggested("node", "workers", "node") == ["node1", "node2", "node3"]
    dfs("snapshot", "create", "files", "complete")
    dfs("rm", "-r", "files:/completed/one")
    then = ("restore", "--at", "complete")
    assert suggested(*then, "files:/completed/on") == ["files:/completed/one/"]
    assert suggested(*then, "--to", "files:/completed/o") == ["files:/completed/other/"]
    dfs("snapshot", "delete", "files", "complete")


def test_an_upload_that_fails_leaves_nothing(dfs, tmp_path, monkeypatch):
    from dfs.client.filesystem import FileSystem

    async def fail(self, handle):
        raise OSError(5, "injected")

    (tmp_path / "x").write_bytes(b"x" * 100_000)
    monkeypatch.setattr(FileSystem, "flush", fail)
    assert "Input/output error" in dfs("put", tmp_path / "x", "files:/half", status=1)
    monkeypatch.undo()
    assert "No such file" in dfs("stat", "files:/half", status=1)


def test_mkdir_mv_and_rm_change_the_listing(dfs):
    dfs("mkdir", "-p", "files:/m/a/b")
    dfs("mkdir", "-p", "files:/m/a/b")
    assert "File exists" in dfs("mkdir", "files:/m/a", status=1)
    dfs("put", "-", "files:/m/f", stdin=b"12345")
    dfs("mv", "files:/m/f", "files:/m/g")
    dfs("mv", "files:/m/g", "files:/m/a")
    assert dfs("ls", "files:/m/a").split() == [b"b", b"g"]
    long = dfs("ls", "-l", "files:/m/a").decode().splitlines()
    assert long[1].startswith("-rw-r--r--   1     0     0 5 ")
    listed = json.loads(dfs("ls", "--json", "files:/m/a"))
    assert [(e["name"], e["type"], e["size"]) for e in listed][1] == ("g", "file", 5)
    output = json.loads(dfs("stat", "--json", "files:/m/a/g"))
    assert (output["size"], output["nlink"], output["mode"]) == (5, 1, 0o644)
    used = json.loads(dfs("du", "--json", "files:/m"))
    assert used == [{"path": "files:/m", "bytes": 5, "files": 1, "directories": 3}]
    assert "is a directory: use -r" in dfs("rm", "files:/m", status=1)
    dfs("rm", "-r", "files:/m")
    assert "files:/m: " in dfs("ls", "files:/m", status=1)
    dfs("rm", "-f", "files:/m")


@pytest.mark.parametrize(
    "args",
    [
        ("ls", "no-colon"),
        ("ls", "/local:x"),
        ("put", "files:/a", "files:/b"),
        ("get", "files:/a", "other:/b", "t"),
        ("get", "-r", "files:/a", "-"),
        ("get", "files:/a", "files:/b"),
        ("mv", "files:/a", "other:/a"),
        ("put", "-", "-", "files:/a"),
    ],
)
def test_wrong_usage_exits_with_status_2(dfs, args):
    dfs(*args, status=2)


@pytest.mark.parametrize(
    ("args", "text"),
    [
        (("ls", "nope:/"), "nope"),
        (("cat", "files:/nope"), "files:/nope: "),
        (("ls", "files:/.snapshots/monday"), "read them with --at"),
        (("get", "files:/", "/tmp/never"), "use -r"),
        (("put", "/nope", "files:/x"), "/nope: No such file or directory"),
        (("put", "/etc", "files:/x"), "use -r"),
        (("put", "/etc/hostname", "files:/nope/"), "files:/nope: "),
        (("put", "/etc/hostname", "/etc/passwd", "files:/nope"), "not a directory"),
    ],
)
def test_errors_name_the_volume_or_path(dfs, args, text):
    assert text in dfs(*args, status=1)


def test_volumes_are_created_listed_and_described(dfs):
    dfs("volume", "create", "second", "--no-compress", "--no-acls")
    assert "exists" in dfs("volume", "create", "second", status=1)
    assert "not a valid volume name" in dfs("volume", "create", "a/b", status=1)
    listed = json.loads(dfs("volume", "list", "--json"))
    assert {"files", "second"} <= {v["name"] for v in listed}
    info = json.loads(dfs("volume", "info", "--json", "second"))
    assert info["params"]["compress"] is False
    assert b"ACLs        can be set only on mounts with --acls\n" in dfs("volume", "info", "second")
    assert b"ACLs        can be set\n" in dfs("volume", "info", "files")
    assert info["state"] == "created"
    assert sorted(info["homes"]) == ["node1", "node2", "node3"]
    status = json.loads(dfs("cluster", "status", "--json"))
    assert {"files", "second"} <= {v.get("name") for v in status["volumes"]}
    assert status["errors"] == []
    dfs("volume", "delete", "second", stdin=b"n\n", status=1)
    dfs("volume", "delete", "second", "--yes")
    assert "second" in dfs("volume", "info", "second", status=1)


def test_snapshots_that_keep_a_file_from_being_purged_are_named(dfs):
    dfs("put", "/etc/hostname", "files:/secret")
    dfs("snapshot", "create", "files", "kept")
    dfs("rm", "files:/secret")
    output = dfs("history", "purge", "files:/secret", status=1)
    assert (
        "files:/secret is still in snapshots: delete them with `dfs snapshot delete files kept`"
        in output
    )
    dfs("snapshot", "delete", "files", "kept")


@pytest.fixture
def past(dfs):
    """A volume whose snapshot `then` contains files that have since been deleted."""
    dfs("volume", "create", "past")
    dfs("mkdir", "-p", "past:/docs/old", "past:/real")
    dfs("put", "/etc/hostname", "past:/docs/old/name")
    dfs("put", "/etc/hostname", "past:/real/secret")
    dfs("snapshot", "create", "past", "then")
    dfs("rm", "-r", "past:/docs", "past:/real/secret")
    yield "past:"
    dfs("volume", "delete", "--yes", "--force", "past")


@pytest.mark.full
def test_restore_validates_its_destination(dfs, past):
    def refused(text, *args, status=1):
        assert text in dfs("restore", "--at", "then", *args, status=status)

    dfs("put", "/etc/hostname", "past:/docs")
    no_more = "past:/docs/old/name: its ancestor docs is no longer a directory"
    refused(no_more, "past:/docs/old/name")
    refused("past:/new: Not a directory", "past:/docs/old/name", "--to", "past:/new/")
    refused("dfs snapshot rollback", "past:/", "--to", "past:/", status=2)
    refused("past:/..: the path does not name a directory entry", "past:/", "--to", "past:/..")
    dfs("restore", "--at", "then", "past:/docs/old/name", "--to", "past:/real/")
    dfs("restore", "--at", "then", "past:/docs", "--to", "past:/new/")
    assert dfs("ls", "past:/real") == b"name\n"
    assert dfs("ls", "past:/new") == b"old\n"
    dfs("rm", "past:/docs")
    dfs("restore", "--at", "then", "past:/docs/old/name")


def test_a_volume_is_rolled_back_to_a_point_in_time(dfs, past):
    (then,) = json.loads(dfs("snapshot", "list", "--json", "past"))
    dfs("snapshot", "create", "--sync", "--at", "now", "past", "good", status=2)
    output = dfs("snapshot", "create", "--at", f"@{then['time'] // 10**9}", "past", "good")
    assert output.startswith(b"created snapshot good of volume past as of ")
    dfs("snapshot", "rollback", "past", "good")
    assert dfs("ls", "past:/docs/old") == b"name\n"


@pytest.mark.full
def test_history_commands_follow_symlinks(dfs, past, tmp_path):
    links = tmp_path / "links"
    links.mkdir()
    (links / "link").symlink_to("../links/../real")
    dfs("put", "-r", links, "past:/")
    output = json.loads(dfs("log", "--json", "past:/links/link/secret"))
    assert [(v["path"], v["what"]) for v in output] == [
        ("past:/real/secret", ["removed"]),
        ("past:/real/secret", ["oldest"]),
    ]
    assert [v["what"] for v in json.loads(dfs("log", "--json", "past:/links/link"))] == [
        ["created"]
    ]
    output = dfs("history", "purge", "past:/links/link/secret", status=1)
    assert "still in snapshots: delete them with `dfs snapshot delete past then`" in output


@pytest.mark.full
def test_history_commands_and_watch_resolve_dots_and_slashes(dfs, past, tmp_path, monkeypatch):
    async def watch_path(_cluster, _volume, path, **_):
        yield WatchEvent(READY, path.decode(), "", 0)

    monkeypatch.setattr("dfs.client.watch.stream.watch_path", watch_path)
    (tmp_path / "link").symlink_to("real/sub")
    (tmp_path / "file").touch()
    dfs("mkdir", "past:/real/sub")
    dfs("put", "-r", f"{tmp_path}/.", "past:/")
    dfs("snapshot", "create", "--sync", "past", "linked")
    restore = "restore", "-f", "--json", "--at", "linked"
    for operand, meant in ("link/", "/real/sub"), ("link/.", "/real/sub"), ("link/..", "/real"):
        place = f"past:/{operand}"
        assert json.loads(dfs("log", "--json", place))[0]["path"] == f"past:{meant}"
        assert json.loads(dfs(*restore, place))["path"] == f"past:{meant}"
        assert json.loads(dfs("watch", "--json", place))["path"] == meant
    for command in restore, ["log"], ["watch"], ["locks"], ["stat"], ["quota", "remove"]:
        assert "past:/file: Not a directory" in dfs(*command, "past:/file/.", status=1)
    assert "Not a directory" in dfs("history", "purge", "past:/file/", status=1)
    assert "cannot be merged" in dfs(*restore, "past:/link/.", "--to", "past:/real", status=1)
    assert "whole volume" in dfs(*restore, "past:/real/..", status=2)


@pytest.mark.full
def test_restore_reports_lost_files_and_restores_the_rest(dfs, past, monkeypatch):
    dfs("mkdir", "past:/both")
    dfs("put", "-", "past:/both/large", stdin=os.urandom(100_000))
    dfs("put", "/etc/hostname", "past:/both/small")
    dfs("snapshot", "create", "past", "whole")

    async def renew(_chunks, ids, **_):
        return [-1 for _ in ids]

    async def read(_chunks, _id, _offset, _length):
        raise NotFound("no server has it")

    monkeypatch.setattr(ChunkClient, "renew", renew)
    monkeypatch.setattr(ChunkClient, "read", read)
    restore = ("restore", "--at", "whole", "past:/both")
    assert "past:/both/large: not restored, because its data cannot be read: no server" in dfs(
        *restore, "--to", "past:/again", status=1
    )
    assert dfs("ls", "past:/again") == b"small\n"
    assert "past:/both: the target is unchanged, because 1 file" in dfs(*restore, "-f", status=1)
    assert dfs("ls", "past:/both") == b"large\nsmall\n"
