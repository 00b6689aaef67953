"""`dfs bench` and `dfs doctor` on a real cluster."""

import json
import os
import signal
import tarfile
import time

import pytest

from dfs.base.clock import SystemClock
from dfs.cli.runner import run
from dfs.client.chunks.client import ChunkClient
from dfs.client.registry import Registry
from dfs.client.volume import File
from dfs.diagnostics import benchmark, local_checks
from dfs.errors import NoQuorum
from dfs.system.vfs.mountinfo import mounts
from tests.support.clusters.localcluster import LocalCluster, wait_gone
from tests.support.hosts.terminal import on_terminal
from tests.support.waiting import wait_until

TINY = "--size", "5MiB", "--files", "5"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    made = LocalCluster(tmp_path_factory.mktemp("diagnostics"))
    try:
        yield made.init().up()
    finally:
        made.destroy()


@pytest.fixture
def dfs(cluster, tmp_path, monkeypatch, capsys):
    """Runs a command in this process, which sees only this test's mounts and systemd journal.

    A call returns the exit status and the parsed JSON output, or stderr if there is no output.
    """
    monkeypatch.setenv("DFS_CLUSTER", str(cluster.dir))
    monkeypatch.setattr(
        local_checks, "mounts", lambda: [m for m in mounts() if m.point.startswith(f"{tmp_path}/")]
    )
    (tmp_path / "journal").touch()
    (tmp_path / "journalctl").write_text(f"#!/bin/sh\ncat {tmp_path}/journal\n")
    (tmp_path / "journalctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    def call(*words):
        status = run([*map(str, words), "--json"])
        out, err = capsys.readouterr()
        return status, json.loads(out) if out else err

    return call


def bench_volumes(cluster):
    listed = json.loads(cluster.dfs("volume", "list", "--json").stdout)
    return [volume for volume in listed if volume["name"].startswith("bench-")]


def problems(report):
    return {check["name"]: check for check in report["local"] if check["remedy"]}


def members(path):
    with tarfile.open(path) as archive:
        return {
            m.name.removeprefix("dfs-bundle/"): archive.extractfile(m).read().decode()
            for m in archive
        }


def test_bench_stores_all_its_data_and_leaves_no_volume(cluster, dfs):
    assert dfs("gc", "pause")[0] == 0
    status, report = dfs("bench", "--size", "13MiB", "--files", 5)
    stored = sum(n["roles"]["chunkserver"]["chunk_bytes"] for n in cluster.status()["nodes"])
    assert dfs("gc", "resume")[0] == 0
    assert status == 0, report
    assert [w["amount"] for w in report["workloads"]] == [13 << 20, 13 << 20, 5, 5, 15, 5]
    assert 0 < report["workloads"][-1]["latency"]["p50"] < report["workloads"][-1]["seconds"]
    assert stored >= 2 * 13 << 20  # neither compressed nor deduplicated
    assert bench_volumes(cluster) == []


@pytest.mark.full
def test_bench_reads_from_the_servers(dfs, monkeypatch):
    fetched = []

    async def counting(self, *args, read=ChunkClient.read):
        fetched.append(await read(self, *args))
        return fetched[-1]

    monkeypatch.setattr(ChunkClient, "read", counting)
    assert dfs("bench", *TINY)[0] == 0
    assert sum(map(len, fetched)) >= 5 << 20


@pytest.mark.full
@pytest.mark.parametrize(("length", "what"), [(1 << 20, "block 1"), (4096, "small file")])
def test_bench_notices_a_wrong_bit_and_cleans_up(cluster, dfs, monkeypatch, length, what):
    async def flipping(self, *args, read=File.read):
        data = await read(self, *args)
        return data[:-1] + bytes([data[-1] ^ (len(data) == length)])

    monkeypatch.setattr(File, "read", flipping)
    status, error = dfs("bench", *TINY)
    assert status == 1
    assert error.startswith(f"dfs: {what}")
    assert bench_volumes(cluster) == []


@pytest.mark.full
def test_bench_shows_progress_and_cleans_up_after_ctrl_c(cluster):
    words = "-m", "dfs.cli.main", "bench", "--size", "1MiB", "--files", 5000, "--jobs", 1
    with on_terminal(*words, env=cluster.env) as terminal:
        terminal.expect("of 5,000 steps")
        terminal.process.send_signal(signal.SIGINT)
        assert terminal.finish() == (130, "")
    assert bench_volumes(cluster) == []


@pytest.mark.full
def test_bench_cleans_up_after_a_signal_during_the_creation(cluster, dfs, monkeypatch):
    async def interrupted(self, info, genesis=Registry.genesis):
        signal.raise_signal(signal.SIGTERM)
        await genesis(self, info)

    monkeypatch.setattr(Registry, "genesis", interrupted)
    assert dfs("bench", *TINY)[0] == 143
    assert bench_volumes(cluster) == []


@pytest.mark.full
def test_bench_names_a_volume_that_it_cannot_delete(cluster, dfs, monkeypatch):
    async def refuse(*_args, **_kw):
        raise NoQuorum("no quorum")

    monkeypatch.setattr(Registry, "delete", refuse)
    status, error = dfs("bench", *TINY)
    (left,) = bench_volumes(cluster)
    cluster.dfs("volume", "delete", "--yes", "--force", left["name"])
    assert (status, left["params"]["history"]) == (1, "none")
    assert f"dfs volume delete --force {left['name']}" in error


def test_bench_refuses_to_fill_the_cluster(dfs, monkeypatch):
    monkeypatch.delattr(benchmark, "BenchWorkloads")  # a broken guard must not fill this machine
    status, error = dfs("bench", "--size", "900TiB")
    assert status == 1
    assert "lower --size" in error
    assert dfs("bench", "--size", "0")[0] == 2


@pytest.mark.needs("fuse")  # `dfs doctor` makes a trial mount
def test_doctor_finds_nothing_until_the_clock_is_wrong(dfs, monkeypatch):
    wait_until(lambda: dfs("doctor")[0] == 0, 120, lambda: dfs("doctor"))
    monkeypatch.setattr(SystemClock, "time_ns", lambda _: time.time_ns() + 600 * 10**9)
    status, report = dfs("doctor")
    assert status > 0
    assert "ahead of the nodes" in problems(report)["clock"]["summary"]


@pytest.mark.full
def test_a_restricted_user_can_run_doctor_but_not_bench(dfs, tmp_path):
    file = tmp_path / "ann.dfs"
    dfs("user", "add", "ann", "-o", file)
    status, report = dfs("doctor", "--cluster", file, "--bundle", tmp_path / "b.tar")
    assert (status, report["checks"]) == (0, None)
    assert "status.json" in members(tmp_path / "b.tar")["missing.json"]
    assert "ask an operator" in dfs("bench", "--cluster", file)[1]
    file.chmod(0o644)
    assert set(problems(dfs("doctor", "--cluster", file)[1])) == {"secrets"}
    dfs("user", "revoke", "ann")
    wait_until(lambda: dfs("doctor", "--cluster", file)[0] == 2, 120)


def test_the_bundle_has_no_secret(cluster, dfs, tmp_path, monkeypatch):
    # The word PLANTED marks text that must not reach the bundle.
    dfs("user", "add", "bob", "-o", cluster.dir / "bob.dfs")
    invitation = dfs("cluster", "invite", "node2")[1]["invitation"]
    pems = [p.read_text() for p in (*cluster.dir.rglob("*.pem"), cluster.dir / "bob.dfs")]
    for name in ("one.key", "two.key", "dfs.env", "log/notes.log", "run/token"):
        (cluster.dir / name).write_text(f"PLANTED in {name}\n")
    (tmp_path / "dfs.toml").write_text(f"""# PLANTED-comment
        [daemon]
        audit = "/PLANTED-value"
        log-level = "PLANTED-invalid"
        [mount]
        key-file = "{cluster.dir}/one.key"
        [volume.a]
        key-command = "echo PLANTED-command"
        [volume.b]
        key-command = ["echo", "PLANTED-list"]
        key-file = "./PLANTED//as-path"
    """)
    variables = {
        "DFS_CONFIG": tmp_path / "dfs.toml",
        "DFS_KEY_FILE": cluster.dir / "two.key",
        "DFS_KEY_COMMAND": "unlock --with=PLANTED-argument",
        "AWS_SECRET_ACCESS_KEY": "PLANTED-aws",
        "UNRELATED": "PLANTED-variable",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    leaks = ["PLANTED in one.key", "PLANTED in two.key", "https://me:PLANTED-url@host/"]
    leaks += ["PLANTED-command PLANTED-argument PLANTED-aws", invitation, *pems, "the last line"]
    for log in (cluster.dir / "log/mount-leaky.log", tmp_path / "journal"):
        log.write_text("\n".join(leaks))

    _, report = dfs("doctor", "--bundle", tmp_path / "b.tar")

    assert "PLANTED-list" in str(report)
    raw = (tmp_path / "b.tar").read_text()
    lines = [line for pem in pems for line in pem.splitlines() if len(line) == 64]
    assert lines
    assert [s for s in ("PLANTED", invitation.partition("/")[2], *lines) if s in raw] == []
    assert (tmp_path / "b.tar").stat().st_mode & 0o077 == 0
    found = members(tmp_path / "b.tar")
    assert json.loads(found["missing.json"]) == {}
    assert (
        json.loads(found["status.json"])["cluster_id"]
        == json.loads(found["cluster-map.json"])["cluster_id"]
    )
    assert json.loads(found["metrics/node1-metadata.json"])["metrics"]
    assert "scrub" in found["workers/node3-chunkserver.json"]
    assert "serving" in found["logs/node2-metadata.log"]
    assert found["logs/journal.log"] == found["logs/mount-leaky.log"]
    assert found["logs/journal.log"].endswith("the last line")


@pytest.mark.full
@pytest.mark.mount
def test_doctor_finds_stopped_and_dead_mounts(cluster, dfs, tmp_path):
    dfs("volume", "create", "v")
    where, pid = cluster.mount("v", tmp_path / "mnt"), cluster.pid("mount", "v")
    assert "mounts" not in problems(dfs("doctor")[1])
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: f"kill -CONT {pid}" in str(dfs("doctor")), 120)
    os.kill(pid, signal.SIGKILL)
    wait_gone(pid)
    wait_until(lambda: f"has ended: dfs umount {where}" in str(dfs("doctor")), 120)
    cluster.umount(where)
    assert "mounts" not in problems(dfs("doctor")[1])


@pytest.mark.full
def test_doctor_works_without_a_quorum_and_without_any_node(cluster, dfs, tmp_path):
    try:
        cluster.kill("node3")
        for node, answering in (("node2", 2), ("node1", 0)):
            cluster.kill(node)
            status, report = dfs("doctor", "--bundle", tmp_path / node)
            assert status == 2
            assert problems(report)["network"]["summary"] == f"{answering} of 6 daemons answer"
            assert "NO_QUORUM" in [check["code"] for check in report["checks"]]
            found = members(tmp_path / node)
            assert sum(name.startswith("metrics/") for name in found) == answering
            assert f"metrics/{node}-metadata.json" in found["missing.json"]
            assert found[f"logs/{node}-metadata.log"]
    finally:
        cluster.up()
