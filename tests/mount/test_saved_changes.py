"""A mount that ends in an outage saves its changes, and they arrive when the cluster returns."""

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from subprocess import PIPE

import pytest

from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.mounts.mount_users import pids
from dfs.mounts.serving import servers_of
from dfs.system.command_line import command_line
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.localcluster import wait_gone
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.full,
    pytest.mark.kernel_transport("about a supervisor"),
]

# With this `sitecustomize`, a mount gives up after seconds of an outage.
HURRIED = """
import sys
if "fuse" in sys.orig_argv or "dfs.fuse" in sys.orig_argv:
    from dfs.client.hard import outage_watch
    from dfs.fuse.barrier import waiting
    from dfs.fuse.survive import supervisor
    supervisor.START_TIMEOUT = 3.0
    outage_watch.DEADLINE = outage_watch.LAST_WRITES_TIMEOUT = waiting.TIMEOUT = 1.0
"""
PATIENT = """
    from dfs.fuse.closing import saving
    saving.DEADLINE = outage_watch.DEADLINE = 1e6
"""
OPEN = b"open file " * 50_000
WRITER = f"""
import os, sys
file = os.open("open", os.O_CREAT | os.O_WRONLY)
os.fsync(file)
print(flush=True)
sys.stdin.readline()
os.write(file, {OPEN[:10]} * {len(OPEN) // 10})
os.rename("closed", "renamed")
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def hurried(cluster, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HURRIED)
    return {"PYTHONPATH": str(tmp_path)}


def wait_for_lease(where, log):
    def has_lease():
        (where / "closed").write_text("earlier")
        return "acquired the write lease" in log.read_text()

    wait_until(has_lease)


@contextlib.contextmanager
def writing_in_an_outage(cluster, where, variables, *options):
    """Mount the volume v, stop its cluster, and keep a file with unsynced writes open."""
    where.mkdir()
    cluster.mounts.append(where)
    cluster.dfs("mount", *options, "v", where, variables=variables)
    wait_for_lease(where, cluster.dir / "log" / "mount-v.log")
    command = [sys.executable, "-S", "-c", WRITER]
    with subprocess.Popen(command, cwd=where, stdin=PIPE, stdout=PIPE, bufsize=0) as program:
        try:
            assert program.stdout.readline()
            for node in cluster.nodes:
                cluster.kill(node)
            program.stdin.write(b"\n")
            assert program.stdout.readline()
            yield
        finally:
            program.kill()  # Its close would wait for the cluster.


def saved_changes(cluster):
    return json.loads(cluster.dfs("saved-changes", "list", "--json").stdout)


def appliers(cluster):
    place = os.fsencode(cluster.dir / "saved-changes")
    return [pid for pid in pids() if any(word.startswith(place) for word in command_line(pid))]


def power_off(cluster):
    """End the process that the mount has left, as the end of its machine or its container does."""
    wait_until(lambda: appliers(cluster))
    for pid in appliers(cluster):
        os.kill(pid, signal.SIGKILL)
        wait_gone(pid)


def require_files(cluster):
    assert cluster.dfs("ls", "v:/").stdout.split() == ["open", "renamed"]
    assert cluster.dfs("cat", "v:/open").stdout.encode() == OPEN


def test_the_changes_of_a_forced_unmount_arrive_by_themselves_and_are_encrypted_until_then(
    cluster, tmp_path, hurried
):
    key = tmp_path / "key"
    key.write_text("a long enough secret")
    cluster.env["DFS_KEY_FILE"] = str(key)
    cluster.dfs("volume", "create", "--encrypt", "--quota-bytes", "1G", "v")
    with writing_in_an_outage(cluster, tmp_path / "m", hurried):
        assert "are saved in" in cluster.refused("umount", "--force", tmp_path / "m")
    assert not mounts_at(tmp_path / "m")
    (saved,) = saved_changes(cluster)
    assert (saved["volume"], saved["mountpoint"]) == ("v", str(tmp_path / "m"))
    assert OPEN[:100] not in Path(saved["path"], "changes").read_bytes()
    key.rename(tmp_path / "moved")
    cluster.env["DFS_KEY_FILE"] = str(tmp_path / "moved")
    cluster.up()
    wait_until(lambda: not appliers(cluster), timeout=120)
    require_files(cluster)
    assert saved_changes(cluster) == []


@pytest.mark.parametrize("options", [(), ("--exclusive",)], ids=["shared", "exclusive"])
def test_a_plain_unmount_returns_once_the_changes_are_saved_and_the_next_mount_has_them(
    cluster, tmp_path, hurried, options
):
    cluster.dfs("volume", "create", "v")
    where = tmp_path / "m"
    with writing_in_an_outage(cluster, where, hurried, *options):
        pass
    wait_until(lambda: subprocess.run(["umount", "-c", "-i", where], check=False).returncode == 0)
    assert len(saved_changes(cluster)) == 1
    power_off(cluster)
    cluster.up()
    cluster.dfs("mount", *options, "v", where)
    assert (where / "open").read_bytes() == OPEN
    assert saved_changes(cluster) == []
    require_files(cluster)


def test_the_changes_of_a_process_that_dies_in_an_outage_outlast_its_supervisor(
    cluster, tmp_path, hurried
):
    cluster.dfs("volume", "create", "v")
    where = tmp_path / "m"
    with writing_in_an_outage(cluster, where, hurried):
        supervisor = int((cluster.dir / "run" / "mount-v.pid").read_text())
        (server,) = servers_of(supervisor)
        os.kill(server, signal.SIGKILL)
        wait_gone(server)
        assert "are saved in" in cluster.refused("umount", "--force", where)
    assert not mounts_at(where)
    cluster.up()
    cluster.dfs("saved-changes", "apply", "--wait")
    require_files(cluster)


def test_a_mount_in_the_foreground_saves_early_and_waits_for_the_arrival(cluster, tmp_path):
    """The patience of other mounts is infinite here, so that the test asserts no speed."""
    (tmp_path / "sitecustomize.py").write_text(HURRIED + PATIENT)
    cluster.dfs("volume", "create", "v")
    where = tmp_path / "m"
    where.mkdir()
    cluster.mounts.append(where)
    command = [sys.executable, "-m", "dfs.cli.main", "mount", "--foreground"]
    variables = cluster.env | {"PYTHONPATH": str(tmp_path)}
    log = tmp_path / "log"
    with (
        log.open("w") as output,
        subprocess.Popen([*command, "v", where], env=variables, stderr=output) as mount,
    ):
        try:
            wait_until(lambda: mounts_at(where))
            wait_for_lease(where, log)
            for node in cluster.nodes:
                cluster.kill(node)
            (where / "closed").rename(where / "renamed")
            mount.terminate()
            wait_until(lambda: saved_changes(cluster), timeout=50)
            assert mount.poll() is None
            cluster.up()
            assert mount.wait(120) == 1
        finally:
            mount.kill()
    assert cluster.dfs("cat", "v:/renamed").stdout == "earlier"


# One thread waits for the first half of the file, which is not cached, and so keeps pages locked.
MAPPER = """
import mmap, os, sys, threading
file = os.open("mapped", os.O_RDWR)
pages = mmap.mmap(file, 0)
half = len(pages) // 2
pages.madvise(mmap.MADV_RANDOM)
pages[half:]
print(flush=True)
sys.stdin.readline()
threading.Thread(target=os.pread, args=(file, 4096, 0), daemon=True).start()
pages[half:] = b"x" * half
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("has_peer", [False, True], ids=["alone", "beside_another_mount"])
def test_a_forced_unmount_saves_the_dirty_pages_of_a_mapping(cluster, tmp_path, hurried, has_peer):
    half = 4 << 20
    earlier = random.Random(0).randbytes(half).hex()
    (tmp_path / "mapped").write_text(earlier)
    cluster.dfs("volume", "create", "--quota-bytes", "1G", "v")
    cluster.dfs("put", tmp_path / "mapped", "v:/mapped")
    where = tmp_path / "m"
    for each in [tmp_path / "peer"] * has_peer + [where]:
        each.mkdir()
        cluster.mounts.append(each)
        cluster.dfs("mount", "v", each, variables=hurried)
    command = [sys.executable, "-S", "-c", MAPPER]
    with subprocess.Popen(command, cwd=where, stdin=PIPE, stdout=PIPE, bufsize=0) as program:
        try:
            assert program.stdout.readline()
            for node in cluster.nodes:
                cluster.kill(node)
            time.sleep(LEASE_SECONDS + 1)  # The kernel's attributes of the mount's root expire.
            program.stdin.write(b"\n")
            assert program.stdout.readline()
            error = cluster.refused("umount", "--force", where)
        finally:
            program.kill()
    assert "are saved in" in error
    assert "may hold" not in error
    cluster.up()
    cluster.dfs("saved-changes", "apply", "--wait")
    assert cluster.dfs("cat", "v:/mapped").stdout == earlier[:half] + "x" * half
