"""Real daemons on disks that have no free byte, or that hang."""

import contextlib
import json
import os
import shutil
import subprocess
import threading
from random import Random

import pytest
import trio

from dfs.cluster.map import ROLES
from dfs.disk.reserving import ReservingDisk
from dfs.errors import DiskFull
from tests.support.clusters.localcluster import LocalCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount

MIB = 1 << 20


def run(*command):
    subprocess.run(command, check=True)


@contextlib.contextmanager
def own_disk(path, size=1 << 30):
    """Move a directory to an ext4 file system of its own."""
    image, before = path.with_suffix(".image"), path.rename(path.with_suffix(".before"))
    run("truncate", "-s", str(size), image)
    run("mkfs.ext4", "-q", "-m", "0", "-b", "4096", image)
    run("mount", "--mkdir", "-o", "loop", image, path)
    try:
        shutil.copytree(before, path, dirs_exist_ok=True)
        yield path
    finally:
        run("umount", "-l", path)
        image.unlink(missing_ok=True)


def fill(path):
    with open(path / "runaway.log", "ab") as file, contextlib.suppress(OSError):
        if free := shutil.disk_usage(path).free:
            os.posix_fallocate(file.fileno(), file.tell(), free)


@contextlib.contextmanager
def kept_full(path):
    """Take all space at once, and again whenever some is freed."""
    ended = threading.Event()

    def take():
        while not ended.wait(0.02):
            fill(path)

    fill(path)
    (thread := threading.Thread(target=take)).start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@pytest.mark.realtime
async def test_the_reserve_serves_small_writes_and_keeps_a_part_for_the_next_start(tmp_path):
    def append_page(disk):
        fill(tmp_path)
        disk.open("log", create=True).append([bytes(4096)])

    with own_disk(tmp_path, 16 * MIB):
        disk = ReservingDisk(tmp_path, MIB)
        async with trio.open_nursery() as nursery:
            await nursery.start(disk.keep_reserve, lambda: False)
            nursery.cancel_scope.cancel()
        disk.write_atomic("counter", b"0")
        for number in range(10):
            fill(tmp_path)
            disk.write_atomic("counter", b"%d" % number)
        with pytest.raises(DiskFull):
            disk.open("large", create=True).append([bytes(MIB // 2)])
        assert (tmp_path / "counter").read_text() == "9"
        assert (tmp_path / "RESERVE").stat().st_size == MIB
        with contextlib.suppress(DiskFull):
            for _ in range(256):
                append_page(disk)
        assert MIB // 8 < (tmp_path / "log").stat().st_size <= MIB * 3 // 4
        append_page(ReservingDisk(tmp_path, MIB))


@pytest.mark.full
def test_a_cluster_without_a_free_byte_starts_reads_and_frees_space(tmp_path):
    (source := tmp_path / "data").write_bytes(data := Random(1).randbytes(8 * MIB))
    cluster = LocalCluster(tmp_path, 1).init()

    def freed():
        cluster.dfs("gc", "run", check=False)
        return sum(file.stat().st_blocks * 512 for file in cluster.dir.rglob("*.seg")) < MIB

    with own_disk(cluster.dir), contextlib.ExitStack() as stack:
        stack.callback(cluster.destroy)
        cluster.up().dfs("volume", "create", "v")
        cluster.dfs("put", source, "v:/data")
        with kept_full(cluster.dir):
            cluster.kill_all()
            (cluster.dir / "node1/metadata/lsm/RESERVE").unlink()  # as after a failed merge
            fill(cluster.dir)
            assert cluster.up().dfs("cat", "v:/data", text=False).stdout == data
            cluster.dfs("volume", "delete", "--yes", "v")
            wait_until(freed, 120, interval=1)
            cluster.down()
            cluster.up().down()


@pytest.mark.full
def test_hung_disks_are_reported_with_their_paths_and_replaced(tmp_path):
    """The chunk disk is idle. The metadata daemon hangs in a write, and cannot answer."""
    cluster = LocalCluster(tmp_path, 4).init()
    disks = [cluster.dir / "node4" / name for name in ("chunks", "metadata")]

    def reported():
        checks = json.loads(cluster.dfs("health", "--json", check=False).stdout)["checks"]
        failed = str([check for check in checks if check["code"] == "DISK_FAILED"])
        return [disk for disk in disks if str(disk) in failed]

    with own_disk(cluster.dir / "node4", 2 << 30) as mount, contextlib.ExitStack() as stack:
        stack.callback(cluster.destroy)
        cluster.up().dfs("cluster", "set", "--out-after", "10s")
        run("fsfreeze", "-f", mount)
        try:
            for key in "abcd":
                cluster.dfs("kv", "put", key, "value")
            wait_until(lambda: reported() == disks, 120, interval=5)
            wait_until(lambda: all(map(cluster.map().out, ROLES)), 180, interval=3)
        finally:
            run("fsfreeze", "-u", mount)
        wait_until(lambda: not reported(), 120, interval=3)
