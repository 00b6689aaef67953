"""Exclusive mounts with the writeback cache. Modules marked `also_exclusive` use one too.

With the writeback cache, the kernel owns file sizes and times and decides when to write pages. It
therefore does work that a shared mount does in its handlers.
"""

import errno
import mmap
import os
import resource
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from dfs.system.vfs.mountinfo import mounts_at
from tests.mount.differential import (
    attributes,
    content,
    create,
    errno_of,
    put,
    user,
)
from tests.support.clusters.localcluster import mount_process
from tests.support.hosts.kernelcaches import drop_caches
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount

EXCLUSIVE = ("exclusive", "--exclusive", "--writeback-cache")


@pytest.fixture
def default_mount():
    return EXCLUSIVE


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND])
def test_a_part_of_a_page_can_be_written_without_the_right_to_read(mnt, flags):
    """The kernel reads the page first, through a handle that was opened for writing only."""
    f = mnt / "f"
    was = bytes(range(256)) * 40
    create(f, was)
    for at in (5000, 0, len(was) - 2):
        drop_caches(mnt)
        fd = os.open(f, flags)
        assert errno_of(os.read, fd, 1) == errno.EBADF
        os.pwrite(fd, b"new", at)
        os.close(fd)
        at = len(was) if flags & os.O_APPEND else at
        was = was[:at] + b"new" + was[at + 3 :]
    drop_caches(mnt)
    assert content(f) == was


def test_a_file_without_the_right_to_read_can_be_written_in_parts(mnt):
    f = mnt / "f"
    create(f, b"a" * 9000, 0o222)
    os.chown(f, 1234, 1234)
    drop_caches(mnt)
    top = os.open(mnt, os.O_PATH)  # that user cannot enter the parent directories
    with user(1234):
        fd = os.open("f", os.O_WRONLY, dir_fd=top)
        os.pwrite(fd, b"b", 4500)
        os.close(fd)
        with pytest.raises(PermissionError):
            os.open("f", os.O_RDONLY, dir_fd=top)
    os.close(top)
    drop_caches(mnt)
    assert content(f) == b"a" * 4500 + b"b" + b"a" * 4499


@pytest.mark.kernel_transport("pyfuse3 has no writeback cache")
def test_many_small_writes_cost_few_requests(mnt):
    """This is the purpose of the writeback cache. Without it, the writer would wait for each
    request.
    """
    fd = os.open(mnt / "f", os.O_CREAT | os.O_WRONLY)
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    for i in range(20_000):
        os.pwrite(fd, b"%064d" % i, i * 64)
    slept = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw - before
    os.fsync(fd)
    os.close(fd)
    assert slept < 2000
    assert content(mnt / "f") == b"".join(b"%064d" % i for i in range(20_000))


@pytest.mark.full
def test_sizes_times_and_content_are_there_after_a_remount(sides, mnt):
    """They belong to the kernel while the mount is there; they must have reached the volume."""
    old = 1_000_000_000_123_456_789
    create(mnt / "small", b"1234")
    create(mnt / "large", os.urandom(9_000_001))
    create(mnt / "set", b"x")
    os.utime(mnt / "set", ns=(old, old))
    put(mnt / "set", b"y")
    create(mnt / "dated", b"x")
    os.utime(mnt / "dated", ns=(old, old))
    create(mnt / "cut", b"x" * 5000)
    os.truncate(mnt / "cut", 10)
    os.truncate(mnt / "cut", 7000)
    create(mnt / "mapped", b"m" * 10_000)
    fd = os.open(mnt / "mapped", os.O_RDWR)
    with mmap.mmap(fd, 10_000) as m:
        os.close(fd)
        time.sleep(0.02)
        m[5000:5004] = b"here"
    late = os.open(mnt / "late", os.O_CREAT | os.O_WRONLY)
    os.write(late, b"x" * 100_000)
    linked = os.open(mnt / "linked", os.O_CREAT | os.O_WRONLY)
    os.write(linked, b"held open")
    os.link(mnt / "linked", mnt / "other")
    os.close(linked)
    os.chmod(mnt / "small", 0o4711)

    def look(top):
        found = {}
        for f in sorted(os.listdir(top)):
            s = os.stat(top / f)
            found[f] = (attributes(s), s.st_ino, s.st_mtime_ns, s.st_ctime_ns, content(top / f))
        return found

    before = look(mnt)
    time.sleep(0.5)
    os.close(late)  # written back now, and changed before
    assert before["dated"][2] == old
    assert before["set"][2] > old
    sides.umount(*EXCLUSIVE)
    after = look(sides.mount(*EXCLUSIVE) / mnt.name)
    assert {f: v[:4] for f, v in after.items()} == {f: v[:4] for f, v in before.items()}
    assert after == before


@pytest.mark.kernel_transport("expensive, and does not depend on the transport")
@pytest.mark.full
def test_other_writers_are_refused_and_readers_see_synced_data(sides, mnt):
    cluster, m = sides.cluster, sides.mount(*EXCLUSIVE)
    create(mnt / "f", b"synced")
    fd = os.open(mnt / "f", os.O_RDWR)
    os.fsync(fd)
    where = sides.base / "refused"
    where.mkdir(exist_ok=True)
    message = cluster.refused("mount", "exclusive", where, "--exclusive")
    assert "in use exclusively" in message, message
    assert f"mount {m} on " in message, message
    assert "unmount it there first" in message, message
    assert "in use exclusively" in cluster.refused("mkdir", f"exclusive:/{mnt.name}/d")
    reader = sides.mount("exclusive", "--read-only")
    assert content(reader / mnt.name / "f") == b"synced"
    os.pwrite(fd, b"SYNC", 0)
    os.fsync(fd)
    wait_until(lambda: content(reader / mnt.name / "f") == b"SYNCed", 10, "the reader's view")
    os.close(fd)
    sides.umount("exclusive", "--read-only")


def mount_pid(where):
    """The process that serves a mount."""
    found = [int(p) for p in os.listdir("/proc") if p.isdecimal() and serves(p, where)]
    assert len(found) == 1, found
    return mount_process(found[0])


def serves(pid, where):
    try:
        arguments = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return False
    return b"fuse" in arguments and os.fsencode(where) in arguments


KEEPER = """
import os, sys
fd = os.open(sys.argv[1], os.O_RDWR)
def errno_of(fn, *args):
    try:
        fn(*args)
    except OSError as e:
        return e.errno
    return 0
for line in sys.stdin:
    work = {"write": lambda: os.pwrite(fd, b"lost" * 1000, 0), "fsync": lambda: os.fsync(fd)}
    print(errno_of(work[line.strip()]), flush=True)
"""


@pytest.mark.full
@pytest.mark.kernel_transport("slow, and about sessions")
def test_a_stopped_holder_is_fenced_and_ends(sides):
    """A new mount takes over after 15 s. The old mount's buffered data is never written."""
    old = sides.mount("fenced", "--exclusive")
    create(old / "f", b"old " * 1000)
    # A separate process holds the file open, because a fork of ours would flush it and hang.
    keeper = subprocess.Popen(
        [sys.executable, "-c", KEEPER, old / "f"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        bufsize=1,
    )

    def keep(what):
        keeper.stdin.write(f"{what}\n")
        return int(keeper.stdout.readline())

    assert keep("fsync") == 0
    pid = mount_pid(old)
    assert keep("write") == 0
    os.kill(pid, signal.SIGSTOP)
    try:
        new = sides.mount("fenced", "--exclusive", which=1)
        put(new / "f", b"new " * 1000)
    finally:
        os.kill(pid, signal.SIGCONT)
    assert keep("fsync") in (errno.EIO, errno.ENOTCONN, errno.ECONNABORTED)
    keeper.communicate(timeout=20)
    wait_until(lambda: not mounts_at(old), 60, "the end of the old mount")
    sides.cluster.mounts.remove(old)
    assert content(new / "f") == b"new " * 1000
    sides.umount("fenced", "--exclusive", which=1)
    assert content(sides.mount("fenced") / "f") == b"new " * 1000


@pytest.mark.parametrize("begin", ["new", "empty", "O_TRUNC", "ftruncate"])
def test_a_file_whose_data_only_the_kernel_has_is_not_shown_as_one_hole(mnt, begin):
    """`tar --sparse` archives zeros for a file that has a size and no blocks."""
    f = mnt / "f"
    if begin != "new":
        create(f, b"" if begin == "empty" else b"old")
        os.stat(f)
    fd = os.open(f, os.O_WRONLY | os.O_CREAT | (os.O_TRUNC if begin == "O_TRUNC" else 0))
    try:
        if begin == "ftruncate":
            os.ftruncate(fd, 0)
        os.stat(f)
        os.write(fd, b"x" * 50_000)
        found = os.stat(f)
        assert found.st_size == 50_000
        assert found.st_blocks > 0
        assert os.lseek(fd, 40_000, os.SEEK_DATA) == 40_000
        assert os.lseek(fd, 0, os.SEEK_HOLE) == 50_000
        os.ftruncate(fd, 0)
    finally:
        os.close(fd)
    wait_until(lambda: os.stat(f).st_blocks == 0, 5, "no blocks in the closed, empty file")
