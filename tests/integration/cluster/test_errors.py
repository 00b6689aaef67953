"""A failing command promptly prints one line, sets its exit status and leaves no partial work."""

import contextlib
import errno
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time

import pytest

from tests.support.clusters.localcluster import ROLES, LocalCluster, free_ports, wait_gone
from tests.support.waiting import wait_until

pytestmark = pytest.mark.realtime


def refused(cluster, *args, status=1, **kw):
    """Run `dfs ...`, which must fail with one line; returns that line."""
    done = cluster.dfs(*args, check=False, **kw)
    assert done.returncode == status, (args, done.stdout, done.stderr)
    assert done.stderr.startswith("dfs: "), done.stderr
    assert len(done.stderr.splitlines()) == 1, done.stderr
    return done.stderr.strip()


@contextlib.contextmanager
def started(cluster, *args, **kw):
    """Run `dfs ...` in the background. After the block, it has ended and its pipes are closed."""
    with subprocess.Popen(
        [sys.executable, "-m", "dfs.cli.main", *map(str, args)],
        env=cluster.env,
        stderr=subprocess.PIPE,
        **kw,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(scope="module")
def volume(shared_cluster):
    shared_cluster.dfs("volume", "create", "v")
    return shared_cluster


def names(cluster):
    return {entry["name"] for entry in json.loads(cluster.dfs("ls", "--json", "v:/").stdout)}


# ------------------------------------------------------------------------------- files and streams


@pytest.mark.full
@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_an_interrupted_put_leaves_nothing(volume, number, status):
    before = names(volume)
    with started(volume, "put", "-", "v:/slow", stdin=subprocess.PIPE) as putting:
        putting.stdin.write(bytes(8 << 20))
        putting.stdin.flush()
        wait_until(lambda: names(volume) != before, what="the temporary file")
        assert "slow" not in names(volume)
        putting.send_signal(number)
        assert putting.wait(15) == status
        assert putting.stderr.read() == b"dfs: interrupted\n"
    assert names(volume) == before


@pytest.mark.full
def test_an_interrupted_get_leaves_only_its_partial_file(volume, tmp_path):
    volume.dfs("put", "-", "v:/big", input=os.urandom(64 << 20), text=False)
    with started(volume, "get", "v:/big", tmp_path / "big") as getting:
        wait_until(lambda: list(tmp_path.iterdir()) or getting.poll() is not None, what="a file")
        getting.send_signal(signal.SIGTERM)
        if getting.wait(15):  # it may have been done already
            assert getting.returncode == 143
            assert list(tmp_path.iterdir()) == list(tmp_path.glob(".dfs-get-*"))
    volume.dfs("get", "-f", "v:/big", tmp_path / "big")
    assert list(tmp_path.iterdir()) == [tmp_path / "big"]


@pytest.mark.full
def test_a_killed_put_shows_no_partial_file(volume):
    with started(volume, "put", "-", "v:/never", stdin=subprocess.PIPE) as putting:
        putting.stdin.write(bytes(8 << 20))
        putting.stdin.flush()
        wait_until(lambda: any(n.startswith(".dfs-put-") for n in names(volume)), what="a part")
        putting.kill()
        putting.wait()
    assert "never" not in names(volume)
    for name in names(volume):
        if name.startswith(".dfs-put-"):
            volume.dfs("rm", f"v:/{name}")


@pytest.mark.full
def test_closed_full_and_broken_standard_streams_are_handled(volume):
    volume.dfs("put", "-", "v:/stream", input=b"x" * (9 << 20), text=False)
    program = f"{sys.executable} -m dfs.cli.main"

    def shell(line):
        return subprocess.run(
            ["bash", "-c", f"set -o pipefail; {line}"],
            env={**volume.env, "DFS": program},
            capture_output=True,
            timeout=60,
            check=False,
        )

    assert b"standard input is closed" in shell("$DFS put - v:/closed <&-").stderr
    assert b"standard output is closed" in shell("$DFS cat v:/stream >&-").stderr
    for command in ("cat v:/stream", "ls v:/", "get v:/stream -"):
        full = shell(f"$DFS {command} >/dev/full")
        assert (full.returncode, full.stderr) == (
            1,
            b"dfs: standard output: No space left on device\n",
        )
    gone = shell("$DFS cat v:/stream | head -c1")
    assert (gone.returncode, gone.stdout, gone.stderr) == (141, b"x", b"")


@pytest.mark.full
@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("ls", "v:/nope"), "v:/nope: No such file or directory"),
        (("put", "/nope", "v:/"), "/nope: No such file or directory"),
        (("put", "/etc/hostname", "v:/no/x"), "v:/no/x: No such file or directory"),
        (("put", "/etc", "v:/"), "/etc is a directory: use -r"),
        (("put", "-r", "/dev/null", "v:/"), "/dev/null is a device, pipe or socket"),
        (("put", "/proc/self/mem", "v:/"), "/proc/self/mem: Input/output error"),
        (("put", "/no\npe", "v:/"), "/no\\npe: No such file or directory"),
        (("get", "v:/nope", "/tmp/x"), "v:/nope: No such file or directory"),
        (("get", "v:/", "-"), "cannot be written to standard output"),
        (("get", "v:/nope", "/no/such"), "/no is not a directory"),
        (("rm", "-r", "v:/"), "v:/ is the root of the volume"),
        (("mkdir", "v:/"), "v:/ is the root of the volume"),
        (("mv", "v:/", "v:/x"), "v:/ is the root of the volume"),
        (("volume", "delete", "none"), "no volume is named 'none'"),
        (("ls", "v:/a\nb\x1b[31m"), "v:/a\\nb\\x1b[31m: No such file"),
        (("volume", "create", "v"), "volume 'v' exists"),
        (("volume", "create", "a/b"), "'a/b' is not a valid volume name"),
        (("ls", "none:/"), "no volume is named 'none'"),
    ],
)
def test_an_error_names_its_subject(volume, args, message):
    assert message in refused(volume, *args)


@pytest.mark.full
def test_an_unreadable_file_does_not_stop_the_rest_of_a_copy(volume, tmp_path):
    for name in ("a", "z"):
        (tmp_path / name).write_text(name)
    volume.dfs("mkdir", "v:/some")
    done = volume.dfs(
        "put", tmp_path / "a", "/proc/self/mem", tmp_path / "z", "v:/some", check=False
    )
    assert (done.returncode, done.stdout) == (1, "put 2 files, 2 B\n")
    assert done.stderr == "dfs: /proc/self/mem: Input/output error\n"
    listed = json.loads(volume.dfs("ls", "--json", "v:/some").stdout)
    assert [entry["name"] for entry in listed] == ["a", "z"]
    volume.dfs("rm", "-r", "v:/some")


@pytest.mark.full
def test_a_slash_at_the_end_means_a_directory(volume):
    volume.dfs("put", "/etc/hostname", "v:/file")
    for command in (("rm", "-r"), ("ls",), ("cat",)):
        assert "v:/file: Not a directory" in refused(volume, *command, "v:/file/")
    volume.dfs("put", "-", "v:/kept", input="kept")
    for target in ("v:/kept", "v:/new"):  # neither replaced nor created
        assert f"{target}: Not a directory" in refused(volume, "mv", "v:/file", f"{target}/")
    assert volume.dfs("cat", "v:/kept").stdout == "kept"
    volume.dfs("rm", "v:/file", "v:/kept")


@pytest.mark.full
def test_get_writes_into_special_files_without_replacing_them(volume, tmp_path):
    """This covers pipes, devices and descriptor paths, including a file that the shell appends to."""
    volume.dfs("put", "-", "v:/line", input="text\n")
    fifo, log = tmp_path / "fifo", tmp_path / "log"
    os.mkfifo(fifo)
    with subprocess.Popen(["cat", fifo], stdout=subprocess.PIPE) as reader:
        volume.dfs("get", "-f", "v:/line", fifo)
        assert reader.stdout.read() == b"text\n"
    assert fifo.is_fifo()
    volume.dfs("get", "v:/line", "/dev/null")
    assert volume.dfs("get", "v:/line", "/dev/stdout").stdout == "text\n"
    log.write_text("before\n")
    with log.open("a") as out:
        get = [sys.executable, "-m", "dfs.cli.main", "get", "-f", "v:/line", "/dev/stdout"]
        subprocess.run(get, env=volume.env, stdout=out, check=True)
    assert log.read_text() == "before\ntext\n"


@pytest.mark.full
def test_nothing_is_deleted_without_confirmation(volume):
    volume.dfs("volume", "create", "kept")
    for answer in ("", "n\n", "y"):  # end of input, a refusal, and an incomplete line
        done = volume.dfs("volume", "delete", "kept", input=answer, check=False)
        if answer == "y":
            assert done.returncode == 0
        else:
            assert done.returncode == 1
            assert done.stderr.endswith(
                "dfs: volume kept was not deleted: pass --yes to delete it without confirmation\n"
            )
    assert "no volume is named 'kept'" in refused(volume, "volume", "info", "kept")


# ------------------------------------------------------------------------------- peers and addresses


@contextlib.contextmanager
def peer(answer):
    """Run a server that is not a dfs node, and yield its port."""

    def serve():
        with contextlib.suppress(OSError):
            while True:
                connection, _ = server.accept()
                kept.append(connection)
                if answer:
                    connection.sendall(answer)

    kept = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield server.getsockname()[1]
        server.shutdown(socket.SHUT_RDWR)
    for connection in kept:
        connection.close()
    thread.join(5)


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n" + b" " * 64, "is the peer a dfs node?"),
        (b"dF\x63\x01" + bytes(60), "wire format 99"),
        (b"", "no answer within"),
    ],
    ids=["http", "version", "silent"],
)
def test_a_port_of_another_service_is_reported(tmp_path, answer, message):
    c = LocalCluster(tmp_path)
    c.dir.mkdir()
    with peer(answer) as port:
        value = {"format": 1, "cluster_id": "ab" * 16, "seeds": [f"tcp://127.0.0.1:{port}"]}
        (c.dir / "cluster.json").write_text(json.dumps(value))
        line = refused(c, "volume", "list", timeout=20)
    assert message in line
    assert f"tcp://127.0.0.1:{port}" in line


@pytest.mark.full
def test_the_cluster_file_of_another_cluster_is_refused(volume, tmp_path):
    c = LocalCluster(tmp_path)
    c.dir.mkdir()
    value = json.loads((volume.dir / "cluster.json").read_text())
    (c.dir / "cluster.json").write_text(json.dumps({**value, "cluster_id": "ab" * 16}))
    line = refused(c, "ls", "v:/")
    assert "does not belong to the cluster that answers" in line
    assert f"serves cluster {value['cluster_id'][:8]}, not abababab" in line


# ------------------------------------------------------------------------------- processes and quorums


@pytest.mark.full
def test_commands_fail_without_a_quorum_and_work_when_it_returns(tmp_path):
    c = LocalCluster(tmp_path)
    try:
        c.init().up()
        c.dfs("volume", "create", "v")
        c.mount("v", tmp_path / "mounted")
        c.kill("node2")
        c.kill("node3")
        commands = [("ls", "v:/"), ("put", "/etc/hostname", "v:/"), ("volume", "list")]
        commands += [("volume", "create", "w"), ("mount", "v", tmp_path / "m"), ("fsck", "v")]
        (tmp_path / "m").mkdir()
        with contextlib.ExitStack() as stack:
            for command, process in [
                (command[0], stack.enter_context(started(c, "--timeout", "3", *command)))
                for command in commands
            ]:
                assert process.wait(30) == (8 if command == "fsck" else 1)
                stderr = process.stderr.read().decode()
                assert "no quorum within 3 s (" in stderr
                assert "node2" in stderr
                assert "node3" in stderr
                assert len(stderr.splitlines()) == 1
        status = c.dfs("cluster", "status", check=False)
        assert status.returncode == 1
        assert "metadata: 4096 of 4096 partitions have no quorum" in status.stdout
        assert max(map(len, status.stdout.splitlines()[:7])) < 80

        c.kill("node1")
        began = time.monotonic()  # the mount would take 30 s to answer, so it must not be queried
        c.umount(tmp_path / "mounted")
        assert time.monotonic() - began < 10
        assert "Connection refused): start the daemons with `systemctl" in refused(c, "ls", "v:/")

        # Wrong pid files: one names an unrelated process, and one is missing while its process
        # runs.
        stranger = subprocess.Popen(["sleep", "100"])
        try:
            (c.dir / "run" / "node1-metadata.pid").write_text(f"{stranger.pid}\n")
            with (
                started(c, "cluster", "up", stdout=subprocess.PIPE) as first,
                started(c, "cluster", "up", stdout=subprocess.PIPE) as second,
            ):
                assert (first.wait(60), second.wait(60)) == (0, 0)
                outputs = sorted(up.stdout.read().decode() for up in (first, second))
            assert "(0 processes started, 6 already running)" in outputs[0]
            assert "(6 processes started, 0 already running)" in outputs[1]
            (c.dir / "run" / "node2-metadata.pid").unlink()
            assert c.dfs("ls", "v:/").returncode == 0
            pids = [c.pid(n, r) for n in ("node1", "node3") for r in ROLES]
            assert "(6 processes stopped)" in c.dfs("cluster", "down").stdout
            for pid in pids:
                wait_gone(pid)
            assert stranger.poll() is None
            assert "(0 processes stopped)" in c.dfs("cluster", "down").stdout
        finally:
            stranger.kill()
            stranger.wait()
    finally:
        c.destroy()


@pytest.mark.full
def test_a_node_without_its_data_is_not_started_blank(tmp_path):
    c = LocalCluster(tmp_path)
    try:
        c.init()
        hidden = tmp_path / "hidden"
        (c.dir / "node1").rename(hidden)
        line = refused(c, "cluster", "up")
        assert "dfs: node1: " in line
        assert "must not start with an empty directory" in line
        assert not (c.dir / "node1").exists()
        assert c.status()["nodes"][1]["roles"]["metadata"]["up"]  # the others run
        hidden.rename(c.dir / "node1")
        (c.dir / "map").write_bytes(b"junk")
        up = c.dfs("cluster", "up")
        assert "(2 processes started, 4 already running)" in up.stdout
        assert f"the cluster map {c.dir / 'map'} is damaged" in up.stderr
        assert "there is a cluster" in refused(c, "cluster", "init", "--dir", c.dir)
    finally:
        c.destroy()


@pytest.mark.full
def test_up_fails_cleanly_on_the_ports_of_another_cluster(volume, tmp_path):
    c = LocalCluster(tmp_path)
    port = int(json.loads((volume.dir / "cluster.json").read_text())["seeds"][0].rpartition(":")[2])
    c.dfs("cluster", "init", "--dir", c.dir, "--base-port", port)
    try:
        done = c.dfs("cluster", "up", check=False)
        assert done.returncode == 1
        lines = done.stderr.splitlines()
        assert len(lines) == 6
        assert all("ended with status 1: cannot listen at tcp://" in line for line in lines)
        assert not list((c.dir / "run").iterdir())
        assert volume.dfs("ls", "v:/").returncode == 0
    finally:
        c.destroy()


# ------------------------------------------------------------------------------- mounts and disks


@pytest.mark.full
@pytest.mark.mount
def test_unusable_mount_points_are_refused(volume, tmp_path):
    where = tmp_path / "m"
    assert "does not exist: mkdir" in refused(volume, "mount", "v", where)
    where.mkdir()
    (where / "x").write_text("x")
    assert "is not empty" in refused(volume, "mount", "v", where)
    assert "is not a directory" in refused(volume, "mount", "v", where / "x")
    (where / "x").unlink()
    assert "no volume is named 'none'" in refused(volume, "mount", "none", where)
    volume.mount("v", where)
    assert "mounted on it already" in refused(volume, "mount", "v", where)
    with (where / "held").open("w") as held:
        assert f"is busy: process {os.getpid()} (" in refused(volume, "umount", where)
        pid = int((volume.dir / "run" / "mount-v.pid").read_text())
        began = time.monotonic()
        done = volume.dfs("umount", "--lazy", where)
        assert time.monotonic() - began < 20
        assert f"{where} is detached; process " in done.stderr
        held.write("written after")
    wait_gone(pid)
    assert volume.dfs("cat", "v:/held").stdout == "written after"
    volume.mount("v", where)
    pid = int((volume.dir / "run" / "mount-v.pid").read_text())
    os.kill(pid, signal.SIGKILL)
    wait_gone(pid)
    assert f"dead mount whose process has ended: `dfs umount {where}`" in refused(
        volume, "mount", "v", where
    )
    volume.umount(where)
    volume.mount("v", where)
    volume.umount(where)


def free_bytes(path):
    s = os.statvfs(path)
    return s.f_bavail * s.f_frsize


@pytest.mark.full
@pytest.mark.mount
def test_full_disks_refuse_writes_until_space_is_freed(tmp_path):
    """Chunk data on small file systems: 256 MiB of each are kept free, so 24 MiB are left."""
    c = LocalCluster(tmp_path)
    disks = [c.dir / node / "chunks" for node in c.nodes]
    data = os.urandom(16 << 20)
    base = free_ports(6)
    try:
        c.dfs("cluster", "init", "--dir", c.dir, "--base-port", base)
        for disk in disks:
            marker = (disk / "MARKER").read_bytes()
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=280m", "dfs", disk], check=True)
            (disk / "MARKER").write_bytes(marker)
        c.up()
        c.dfs("volume", "create", "v")
        where = c.mount("v", tmp_path / "m")

        (disks[2] / "filler").write_bytes(bytes(24 << 20))
        c.dfs("put", "-", "v:/one", input=data, text=False)  # two of three disks have free space
        report = c.status(check=True)
        full = [node["roles"]["chunkserver"]["full"] for node in report["nodes"]]
        assert full[2]
        assert "DISK_FULL" in c.dfs("cluster", "status").stdout

        other = os.urandom(16 << 20)
        result = c.dfs("put", "-", "v:/two", input=other, text=False, check=False)
        assert result.returncode == 1
        assert result.stderr.startswith(b"dfs: v:/two: no space left")

        def refused():  # garbage from the previous put is collected, so the disks must be refilled
            nonlocal result
            for disk in disks:
                with (disk / "filler").open("ab") as filler:
                    filler.write(bytes(max(0, free_bytes(disk) - (256 << 20))))
            result = c.dfs("put", "-", "v:/two", input=other[:5000], text=False, check=False)
            return result.returncode == 1 or c.dfs("rm", "v:/two").returncode

        # As on a mount, data that does not fit is refused before it is sent.
        wait_until(refused, 90, "nothing makes room any more")
        assert re.fullmatch(
            rb"dfs: v:/two: no space left: [01] of 3 chunkservers have free space, but 2 must; disk full:"
            rb" (node[123] \S+/chunks,? ?){2,3}; delete data or add capacity"
            rb" \(`dfs cluster status`\)\n",
            result.stderr,
        )
        c.dfs("put", "-", "v:/small", input=other[:3000], text=False)  # it needs no chunkserver
        c.dfs("rm", "v:/small")
        assert names(c) == {"one"}
        with pytest.raises(OSError, match="No space left"):
            (where / "three").write_bytes(other)
        c.dfs("rm", "v:/one")
        (where / "three").unlink()
        assert names(c) == set()

        for disk in disks:
            subprocess.run(["mount", "-o", "remount,size=400m", disk], check=True)

        def accepted():  # the mount looks at full disks every second
            try:
                (where / "four").write_bytes(other)
            except OSError as e:
                assert e.errno == errno.ENOSPC  # noqa: PT017 - any other is a failure
                return False
            return True

        wait_until(accepted, 15, "the mount sees that there is room")
        c.dfs("put", "-", "v:/five", input=data, text=False)
        assert (where / "four").read_bytes() == other
        assert c.dfs("cat", "v:/five", text=False).stdout == data
    finally:
        for m in c.mounts:
            subprocess.run(["umount", "-l", m], check=False, capture_output=True)
        c.dfs("cluster", "down", check=False)
        for disk in disks:
            subprocess.run(["umount", "-l", disk], check=False, capture_output=True)
        c.destroy()


@pytest.mark.full
def test_an_empty_disk_does_not_return_under_a_used_name(cluster, tmp_path):
    cluster.dfs("volume", "create", "v")
    where = tmp_path / "again"
    args = (
        "node",
        "format",
        "--cluster-map",
        cluster.dir / "map",
        "--name",
        "node1",
        "--data",
        where,
    )
    refused = cluster.dfs(*args, check=False)
    assert refused.returncode == 1
    assert "lost its disk" in refused.stderr
    assert not (where / "metadata").exists()
    cluster.dfs(*args, "--role", "chunkserver")  # chunks are copied back from the others
    cluster.dfs(
        "node",
        "format",
        "--cluster-map",
        cluster.dir / "map",
        "--name",
        "node1",
        "--data",
        tmp_path / "n",
        "--new",
    )
    assert (tmp_path / "n" / "metadata" / "MARKER").exists()
