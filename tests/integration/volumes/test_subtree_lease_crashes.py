"""Mount processes that are killed while they hold write leases on subtrees."""

import contextlib
import fcntl
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from dfs.mounts.serving import servers_of
from tests.support.clusters.localcluster import wait_gone
from tests.support.clusters.meteredmount import (
    MeteredMount,
    acquire_write_leases,
    assert_sound,
    promptly,
    revocations,
    tree,
    write_synced,
)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]


@contextlib.contextmanager
def metadata_stopped(cluster):
    """No commit, intent or lock request is answered meanwhile."""
    try:
        for node in cluster.nodes:
            cluster.kill(node, ["metadata"], signal.SIGSTOP)
        yield
    finally:
        for node in cluster.nodes:
            cluster.kill(node, ["metadata"], signal.SIGCONT)


def kill(pid):
    os.kill(pid, signal.SIGKILL)
    wait_gone(pid)


def try_lock(file):
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def change_without_sync(directory):
    """Change a directory through its descriptor, because a path would need the volume's root."""
    opener = partial(os.open, mode=0o644, dir_fd=directory)
    for n in range(10):
        with open(f"f{n}", "xb", opener=opener) as file:
            file.write(b"%d" % n * 100)
    os.mkdir("sub", dir_fd=directory)
    os.rename("f0", "sub/moved", src_dir_fd=directory, dst_dir_fd=directory)
    os.link("f1", "sub/linked", src_dir_fd=directory, dst_dir_fd=directory)
    os.unlink("f2", dir_fd=directory)
    kept = {f"f{n}": b"%d" % n * 100 for n in (1, *range(3, 10))}
    return kept | {"sub": None, "sub/moved": b"0" * 100, "sub/linked": b"1" * 100}


def test_a_surviving_mount_keeps_its_leases_unsynced_operations_and_locks(shared_cluster, tmp_path):
    cluster, before = shared_cluster, revocations(shared_cluster)
    cluster.dfs("volume", "create", "survives")
    holder = MeteredMount(cluster, "survives", tmp_path / "holder", "--survive")
    other = MeteredMount(cluster, "survives", tmp_path / "other")
    places = (holder, "a"), (holder, "b"), (other, "c")
    for mount, name in places:
        (mount / name).mkdir()
    acquire_write_leases(*places)

    with contextlib.ExitStack() as stack:
        directories = [os.open(holder / name, os.O_RDONLY) for name in "ab"]
        for directory in directories:
            stack.callback(os.close, directory)
        first, locked = (stack.enter_context(open(holder / name / "lock", "wb")) for name in "ab")
        assert try_lock(first)  # The leader grants this lock, and lends the mount all further ones.
        server = servers_of(holder.pid)[-1]
        with metadata_stopped(cluster):
            assert try_lock(locked)
            wanted = [change_without_sync(each) | {"lock": b""} for each in directories]
            assert holder.metric("subtree_leases") == 2
            assert holder.metric("pending_bytes") > 0
            kill(server)

        assert [tree(holder / name) for name in "ab"] == wanted
        assert server not in servers_of(holder.pid)
        assert holder.writes_locally("a")
        assert holder.writes_locally("b")
        assert [tree(other / name) for name in "ab"] == wanted
        for name, held in zip("ab", (first, locked), strict=True):
            with open(other / name / "lock", "rb") as rival:
                assert not try_lock(rival)
                fcntl.flock(held, fcntl.LOCK_UN)
                wait_until(partial(try_lock, rival), what="the other mount gets the lock")
    assert revocations(cluster) == before
    assert other.metric("sessions_total") == 1
    holder.umount()
    assert_sound(cluster, "survives", other.path)
    other.umount()


def test_a_killed_mount_keeps_what_it_synced_and_blocks_only_its_subtree(shared_cluster, tmp_path):
    cluster, before = shared_cluster, revocations(shared_cluster)
    cluster.dfs("volume", "create", "killed")
    victim = MeteredMount(cluster, "killed", tmp_path / "victim")
    other = MeteredMount(cluster, "killed", tmp_path / "other")
    (victim / "a").mkdir()
    (other / "b").mkdir()
    acquire_write_leases((victim, "a"), (other, "b"))
    synced = {f"f{n}": b"%d" % n * size for n, size in enumerate((100_000, 10, 1000, 10))}
    pid, validated = victim.pid, other.metric("transactions_total")
    for name, data in synced.items():
        write_synced(victim / "a" / name, data)
    kill(pid)  # The last files are probably only in the intent log.

    written = {}

    def write_next():
        name = f"f{len(written)}"
        promptly(partial(write_synced, other / "b" / name, name.encode()))
        written[name] = name.encode()

    write_next()
    assert revocations(cluster) == before
    with ThreadPoolExecutor(1) as pool:
        reader = pool.submit(tree, other / "a")  # It waits until the leader revokes the lease.
        while not reader.done():
            write_next()
            # After the revocation, this mount is alone and exchanges its lease for that on `/`.
            assert other.metric("transactions_total") == validated or revocations(cluster) > before
            time.sleep(0.2)
    assert reader.result() == synced
    assert revocations(cluster) == before + 1
    write_next()
    assert other.metric("sessions_total") == 1
    assert tree(other / "b") == written
    assert_sound(cluster, "killed", other.path)
    victim.umount()
    other.umount()
