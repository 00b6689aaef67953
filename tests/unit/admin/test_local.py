"""Cluster directories, their processes and their markers, without any daemon of ours."""

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from dataclasses import replace

import pytest

from dfs.admin import local
from dfs.admin.access.users import portable_credential_file
from dfs.admin.local import (
    ClusterDir,
    ManagedProcess,
    environment,
    format_data,
    format_node,
    spawn,
    stop,
)
from dfs.admin.membership.spec import local_nodes
from dfs.admin.mounting import mounts
from dfs.admin.processes import replacement_advice, stop_nodes
from dfs.cluster.map import CHUNK, METADATA, ClusterMap
from dfs.daemon.datadir import MARKER, DirectoryMarker, read_marker
from dfs.errors import ConfigError
from dfs.system import linux
from dfs.system.vfs import mountinfo
from dfs.system.vfs.mountinfo import MountEntry

PEM = b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"


@pytest.fixture
def cluster():
    return ClusterMap.create(bytes(range(16)), local_nodes(3, 3, 7400))


def test_create_lays_out_everything(tmp_path, cluster):
    directory = ClusterDir(tmp_path / "c")
    directory.create(cluster, cluster.nodes)
    again = ClusterDir.of_file(directory.file)
    assert again.load_map() == cluster
    assert again.local_nodes(cluster) == list(cluster.nodes)
    for node in cluster.nodes:
        for name, role in (("metadata", METADATA), ("chunks", CHUNK)):
            marker = read_marker(tmp_path / "c" / node.name / name, role)
            assert marker == DirectoryMarker.of(cluster.cluster_id, node, role)
    assert {p.name for n in cluster.nodes for p in again.processes(n)} >= {
        "node1-metadata",
        "node3-chunkserver",
    }
    with pytest.raises(ConfigError, match="already"):
        directory.create(cluster, cluster.nodes)


def test_root_starts_daemons_as_their_owner(tmp_path, cluster, monkeypatch):
    became = []
    for name in ("setgroups", "setgid", "setuid"):
        monkeypatch.setattr(os, name, lambda value, name=name: became.append((name, value)))
    directory = ClusterDir(tmp_path / "c")
    directory.create(cluster, cluster.nodes)
    directory.become_owner(cluster)  # they have never run
    lock = directory.path / "node1" / "metadata" / "LOCK"
    lock.touch()
    directory.become_owner(cluster)
    assert became == []
    os.chown(lock, 12345, 54321)
    directory.become_owner(cluster)
    assert became == [("setgroups", [54321]), ("setgid", 54321), ("setuid", 12345)]
    monkeypatch.setattr(os, "access", lambda *_: False)
    with pytest.raises(ConfigError, match="user 12345, which cannot execute"):
        directory.become_owner(cluster)


def test_only_one_of_two_concurrent_cluster_creations_succeeds(tmp_path, cluster):
    others = ClusterMap.create(bytes(range(1, 17)), local_nodes(3, 3, 7500))
    made, refused = [], []

    def make(one):
        try:
            ClusterDir(tmp_path / "c").create(one, one.nodes)
            made.append(one)
        except ConfigError as e:
            refused.append(str(e))

    threads = [threading.Thread(target=make, args=(one,)) for one in (cluster, others)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [ClusterDir(tmp_path / "c").load_map()] == made
    assert "there is a cluster in" in refused[0]


def test_a_mount_in_a_cluster_directory_is_not_searched(tmp_path, cluster, monkeypatch):
    directory = ClusterDir(tmp_path / "c")
    directory.create(cluster, cluster.nodes)
    newer = cluster.successor(cluster.nodes)
    point = directory.path / "mnt"
    point.mkdir()
    (point / "map").write_bytes(newer.encode())
    (directory.path / "link").symlink_to(point)
    assert directory.load_map() == newer  # any other directory may be that of a node
    ours = MountEntry("0:45", str(point), "fuse.dfs", "dfs:demo")
    monkeypatch.setattr(local, "mounts", lambda: [ours])
    monkeypatch.setattr(mountinfo, "parse", lambda _: [ours])
    assert directory.load_map() == cluster


def test_unreadable_maps_do_not_cause_a_new_cluster(tmp_path, cluster):
    with pytest.raises(ConfigError, match=r"there is no cluster in .* `dfs cluster init"):
        ClusterDir(tmp_path / "none").load_map()
    directory = ClusterDir(tmp_path / "c")
    directory.create(cluster, cluster.nodes)
    for path in (tmp_path / "c").glob("**/map"):
        *most, last = path.read_bytes()
        path.write_bytes(bytes([*most, last ^ 1]) if path.parent == directory.path else b"")
    with pytest.raises(ConfigError, match="copy it from another node") as raised:
        directory.load_map()
    assert "init" not in str(raised.value)
    assert str(raised.value).count("is damaged") == 4


@pytest.mark.parametrize(
    ("logged", "what"),
    [
        (
            "log x at offset 9: damaged; promises may be lost, so this node must not vote: keep",
            True,
        ),
        ("MANIFEST is not a manifest; treat this data directory as a lost disk", True),
        ("cannot listen at tcp://h:1: Address already in use", False),
    ],
)
def test_a_daemon_with_lost_data_must_be_replaced(logged, what, cluster):
    node = cluster.nodes[0]
    assert bool(replacement_advice(logged, node, METADATA)) == what
    assert replacement_advice(logged, node, CHUNK) == ""
    if what:
        assert "`dfs cluster node replace node1 NEW`" in replacement_advice(logged, node, METADATA)


def test_create_overwrites_nothing(tmp_path, cluster):
    (tmp_path / "node2").mkdir()
    with pytest.raises(ConfigError, match="node2"):
        ClusterDir(tmp_path).create(cluster, cluster.nodes)
    assert not (tmp_path / "cluster.json").exists()
    assert not (tmp_path / "node1").exists()


def test_format_is_idempotent_and_refuses_foreign_directories(tmp_path, cluster):
    one, two, _ = cluster.nodes
    assert len(format_node(tmp_path, cluster, one)) == 2
    assert format_node(tmp_path, cluster, one) == []
    with pytest.raises(ConfigError, match="belongs to node 1"):
        format_node(tmp_path, cluster, two)
    other = ClusterMap.create(bytes(16), cluster.nodes)
    with pytest.raises(ConfigError, match="belongs to"):
        format_node(tmp_path, other, one)


def test_format_of_one_role(tmp_path, cluster):
    node = cluster.nodes[0]
    path = tmp_path / "d"
    assert format_data(path, cluster, node, CHUNK) == [path]
    assert format_data(path, cluster, node, CHUNK) == []
    assert ClusterMap.decode((path / "map").read_bytes()) == cluster
    with pytest.raises(ConfigError, match="for chunk, not for metadata"):
        read_marker(path, METADATA)


def test_format_refuses_a_directory_with_data(tmp_path, cluster):
    (tmp_path / "lost+found").mkdir()
    (tmp_path / "precious").write_text("x")
    with pytest.raises(ConfigError, match="not empty"):
        format_data(tmp_path, cluster, cluster.nodes[0], CHUNK)
    (tmp_path / "precious").unlink()
    assert format_data(tmp_path, cluster, cluster.nodes[0], CHUNK)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "not a dfs data directory"),
        ("", "damaged"),
        ("{}", "damaged"),
        ('{"cluster_id":"","node_id":"","number":1,"role":"chunk","format":3}', "upgrade"),
    ],
)
def test_markers_that_are_refused(tmp_path, text, message):
    if text is not None:
        (tmp_path / MARKER).write_text(text)
    with pytest.raises(ConfigError, match=message):
        read_marker(tmp_path, CHUNK)


# ------------------------------------------------------------------------------------- processes


@pytest.fixture(autouse=True)
def plain_python(monkeypatch):
    monkeypatch.setattr(local, "LAUNCH", ())  # these processes are not dfs programs


def sleeper(tmp_path, name, code="import time; time.sleep(100)", *arguments):
    """A process that is recognised by its command, as a daemon is."""
    return ManagedProcess(
        name, tmp_path / f"{name}.pid", ("-c", code, *arguments), tmp_path / f"{name}.log"
    )


def test_stop_ends_a_started_process(tmp_path):
    process = sleeper(tmp_path, "a")
    child = spawn(process, [])
    assert process.pid() == child.pid
    assert stop([process]) == []
    assert process.pid() is None
    assert not process.pid_file.exists()
    assert child.wait() == -signal.SIGTERM
    assert os.getsid(0) != child.pid


def test_stop_kills_a_process_that_ignores_sigterm(tmp_path):
    deaf = "import signal, time; signal.signal(15, signal.SIG_IGN); print('deaf', flush=True); time.sleep(99)"
    process = sleeper(tmp_path, "deaf", deaf)
    child = spawn(process, [])
    end = time.monotonic() + 20
    while "deaf" not in process.log_tail():
        assert time.monotonic() < end
        time.sleep(0.01)
    assert stop([process], timeout=0.1) == ["deaf"]
    assert child.wait() == -signal.SIGKILL


def test_a_process_of_another_user_is_named(tmp_path, monkeypatch):
    process = sleeper(tmp_path, "root's")
    child = spawn(process, [])

    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    with monkeypatch.context() as patch:
        patch.setattr(linux, "pidfd_send_signal", refuse)
        with pytest.raises(ConfigError, match=r"root's \(pid \d+\) belongs to another user"):
            stop([process])
    assert stop([process]) == []
    child.wait()


def test_a_paused_process_is_stopped(tmp_path):
    process = sleeper(tmp_path, "paused")
    child = spawn(process, [])
    os.kill(child.pid, signal.SIGSTOP)
    assert stop([process]) == []
    assert child.wait() == -signal.SIGTERM


LAST_THREAD = """
import ctypes, signal, socket, sys, threading, time
port = socket.create_server(("127.0.0.1", 0))
signalled = threading.Event()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # It may arrive before the wait.
def last():  # as one that is in the middle of a write
    signalled.wait()
    time.sleep(0.3)
    ctypes.CDLL(None)._exit(0)
threading.Thread(target=last).start()
print(port.getsockname()[1], flush=True)
signal.sigwait([signal.SIGTERM])
signalled.set()
ctypes.CDLL(None).pthread_exit(None)
"""


def test_a_process_is_stopped_when_its_last_thread_has_ended(tmp_path):
    """Only then is its port free, though the process is a zombie before."""
    process = sleeper(tmp_path, "a", LAST_THREAD)
    child = spawn(process, [])
    while not process.log.read_text():
        time.sleep(0.01)
    assert stop([process]) == []
    with socket.create_server(("127.0.0.1", int(process.log.read_text()))):
        pass
    assert child.wait() == 0


def test_a_pid_of_an_unrelated_process_is_not_signalled(tmp_path):
    other = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(99)", "other"])
    try:
        process = sleeper(tmp_path, "mine")
        process.pid_file.write_text(f"{other.pid}\n")
        mine = sleeper(tmp_path, "mine", "import time; time.sleep(99)", "mine")
        assert mine.pid() is None
        assert stop([mine]) == []
        assert other.poll() is None
    finally:
        other.kill()
        other.wait()


@pytest.mark.parametrize("content", ["", "x", "999999999", "-1"])
def test_a_useless_pid_file_means_not_running(tmp_path, content):
    process = sleeper(tmp_path, "p")
    process.pid_file.write_text(content)
    assert process.pid() is None


def test_the_last_log_lines_of_a_process_are_returned(tmp_path):
    process = sleeper(tmp_path, "p")
    assert "no log" in process.log_tail()
    process.log.write_text("\n".join(map(str, range(100))))
    assert process.log_tail(2) == "  98\n  99"


def test_programs_with_large_buffers_use_huge_pages(monkeypatch):
    monkeypatch.delenv("GLIBC_TUNABLES", raising=False)
    for program, huge in (("fuse", True), ("chunkserver", True), ("metadata", False)):
        given = environment(program)
        assert given["PATH"] == os.environ["PATH"]
        assert ("GLIBC_TUNABLES" in given) is huge
    monkeypatch.setenv("GLIBC_TUNABLES", "glibc.malloc.hugetlb=0")
    assert environment("fuse")["GLIBC_TUNABLES"] == "glibc.malloc.hugetlb=0"


@pytest.mark.full
def test_stopping_the_whole_cluster_includes_removed_members(tmp_path, cluster):
    directory = ClusterDir(tmp_path / "c")
    directory.create(cluster, cluster.nodes)
    directory.run.mkdir(exist_ok=True)
    words = ["-m", "chunkserver", "--data", directory.path / "gone-disk1/chunks"]
    command = [sys.executable, "-c", "print(flush=True); input()", *words]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as removed:
        removed.stdout.readline()
        (directory.run / "gone-disk1-chunkserver.pid").write_text(f"{removed.pid}\n")
        stop_nodes(directory.path, ("node1",))
        assert removed.poll() is None
        stop_nodes(directory.path, ())
        assert removed.wait(60) == -signal.SIGTERM


def test_stopping_the_whole_cluster_names_its_foreground_mounts(
    tmp_path, cluster, monkeypatch, caplog
):
    ClusterDir(tmp_path / "c").create(cluster, cluster.nodes)
    other = ClusterMap.create(bytes(range(1, 17)), cluster.nodes)
    ClusterDir(tmp_path / "other").create(other, other.nodes)
    monkeypatch.setattr(mounts, "mounts_at", lambda _: mountinfo.mounts_at("/proc"))
    where = tmp_path / "my files"
    words = ["-m", "fuse", "--cluster", "c/cluster.json", "--foreground", where]
    command = ["sh", "-c", "echo; read line", "sh", *words]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, **pipes) as mount:
        mount.stdout.readline()
        stop_nodes(tmp_path / "other", ())
        stop_nodes(tmp_path / "c", ("node1",))
        assert str(where) not in caplog.text
        stop_nodes(tmp_path / "c", ())
        assert f"`dfs umount '{where}'`" in caplog.text
        assert mount.poll() is None


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_new_map_keeps_the_credential_in_the_cluster_file(tmp_path, cluster, encoding):
    directory = ClusterDir(tmp_path)
    directory.file.write_text(portable_credential_file(cluster, PEM).decode(), encoding)
    directory.file.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(directory.file, 1234, 5678)
    old = directory.file.stat()
    first, *others = cluster.nodes
    moved = cluster.successor([replace(first, metadata_addr="tcp://10.0.0.9:7401"), *others])
    directory.adopt(moved)
    assert directory.file.read_bytes() == portable_credential_file(moved, PEM)
    new = directory.file.stat()
    assert (new.st_mode, new.st_uid, new.st_gid) == (old.st_mode, old.st_uid, old.st_gid)


def test_a_foreign_or_undecodable_credential_file_is_not_rewritten(tmp_path, cluster):
    directory = ClusterDir(tmp_path)
    foreign = portable_credential_file(ClusterMap.create(b"x" * 16, cluster.nodes), PEM)
    for content in (foreign, b"\xff\n" + PEM):
        directory.file.write_bytes(content)
        with pytest.raises(ConfigError, match=r"cluster\.json"):
            directory.adopt(cluster)
        assert directory.file.read_bytes() == content
        assert not directory.has_map()
    directory.file.write_bytes(b"\xff\n")  # without a credential, damage is repaired
    directory.adopt(cluster)
    assert cluster.cluster_id.hex() in directory.file.read_text()
