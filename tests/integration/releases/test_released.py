"""Programs and scripts written against a release keep working; `tests/support/released.py` has the format."""

import contextlib
import importlib
import os
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

import dfs
from dfs.cli import runner
from tests.support import released
from tests.support.clusters.localcluster import LocalCluster

ROOT = Path(__file__).resolve().parents[3]
RELEASES = ("eacc23f", "7bc1a43", "c120a5b", "289427f", "7cfa7bd", "0f38d05", "fe8673c")

# Hooks through which the parts of a session drove its lease.  docs/reference/python-lower-level.md names them.
WITHDRAWN = {
    f"dfs.client.session Session.{name}"
    for name in ("absorb", "end_lease", "heard", "lease", "returned")
}
# Docker's plugin deletes no volume.
WITHDRAWN_FUNCTIONS = {"dfs.mountservice.dockervolume.delete"}
# No signature can show that both names of its last argument work. The last test here calls it.
RENAMED_ARGUMENT = {"dfs.client.chunkio ChunkClient.proven"}


def recorded(*kinds):
    """The lines of all releases that begin with one of these words."""
    lines = set()
    for release in RELEASES:
        text = (ROOT / "tests" / "data" / f"released-{release}.txt").read_text()
        found = {line for line in text.splitlines() if line.split()[0] in kinds}
        assert found, f"{release} has no line of {kinds}"
        lines |= found
    return lines


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    c = LocalCluster(tmp_path_factory.mktemp("released"), nodes=1)
    try:
        yield c.init().up()
    finally:
        c.destroy()


def test_commands_and_flags_still_exist():
    assert not recorded("command", "flag") - set(released.command_lines())


@pytest.mark.full
def test_json_fields_still_exist_with_their_types(cluster, tmp_path, monkeypatch, capfd):
    def run(*words):  # in this process: starting Python would take most of the time
        status = runner.run(list(words))
        return subprocess.CompletedProcess(words, status, *capfd.readouterr())

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DFS_CLUSTER", cluster.env["DFS_CLUSTER"])
    assert not recorded("json") - set(released.json_lines(run, tmp_path))


def test_error_classes_keep_their_codes_and_bases():
    assert not recorded("error") - set(released.error_lines())


@pytest.mark.needs("pyfuse3")
def test_modules_functions_and_classes_still_import():
    assert set().union(*map(released.missing_names, recorded("module"))) == WITHDRAWN_FUNCTIONS


@pytest.mark.needs("pyfuse3")
def test_modules_of_the_programs_also_import_without_the_prefix():
    names = {line.split()[1].removeprefix("dfs.") for line in recorded("module")}
    short = sorted(name for name in names if name.partition(".")[0] in released.PROGRAMS)
    assert "metadata.requests" in short
    for name in short:
        assert importlib.import_module(name) is importlib.import_module(f"dfs.{name}")


@pytest.mark.needs("pyfuse3")
def test_every_entry_of_the_table_of_moved_names_resolves():
    for line in (ROOT / "dfs/compat/moved.txt").read_text().splitlines():
        if not line.startswith("#"):
            old, _, *pairs = line.split()
            names = " ".join(pair.partition("=")[0] for pair in pairs)
            assert not released.missing_names(f"module {old} {names}")


def test_a_module_of_a_moved_package_has_its_released_names():
    from dfs.metadata.leader.core import LeaderCore  # noqa: I001 - today's package is loaded first
    from dfs.metadata.home import core

    assert core.HomeCore is LeaderCore


def test_a_moved_module_shares_its_state_and_can_be_run(monkeypatch):
    from dfs.client import committer  # a moved module
    from dfs.client.session.leases import lease_holder

    monkeypatch.setattr(committer, "ASK_AFTER", 99)
    assert (committer.ASK_AFTER, lease_holder.ASK_AFTER) == (99, 99)
    with mock.patch("dfs.client.committer.ASK_AFTER", 7):
        assert lease_holder.ASK_AFTER == 7
    assert lease_holder.ASK_AFTER == 99
    assert {"ASK_AFTER", "Committer"} <= set(dir(committer))
    # A running daemon of a release starts its job processes by this name.
    command = [sys.executable, "-m", "dfs.rpc.worker", str(os.getpid())]
    done = subprocess.run(command, input=b"", capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")


def test_python_names_still_import_and_take_the_same_arguments():
    problems = {
        " ".join(line.split()[1:3]): problem
        for line in recorded("python")
        if (problem := released.python_problem(line))
    }
    known = WITHDRAWN | RENAMED_ARGUMENT
    assert {name: problems[name] for name in problems.keys() - known} == {}
    assert problems.keys() >= known


@pytest.mark.parametrize(
    "line",
    [
        "python dfs.client.nothing resolve",
        "python dfs.client.chunkio nothing",
        "python dfs.client.volume Volume.nothing",
        "python dfs.client.paths resolve (fs, path)",
        "python dfs.client.paths resolve async(path, fs)",
        "python dfs.client.paths resolve async(fs)",
        "python dfs.client.paths resolve async(fs, path=)",
        "python dfs.client.paths resolve async(fs, path, follow=)",
        "python dfs.client.paths resolve async(fs, path, *, nothing=)",
    ],
)
def test_the_check_finds_a_broken_name_or_call(line):
    assert released.python_problem(line)


def test_the_manual_lists_the_public_modules():
    page = "".join(file.read_text() for file in (ROOT / "docs/reference").glob("python-*"))
    assert set(re.findall(r"`(dfs[\w.]*)`", page)) >= released.PUBLIC
    assert released.documented_names(ROOT).keys() <= released.PUBLIC


def test_a_release_after_0_4_records_only_documented_python_names():
    lines = [line.split() for line in released.promised_python_lines(ROOT)]
    assert {words[1] for words in lines if words[0] == "module"} <= released.PUBLIC
    names = {f"{words[1]}.{words[2]}" for words in lines if words[0] == "python"}
    assert names >= {
        "dfs.open_volume",
        "dfs.blocking.BlockingVolume.read_bytes",
        "dfs.client.connect.Cluster.refresh_map",
        "dfs.client.connect.ClusterRef.seeds",
        "dfs.client.paths.resolve",
        "dfs.client.posix.attributes.Attr.size",
        "dfs.client.volume.Volume.read_bytes",
        "dfs.errors.FsError",
    }
    assert not names & {
        "dfs.client.kv.KvCall",
        "dfs.client.session.leases.lease_holder.LeaseHolder",
    }


@pytest.mark.realtime
async def test_a_program_written_against_the_first_release_runs(cluster, tmp_path):
    from dfs.cli.client import connected
    from dfs.cli.network import somebody_serves
    from dfs.client.homes import Homes
    from dfs.rpc.unresponsive import unresponsive_nodes_of

    from dfs.client import chunkio
    from dfs.client.capacity import ClusterWatch
    from dfs.client.connect import ClusterRef, connect
    from dfs.client.filesystem import FileSystem, open_filesystem
    from dfs.client.paths import read_path, remove_tree, write_path
    from dfs.client.registry import open_volume_by_name
    from dfs.client.session import Session, open_session
    from dfs.cluster.map import METADATA
    from dfs.errors import ConfigError
    from dfs.fuse.__main__ import chunk_client

    def chunks(session):
        salt = session.params["salt"]
        return chunkio.ChunkClient(c.rpc, c.get_map, c.clock, salt=salt, random=c.random)

    cluster.dfs("volume", "create", "old")
    (tmp_path / "key").write_text("secret")
    cluster.env["DFS_KEY_FILE"] = str(tmp_path / "key")
    cluster.dfs("volume", "create", "--encrypt", "encrypted")
    data = bytes(range(256)) * 1000
    async with connect(ClusterRef.load(cluster.dir / "cluster.json")) as c:
        volume = (await open_volume_by_name(c, "old")).volume_id
        async with open_filesystem(c, volume, chunks, name="old program") as fs:
            await write_path(fs, b"/file", data)
            assert await read_path(fs, b"/file") == data
            assert await remove_tree(fs, b"/file") == 1
        async with open_session(c, volume, mode="ro", name="reader") as session:
            assert isinstance(session, Session)
            assert session.name == "reader"
            assert session.homes.numbers() == Homes(c, volume).numbers()
        assert Homes(c, volume).no_quorum(3).startswith("no quorum")

        def make(session, client, *, capacity):  # all that the second release passes
            return FileSystem(session, client, capacity=capacity)

        async with dfs.open_volume(c, "old", make=make) as opened:
            await opened.write_bytes("made", b"x")

        reported, watch = [], ClusterWatch(c)
        watch.tell(volume, lambda full, full_of_data: reported.append((full, full_of_data)))
        watch.freed()
        assert reported == [("", "")]

        encrypted = (await open_volume_by_name(c, "encrypted")).volume_id
        with pytest.raises(ConfigError, match="is encrypted"):
            await contextlib.AsyncExitStack().enter_async_context(
                open_filesystem(c, encrypted, chunks)
            )

    async with connected(cluster.dir / "cluster.json") as c:
        async with open_session(c, volume, mode="ro") as session:
            client = chunk_client(c, session)
        acks = {1: 5, 2: 6}
        assert client.proven(acks, {1: 5}) == client.proven(acks, boots={1: 5}) == 1

        (node,) = c.get_map().nodes
        assert await somebody_serves(c.get_map(), node) is None
        assert await somebody_serves(c.get_map(), mock.Mock(number=99)) == node.name

        assert not c.silent
        unresponsive_nodes_of(c.rpc, c.clock).failed(METADATA, node.number)
        assert c.silent[node.number] > c.clock.monotonic()
