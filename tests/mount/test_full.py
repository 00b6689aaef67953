"""On full disks, a mount returns ENOSPC early, loses no acknowledged data and keeps working.

The chunk and metadata directories of three nodes are on small tmpfs disks, which the tests fill
with a ballast file.
"""

import errno
import json
import os
import random
import re
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from dfs.client.data.writing.dirty import SMALL_WRITER
from dfs.client.data.writing.write_rights import LONG_WRITE
from tests.mount.differential import content, errno_of
from tests.support.clusters.block_volumes import BlockVolumes, image_mount_of
from tests.support.clusters.smalldisks import SmallDisks
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("slow, and about disks of servers")]
MIB = 1 << 20
DISK = 400 * MIB
FLOOR = 256 * MIB  # the space that servers keep free on a small disk


@pytest.fixture(scope="module")
def small(tmp_path_factory):
    s = SmallDisks(tmp_path_factory.mktemp("full"), DISK)
    try:
        s.up()
        yield s
    finally:
        s.close()


@pytest.fixture
def mounted(small, tmp_path, request):
    """A new volume and where it is mounted."""
    name = request.node.name.replace("test_", "")[:40]
    small.cluster.dfs("volume", "create", name)
    where = small.cluster.mount(name, tmp_path / "m")
    yield name, where
    small.remove_ballast()
    if os.path.ismount(where):
        small.cluster.umount(where)
    small.cluster.mounts.remove(where)


def remount(small, name, where):
    small.cluster.umount(where)
    small.cluster.mount(name, where)


def write_synced(path, data):
    """0 once the data is acknowledged as durable, else the first errno."""
    try:
        fd = os.open(path, os.O_CREAT | os.O_WRONLY)
    except OSError as e:
        return e.errno
    try:
        at = 0
        while at < len(data):
            at += os.write(fd, data[at:])
        os.fsync(fd)
    except OSError as e:
        return e.errno
    finally:
        closed = errno_of(os.close, fd)
        assert closed in (0, errno.ENOSPC)
    return closed


def write_before_disks_fill(small, path, free_bytes):
    """Have the mount accept a write, and then fail to sync it for lack of space.

    The chunkservers pause until their disks are filled. Otherwise the mount could store the data
    before that, or learn of the full disks and refuse the first write.
    """

    def signal_chunkservers(number):
        for node in small.cluster.nodes:
            small.cluster.kill(node, ["chunkserver"], number)

    data = random.Random(4).randbytes(SMALL_WRITER // 4)  # A long write would wait for uploads.
    fd = os.open(path, os.O_CREAT | os.O_WRONLY)
    try:
        os.write(fd, bytes(LONG_WRITE))  # The mount gets the right to buffer the file's writes.
        os.ftruncate(fd, 0)
        os.fsync(fd)
        signal_chunkservers(signal.SIGSTOP)
        try:
            assert os.pwrite(fd, data, 0) == len(data)
            small.fill("chunks", free_bytes)
        finally:
            signal_chunkservers(signal.SIGCONT)
        assert errno_of(os.fsync, fd) == errno.ENOSPC
    finally:
        assert errno_of(os.close, fd) in (0, errno.ENOSPC)
    return data


def write_until_refused(where, size, seconds, rnd):
    """Return the acknowledged files as path -> content, and the errno of the first failure."""
    accepted = {}
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        path, data = where / f"f{len(accepted)}", rnd.randbytes(size)
        code = write_synced(path, data)
        if code:
            return accepted, code
        accepted[path] = data
    raise AssertionError(f"nothing was refused in {seconds} s, {len(accepted)} files")


def intact(accepted):
    return all(content(path) == data for path, data in accepted.items())


def synced(where):
    """0 once everything done in a directory is durable, else the errno."""
    fd = os.open(where, os.O_RDONLY)
    try:
        return errno_of(os.fsync, fd)
    finally:
        os.close(fd)


def works_again(where):
    wait_until(lambda: write_synced(where / "again", b"again" * 10_000) == 0, 10, "writing again")
    assert content(where / "again") == b"again" * 10_000


@pytest.mark.full
def test_full_chunk_disks_refuse_writes_and_lose_nothing(small, mounted, tmp_path):
    name, where = mounted
    small.fill("chunks", FLOOR + 8 * MIB)
    assert os.statvfs(where).f_bavail > 0
    accepted, code = write_until_refused(where, MIB, 60, random.Random(1))
    assert code == errno.ENOSPC
    assert 4 <= len(accepted) <= 8
    wait_until(lambda: os.statvfs(where).f_bavail == 0, 5, "df shows that it is full")
    began = time.monotonic()
    assert write_synced(where / "more", b"x" * MIB) == errno.ENOSPC
    assert intact(accepted)
    # Check this before any deletion, after which the collector may free space at any time.
    status = small.cluster.dfs("cluster", "status", check=False).stdout
    for node in small.cluster.nodes:
        assert f"chunkserver: {small.disks[node, 'chunks']}" in status, status
    assert "delete data or add capacity" in status
    assert write_synced(where / "small", b"needs no chunkserver") == 0
    os.mkdir(where / "d")
    gone = list(accepted)[:2]
    for path in gone:
        os.unlink(path)
        del accepted[path]
    os.rename(where / "f3", where / "d" / "f3")
    accepted[where / "d" / "f3"] = accepted.pop(where / "f3")
    assert time.monotonic() - began < 45

    # The file is larger than all that the collector may have freed by now.
    (tmp_path / "big").write_bytes(random.Random(2).randbytes(24 * MIB))
    refused = small.cluster.refused("put", tmp_path / "big", f"{name}:/big")
    # The write fails before or during the upload, because the deletion may have freed some space.
    assert re.search("no space left: (0 of 3|too few) chunkservers have free space", refused)
    assert re.search("delete data or add capacity.*`dfs cluster status`", refused)

    remount(small, name, where)
    assert intact(accepted)
    assert content(where / "small") == b"needs no chunkserver"
    assert not any(path.exists() for path in gone)
    small.remove_ballast()
    works_again(where)
    assert intact(accepted)
    assert small.cluster.dfs("fsck", name).returncode == 0


@pytest.mark.full
def test_umount_stores_accepted_data_in_the_reserve_of_full_disks(small, mounted):
    name, where = mounted
    small.fill("chunks", FLOOR + 8 * MIB)
    data = random.Random(3).randbytes(24 * MIB)
    assert write_synced(where / "large", data) == errno.ENOSPC
    accepted = os.path.getsize(where / "large")
    remount(small, name, where)
    assert accepted > 8 * MIB
    assert content(where / "large") == data[:accepted]


@pytest.mark.full
@pytest.mark.kernel_transport("pyfuse3 cannot punch holes")
def test_dead_space_is_freed_in_a_full_cluster(small, mounted):
    name, where = mounted
    data = random.Random(2).randbytes(40 * MIB)
    assert write_synced(where / "image", data) == 0
    small.fill("chunks", FLOOR - 8 * MIB)
    for start in range(4096, len(data), 4 * MIB):
        hole = "--offset", str(start), "--length", str(4 * MIB - 4096)
        subprocess.run(["fallocate", "--punch-hole", *hole, where / "image"], check=True)

    def is_cleaned():
        info = json.loads(small.cluster.dfs("volume", "info", "--json", name).stdout)
        if info["dead_bytes"] is None:  # The command documents this for a failed query.
            print(info["space_error"])
            return False
        return info["dead_bytes"] < 28 * MIB

    wait_until(is_cleaned, 90, "the mount has copied the live pages")
    assert content(where / "image")[4 * MIB : 4 * MIB + 4096] == data[4 * MIB : 4 * MIB + 4096]


@pytest.mark.full
def test_umount_saves_data_that_found_no_space(small, mounted):
    name, where = mounted
    assert write_synced(where / "kept", b"kept" * MIB) == 0
    accepted = write_before_disks_fill(small, where / "accepted", FLOOR // 4)
    small.fill("chunks", FLOOR // 4)  # The garbage of other tests may have been collected.
    done = small.cluster.dfs("umount", where, check=False)
    assert done.returncode == 1
    assert "is unmounted, but its last writes did not reach the cluster: write-back" in done.stderr
    assert "are saved in" in done.stderr
    small.cluster.mount(name, where)  # The disks are still full.
    assert content(where / "kept") == b"kept" * MIB
    small.remove_ballast()
    small.cluster.dfs("saved-changes", "apply", "--wait")
    assert content(where / "accepted") == accepted


@pytest.mark.full
def test_data_that_found_no_space_is_saved_after_another_mount_has_overwritten_it(
    small, mounted, tmp_path
):
    name, where = mounted
    other = small.cluster.mount(name, tmp_path / "other")
    try:
        accepted = write_before_disks_fill(small, where / "file", FLOOR // 4)
        assert write_synced(other / "file", b"newer") == 0
        small.remove_ballast()
        wait_until(lambda: errno_of(os.listdir, where) == errno.EIO, 60, "the mount is fenced")
        assert content(other / "file") == b"newer"
        assert [content(copy) for copy in other.glob("lost+found/*/file")] == [accepted]
        assert "saved as /lost+found/" in small.cluster.refused("umount", where)
    finally:
        small.cluster.umount(other)


@pytest.mark.full
def test_disks_full_of_history_accept_writes_again_automatically(small, mounted):
    """Overwritten and deleted data that is kept as history expires before a write is refused."""
    name, where = mounted
    free_bytes = 24 * MIB
    small.fill("chunks", FLOOR + free_bytes)
    rnd = random.Random(5)
    for i in range(2 * free_bytes // (4 * MIB)):
        last = rnd.randbytes(4 * MIB)
        assert write_synced(where / f"f{i % 2}", last) == 0, f"after {4 * i} MiB"
        if i % 4 == 3:
            os.unlink(where / "f0")
    assert content(where / "f1") == last
    assert small.cluster.dfs("fsck", name).returncode == 0


@pytest.mark.full
def test_one_full_chunk_disk_does_not_stop_writes(small, mounted):
    _, where = mounted
    # Stays full even if garbage of other tests is collected.
    small.fill("chunks", FLOOR // 4, ["node2"])

    def status():
        return small.cluster.dfs("cluster", "status").stdout

    wait_until(lambda: re.search("DISK_FULL: .*\n  node2:", status()), what=status)
    for i in range(10):
        assert write_synced(where / f"f{i}", b"x" * MIB) == 0
    assert os.statvfs(where).f_bavail > 0


@pytest.mark.full
def test_metadata_disks_at_their_limit_still_allow_deletions(small, mounted):
    """Operations that free space use the reserve. Operations that add data are refused."""
    name, where = mounted
    rnd = random.Random(3)
    accepted = {where / f"before{i}": rnd.randbytes(3000) for i in range(10)}
    assert [write_synced(path, data) for path, data in accepted.items()] == [0] * 10
    small.fill("metadata", FLOOR - 1)
    more, code = write_until_refused(where, 3000, 30, rnd)
    assert code == errno.ENOSPC
    accepted |= more
    began = time.monotonic()
    assert errno_of(os.mkdir, where / "d") == errno.ENOSPC
    assert write_synced(where / "before0", b"over what is there") == errno.ENOSPC
    assert intact(accepted)
    path = where / "before0"
    os.rename(path, where / "renamed")
    accepted[where / "renamed"] = accepted.pop(path)
    os.chmod(where / "renamed", 0o600)
    gone = list(accepted)[: len(accepted) // 2]
    for path in gone:
        os.unlink(path)
        del accepted[path]
    assert synced(where) == 0
    assert os.statvfs(where).f_ffree == 0
    assert time.monotonic() - began < 45
    status = small.cluster.dfs("cluster", "status", check=False).stdout
    assert f"metadata: {small.disks['node1', 'metadata']}" in status

    remount(small, name, where)
    assert intact(accepted)
    assert not any(path.exists() for path in gone)
    wait_until(
        lambda: errno_of(os.mkdir, where / "d") == errno.ENOSPC or os.rmdir(where / "d"), 10, ""
    )
    small.remove_ballast()
    works_again(where)
    assert intact(accepted)
    assert small.cluster.dfs("fsck", name).returncode == 0


@pytest.mark.full
def test_completely_full_metadata_disks_give_prompt_errors(small, mounted):
    """Another program has taken all space, even the reserves. No reply is wrong; no call hangs."""
    name, where = mounted
    assert write_synced(where / "before", b"before") == 0
    names = [f"f-{i}" for i in range(3000)]
    for old in names:
        (where / old).touch()
    for node in small.cluster.nodes:
        os.truncate(small.disks[node, "metadata"] / "RESERVE", 0)
    small.fill("metadata", 0)
    accepted, code = write_until_refused(where, 3000, 60, random.Random(4))
    assert code == errno.ENOSPC
    assert content(where / "before") == b"before"

    # Operations that add no data are accepted until the journals' preallocated space is used up.
    moved = {}
    for i, old in enumerate(names):
        new = f"{i:d}-" + "y" * 240
        os.rename(where / old, where / new)
        moved[new] = old
    for _ in range(2):
        began = time.monotonic()
        assert synced(where) == errno.ENOSPC
        assert time.monotonic() - began < 10  # retrying until the deadline would take 30 s
    assert set(os.listdir(where)) >= moved.keys()
    began = time.monotonic()
    for command in (("ls", f"{name}:/"), ("volume", "list")):  # no session can be opened
        assert "their disks are full: node" in small.cluster.refused(*command)
    assert time.monotonic() - began < 45
    small.remove_ballast()
    wait_until(lambda: synced(where) == 0, 15, "the same is synced when there is room")
    works_again(where)
    remount(small, name, where)
    assert intact(accepted)
    assert set(os.listdir(where)) >= moved.keys()
    assert set(os.listdir(where)).isdisjoint(names)
    assert content(where / "before") == b"before"
    assert small.cluster.dfs("fsck", name).returncode == 0


@pytest.mark.full
@pytest.mark.needs("loop", "mkfs.ext4")
def test_a_block_volume_deletes_on_full_disks_and_its_writes_wait(small, tmp_path):
    def is_reported():
        return "BLOCK_VOLUME_WAITING" in small.cluster.dfs("health", check=False).stdout

    def is_freed():
        subprocess.run(["sync", "--file-system", where], check=True)
        return (before - image.stat().st_blocks) * 512 > 3 * MIB

    data = os.urandom(4 * MIB)
    with closing(BlockVolumes(small.cluster, tmp_path)) as blocks, ThreadPoolExecutor() as pool:
        where = blocks.mount(blocks.create())
        image = image_mount_of(where) / "image"
        assert write_synced(where / "old", data) == 0
        before = image.stat().st_blocks
        try:
            small.fill("chunks", FLOOR - MIB)
            wait_until(is_reported)
            (where / "old").unlink()
            pool.submit(wait_until, is_freed).result(timeout=60)
            small.fill("chunks", FLOOR // 4)
            small.fill("metadata", 0)
            writer = pool.submit(write_synced, where / "new", data[::-1])
            with pytest.raises(TimeoutError):
                writer.result(timeout=10)
        finally:
            small.remove_ballast()
        assert writer.result(timeout=120) == 0
        small.cluster.dfs("umount", where)


@pytest.mark.full
@pytest.mark.needs("loop")
def test_the_last_writes_of_a_block_volume_use_the_reserve(small, tmp_path):
    data = os.urandom(4 * MIB)
    with closing(BlockVolumes(small.cluster, tmp_path)) as blocks:
        volume = blocks.create("raw")
        where = blocks.mount(volume)
        try:
            small.fill("chunks", FLOOR * 4 // 5)  # This is beyond the share of running images.
            with (where / "device").open("wb", buffering=0) as device:
                device.write(data)
                small.cluster.dfs("umount", "--force", where)
        finally:
            small.remove_ballast()
        with (blocks.mount(volume) / "device").open("rb") as device:
            assert device.read(len(data)) == data
