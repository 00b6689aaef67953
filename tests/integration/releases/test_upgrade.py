"""Rolling upgrade of a cluster that the released version made, and the way back, with a mount at work.

The released version is taken from the history of the repository and runs on the installed libraries.
"""

import fcntl
import filecmp
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from random import Random

import pytest

from dfs.mounts.serving import servers_of
from tests.integration.releases.sample_tree import fill, look
from tests.support.clusters.localcluster import wait_gone
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.clusters.replicas import complete_replicas
from tests.support.waiting import GC_TIMEOUT, wait_until

pytestmark = pytest.mark.mount


class LineAppender(threading.Thread):
    """Appends and syncs lines until it is stopped. `synced` counts the acknowledged lines."""

    def __init__(self, path):
        super().__init__()
        self.path, self.synced, self.failure = path, 0, None
        self.stopped = threading.Event()

    def run(self):
        try:
            with open(self.path, "ab", buffering=0) as file:
                while not self.stopped.wait(0.02):
                    file.write(b"line %d\n" % self.synced)
                    os.fsync(file.fileno())
                    self.synced += 1
        except OSError as e:
            self.failure = e

    def finish(self):
        self.stopped.set()
        self.join()
        assert self.failure is None
        assert self.synced > 10
        assert self.path.read_bytes() == b"".join(b"line %d\n" % i for i in range(self.synced))


def last_cycle(cluster):
    return json.loads(cluster.dfs("gc", "status", "--json").stdout)["round"].get("round", 0)


def create_and_delete_volume(cluster):
    """Create and delete a volume. The released version must be able to read the records that
    remain.
    """
    cluster.dfs("volume", "create", "short")
    cluster.dfs("volume", "delete", "--yes", "short")
    cluster.dfs("gc", "run")

    def forgotten():
        return [len(s["volumes"]) for s in cluster.node_status().values()] == [2] * 3

    wait_until(forgotten, GC_TIMEOUT, "journals of the system volume and of v only")


@pytest.mark.full
@pytest.mark.old_release
@pytest.mark.parametrize(
    "programs",
    [pytest.param("released", marks=pytest.mark.slow), "released_previous"],
    ids=["0.1", "0.7"],
)
def test_a_released_cluster_is_upgraded_and_downgraded_under_load(programs, request, tmp_path):
    released = request.getfixturevalue(programs)
    original = tmp_path / "original"
    original.write_bytes(os.urandom(9 << 20))
    cluster = Versions(tmp_path)
    cluster.tree = released
    try:
        cluster.init().up()
        cluster.dfs("volume", "create", "v", "--quota-files", "100000")
        mount = cluster.mount("v", tmp_path / "mnt", "--xattrs")
        fill(mount / "made", original)
        made = look(mount / "made")
        cluster.dfs("kv", "put", "colour", "blue")
        cluster.dfs("kv", "put", "gone", "soon")
        cluster.dfs("kv", "delete", "gone")

        for there, back in ((ROOT, released), (released, ROOT)):
            diary = LineAppender(mount / f"diary-{there.name}")
            diary.start()
            for node in cluster.nodes:
                cluster.tree = back
                cluster.exchange(node, there)
                cluster.dfs("kv", "put", f"{node}-{there.name}", "reached")
                with open(mount / f"{node}-{there.name}", "wb") as file:
                    file.write(os.urandom(1 << 20))  # stored in chunks, unlike the appended lines
                    os.fsync(file.fileno())
            diary.finish()
            assert look(mount / "made") == made

            assert cluster.dfs("kv", "get", "colour", "--level", "all").stdout.strip() == "blue"
            assert cluster.dfs("kv", "get", "gone", check=False).returncode == 1
            for node in cluster.nodes:
                assert cluster.dfs("kv", "get", f"{node}-{there.name}").stdout.strip() == "reached"
            assert cluster.status(check=True)["available"]
            if there is ROOT:
                create_and_delete_volume(cluster)

            # This version unmounts the other version's mount, and mounts the volume again.
            cluster.umount(mount)
            cluster.mount("v", mount, "--xattrs")
            assert look(mount / "made") == made
            copy = tmp_path / f"copy-{there.name}"
            cluster.dfs("get", "v:/made/large", copy)
            assert filecmp.cmp(original, copy, shallow=False)
            cluster.dfs("put", original, f"v:/put-{there.name}")
            complete_replicas(cluster, "v")
            cluster.dfs("fsck", "--all-copies", "v")
            if there == ROOT:  # a downgrade must also work after garbage collection
                cluster.dfs("gc", "run")
                wait_until(lambda: last_cycle(cluster) > 3, GC_TIMEOUT, "four GC cycles")
    finally:
        cluster.destroy()


@pytest.mark.full
def test_the_files_and_keys_of_the_first_release_open_whole(released, tmp_path):
    original = tmp_path / "original"
    original.write_bytes(Random(1).randbytes(9 << 20))
    cluster = Versions(tmp_path, nodes=1)
    cluster.tree = released
    try:
        cluster.init().up()
        cluster.dfs("volume", "create", "v", "--quota-files", "100000")
        mount = cluster.mount("v", tmp_path / "mnt", "--xattrs")
        fill(mount / "made", original)
        made = look(mount / "made")
        cluster.dfs("kv", "put", "colour", "blue")
        cluster.dfs("kv", "put", "gone", "soon")
        cluster.dfs("kv", "delete", "gone")
        cluster.umount(mount)
        cluster.down()

        cluster.tree = ROOT
        cluster.up()
        cluster.mount("v", mount, "--xattrs")
        assert look(mount / "made") == made
        assert filecmp.cmp(original, mount / "made/large", shallow=False)
        assert cluster.dfs("kv", "get", "colour").stdout.strip() == "blue"
        assert cluster.dfs("kv", "get", "gone", check=False).returncode == 1
        cluster.dfs("fsck", "--all-copies", "v")
    finally:
        cluster.destroy()


@pytest.mark.full
def test_space_of_data_deleted_by_the_released_version_is_reclaimed(released, tmp_path):
    kept, gone = tmp_path / "kept", tmp_path / "gone"
    kept.write_bytes(os.urandom(3 << 20))
    gone.write_bytes(os.urandom(30 << 20))
    cluster = Versions(tmp_path)
    cluster.tree = released
    try:
        cluster.init().up()
        for name in ("v", "w"):
            cluster.dfs("volume", "create", name)
            cluster.dfs("put", kept, gone, f"{name}:/")
        cluster.dfs("rm", "v:/gone")
        cluster.dfs("volume", "delete", "--yes", "w")
        command = (sys.executable, "-m", "dfs.cli.main", "put", "-", "v:/never")
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, env=cluster.env, cwd=released
        ) as killed:  # it has uploaded chunks that no tree will ever reference
            killed.stdin.write(os.urandom(40 << 20))
            killed.kill()
        assert stored(cluster) > 3 * gone.stat().st_size
        for node in cluster.nodes:
            cluster.exchange(node, ROOT)
            cluster.tree = released
        cluster.tree = ROOT
        for name in cluster.dfs("ls", "v:/").stdout.split():
            if name.startswith(".dfs-put-"):  # it references data written a second before the kill
                cluster.dfs("rm", f"v:/{name}")
        cluster.dfs("volume", "set", "--history", "none", "v")

        def reclaimed():
            cluster.dfs("gc", "run")  # repeatedly: the killed program's session expires after 15 s
            return stored(cluster) < 3.1 * kept.stat().st_size

        wait_until(reclaimed, GC_TIMEOUT, lambda: cluster.dfs("gc", "status").stdout, interval=1)
        cluster.dfs("get", "v:/kept", tmp_path / "copy")
        assert filecmp.cmp(kept, tmp_path / "copy", shallow=False)
        complete_replicas(cluster, "v")
        cluster.dfs("fsck", "--all-copies", "v")
    finally:
        cluster.destroy()


def stored(cluster):
    """Bytes that all chunkservers hold."""
    return sum(n["roles"]["chunkserver"]["chunk_bytes"] for n in cluster.status()["nodes"])


@pytest.mark.slow
def test_mounts_of_both_versions_share_a_volume(released, tmp_path):
    """Old and new mounts share open files and append to them, on nodes of either version."""
    cluster = Versions(tmp_path)
    cluster.tree = released
    try:
        cluster.init().up()
        cluster.dfs("volume", "create", "v")
        old = cluster.mount("v", tmp_path / "old")
        cluster.tree = ROOT
        new = [cluster.mount("v", tmp_path / f"new{n}") for n in range(2)]
        for nodes in ("old", "new"):
            for who, where in (("new", new[0]), ("old", old)):
                path = f"{nodes}-{who}"
                (new[1] / path).write_text("content")
                wait_until((where / path).exists, what="it is seen")
                with open(new[1] / path) as file:
                    (where / path).unlink()
                    time.sleep(2)
                    if who == "new":
                        assert file.read() == "content"
                wait_until(lambda path=path: not (old / path).exists(), what="it is gone")
            log = f"log-{nodes}"
            (new[0] / log).touch()
            wait_until((new[1] / log).exists, what="it is seen")
            logs = [open(where / log, "ab", buffering=0) for where in new]
            for n in range(40):
                logs[n % 2].write(b"%d\n" % n)
            for each in logs:
                os.fsync(each.fileno())
                each.close()
            assert sorted(map(int, (old / log).read_text().split())) == list(range(40))
            with open(new[0] / log) as one, open(new[0] / log) as same, open(new[1] / log) as two:
                fcntl.flock(one, fcntl.LOCK_EX)
                assert locked(same)
                if nodes == "new":
                    wait_until(lambda file=two: locked(file), 30, "nodes are asked for locks again")
                else:  # which know none
                    assert not locked(two)
            if nodes == "old":
                for node in cluster.nodes:
                    cluster.exchange(node, ROOT)
        left = len(os.listdir(new[0]))
        cluster.umount(old)
        wait_until(lambda: used(new[0]) == left + 1, 90, "orphans are purged")
        cluster.dfs("fsck", "v")
    finally:
        cluster.destroy()


def locked(file):
    """Try to lock the file, and return whether it was already locked."""
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(file, fcntl.LOCK_UN)
    return False


def used(where):
    """Inodes that a volume holds."""
    found = os.statvfs(where)
    return found.f_files - found.f_ffree


@pytest.fixture(scope="module")
def one_node(tmp_path_factory, released_with_survive):
    """Daemons of this release that still admit older mounts, for the tests that upgrade those."""
    cluster = Versions(tmp_path_factory.mktemp("one-node"), nodes=1)
    try:
        yield cluster.upgraded_from(released_with_survive)
    finally:
        cluster.destroy()


@pytest.mark.parametrize("how", ["upgrade", pytest.param("kill", marks=pytest.mark.full)])
@pytest.mark.parametrize(
    "release",
    [
        pytest.param("released_with_survive", marks=pytest.mark.slow),
        pytest.param("released_with_sites", marks=pytest.mark.slow),
        pytest.param("released_with_keyspaces", marks=pytest.mark.slow),
        pytest.param("released_with_fences", marks=pytest.mark.slow),
        pytest.param("released_with_block_volumes", marks=pytest.mark.slow),
        "released_previous",
    ],
)
def test_a_surviving_mount_of_a_release_is_taken_over(one_node, release, request, tmp_path, how):
    """`--upgrade` commits first; after a kill, the old handoff log also has uncommitted changes."""
    installed = tmp_path / "installed"
    installed.symlink_to(request.getfixturevalue(release))
    cluster = one_node
    volume = f"{release}-{how}"
    try:
        cluster.dfs("volume", "create", volume)
        cluster.tree = installed
        where = cluster.mount(volume, tmp_path / "mount", "--survive")
        supervisor = int((cluster.dir / "run" / f"mount-{volume}.pid").read_text())
        (old,) = servers_of(supervisor)
        assert f"PYTHONPATH={installed}".encode() in Path(f"/proc/{old}/environ").read_bytes()
        with (
            open(where / "log", "a+b", buffering=0) as log,
            open(where / "removed", "w+b", buffering=0) as removed,
        ):
            fcntl.flock(log, fcntl.LOCK_EX)
            removed.write(b"content")
            os.unlink(where / "removed")
            installed.unlink()
            installed.symlink_to(ROOT)
            (where / "directory").mkdir()
            log.write(b"before")
            if how == "upgrade":
                cluster.dfs("mount", "--upgrade", volume, where)
            else:  # the spare has the old program too, so it must die first
                for child in Path(f"/proc/{old}/task/{old}/children").read_text().split():
                    if Path(f"/proc/{child}/comm").read_text() == "dfs-spare\n":
                        os.kill(int(child), signal.SIGKILL)
                        wait_gone(int(child))
                os.kill(old, signal.SIGKILL)
            log.write(b" and after")
            os.fsync(log.fileno())
            assert servers_of(supervisor) not in ([], [old])
            large = bytes(range(251)) * 3000  # It needs a slab, which the old log lacks.
            removed.write(large)
            os.kill(servers_of(supervisor)[-1], signal.SIGKILL)
            os.posix_fadvise(removed.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert os.pread(removed.fileno(), 1 << 20, 0) == b"content" + large
            with open(where / "log") as other, pytest.raises(BlockingIOError):
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert sorted(os.listdir(where)) == ["directory", "log"]
        assert cluster.dfs("cat", f"{volume}:/log").stdout == "before and after"
        cluster.umount(where)
    finally:
        cluster.tree = ROOT


@pytest.mark.full
def test_an_upgraded_mount_ends_its_snapshots_directory_and_keeps_open_files(
    one_node, released_with_block_volumes, tmp_path
):
    installed = tmp_path / "installed"
    installed.symlink_to(released_with_block_volumes)
    cluster = one_node
    cluster.dfs("volume", "create", "browsed")
    try:
        cluster.tree = installed
        where = cluster.mount("browsed", tmp_path / "mount", "--survive")
        (where / "file").write_text("old")
        cluster.dfs("snapshot", "create", "--sync", "browsed", "then")
        with open(where / ".snapshots/then/file") as old:
            installed.unlink()
            installed.symlink_to(ROOT)
            cluster.dfs("mount", "--upgrade", "browsed", where)
            assert old.read() == "old"
            wait_until(lambda: not (where / ".snapshots").exists(), 60, "the end of the name")
        cluster.umount(where)
    finally:
        cluster.tree = ROOT
