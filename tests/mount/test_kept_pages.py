"""A mount's own writes leave its cached pages alone, and all other changes still reach programs.

The tests count the requests that arrive at the mount.
"""

import itertools
import mmap
import os
import random
import signal
import sqlite3
import struct
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from dfs.client.registry import create_volume
from dfs.fuse.cache.pages.kept_pages import DELIVER_AFTER, GIVE_UP_AFTER
from dfs.fuse.processes.prober import StatProber
from tests.support.clusters.meteredmount import MeteredMount, acquire_write_leases
from tests.support.pinned_pages import page_counter, pinned
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("pyfuse3 does not count requests")]

PAGE = 4096
SIZE = 256 * PAGE
CLAIM = ("--exclusive",)
_numbers = itertools.count()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def new_mount(sides, stack):
    """`new_mount(option, ...)` mounts the test's volume once more."""
    volume = f"kept{next(_numbers)}"
    sides.cluster.ask(lambda cluster: create_volume(cluster, volume))

    def start(*options):
        mount = MeteredMount(sides.cluster, volume, sides.base / f"k{next(_numbers)}", *options)
        stack.callback(mount.umount)
        return mount

    return start


def cached_file(path, stack):
    """Return a descriptor of a new file whose pages the kernel has read from the mount."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o755)
    stack.callback(os.close, fd)
    os.write(fd, b"a" * SIZE)
    os.fsync(fd)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    assert os.pread(fd, SIZE, 0) == b"a" * SIZE
    stack.enter_context(pinned(fd))
    return fd


def requests_during(mount, kind, work):
    before = mount.metric(kind)
    work()
    return mount.metric(kind) - before


def read_pages(fd):
    return b"".join(os.pread(fd, PAGE, at) for at in range(0, SIZE, PAGE))


def write_and_read(fd):
    for n in range(DELIVER_AFTER):
        os.pwrite(fd, bytes([n]), PAGE)
        assert os.pread(fd, SIZE, 0)[PAGE] == n


def wait_for_free_reads(mount, fd):
    wait_until(
        lambda: not requests_during(mount, "getattr", lambda: read_pages(fd)),
        what="reads that need no request",
    )


@pytest.mark.parametrize(
    ("options", "has_neighbour"),
    [
        (CLAIM, False),
        pytest.param((), False, marks=pytest.mark.full),
        pytest.param((), True, marks=pytest.mark.full),
    ],
    ids=["exclusive", "volume lease", "subtree lease"],
)
def test_a_cached_database_that_is_being_written_causes_no_reads(
    new_mount, stack, options, has_neighbour
):
    mount = new_mount(*options)
    (mount / "db").mkdir()
    if has_neighbour:
        (mount / "other").mkdir()
        acquire_write_leases((mount, "db"), (new_mount(), "other"))
    database = stack.enter_context(closing(sqlite3.connect(mount / "db/data")))
    database.executescript(
        """
        pragma cache_size = 10;
        pragma journal_mode = memory;
        create table rows (id integer primary key, count integer, padding blob);
        """
    )
    with database:
        database.executemany("insert into rows values (?, 0, zeroblob(900))", zip(range(1000)))
    reader = stack.enter_context((mount / "db/data").open("rb"))
    stack.enter_context(pinned(reader.fileno()))
    choose = random.Random(1).randrange

    def transactions():
        for done in range(1, 21):
            with database:
                database.execute("update rows set count = count + 1 where id = ?", [choose(1000)])
                database.execute("insert into rows values (null, 0, zeroblob(900))")
            assert database.execute("select sum(count) from rows").fetchone() == (done,)

    assert requests_during(mount, "read", transactions) == 0


@pytest.mark.parametrize(
    "options", [(), pytest.param(("--root-squash",), marks=pytest.mark.full)], ids=str
)
def test_reads_are_free_after_the_last_write_and_the_times_are_exact(new_mount, stack, options):
    if options:
        new_mount().path.chmod(0o777)
    mount = new_mount("--noatime", *options)
    fd = cached_file(mount / "file", stack)
    reads = mount.metric("read")
    for _ in range(2):
        began = time.time_ns()
        os.pwrite(fd, b"b", 0)
        written = os.fstat(fd)
        assert began <= written.st_mtime_ns <= time.time_ns()
        wait_for_free_reads(mount, fd)
        os.fsync(fd)
        os.listdir(mount.path)
        for now in os.fstat(fd), (mount / "file").stat():
            assert now.st_atime_ns == written.st_atime_ns
            assert now.st_mtime_ns == written.st_mtime_ns
            assert now.st_ctime_ns == written.st_ctime_ns
        assert read_pages(fd) == b"b" + b"a" * (SIZE - 1)
    assert mount.metric("read") == reads


@pytest.mark.full
def test_pages_outlast_the_writers_descriptor_and_the_files_name(new_mount, stack):
    mount = new_mount()
    with ExitStack() as writer:
        os.pwrite(cached_file(mount / "file", writer), b"b", 0)
    reads = mount.metric("read")
    fd = stack.enter_context((mount / "file").open("rb")).fileno()
    stack.enter_context(pinned(fd))
    (mount / "file").unlink()
    wait_for_free_reads(mount, fd)
    assert mount.metric("read") == reads


@pytest.mark.full
def test_reads_of_a_tiny_file_do_not_ask_one_by_one(new_mount, stack):
    mount = new_mount(*CLAIM)
    fd = stack.enter_context((mount / "file").open("w+b")).fileno()
    os.write(fd, bytes(PAGE))
    asked = requests_during(mount, "getattr", lambda: [os.pread(fd, 1, 0) for _ in range(100)])
    assert asked < DELIVER_AFTER


@pytest.mark.full
def test_the_attributes_of_a_closed_file_are_cached_again(new_mount):
    mount = new_mount(*CLAIM)
    (mount / "file").write_bytes(bytes(SIZE))

    def poll():
        for _ in range(10 * GIVE_UP_AFTER):
            (mount / "file").stat()

    wait_until(lambda: not requests_during(mount, "getattr", poll), what="cached attributes")


@pytest.mark.full
def test_another_mounts_change_is_seen_and_pages_are_kept_again_afterwards(new_mount, stack):
    mount = new_mount()
    fd = cached_file(mount / "file", stack)
    write_and_read(fd)
    other = new_mount()
    with (other / "file").open("r+b") as file:
        file.write(b"other")
        file.truncate(SIZE // 2)
    other.umount()
    wait_until(lambda: os.lseek(fd, 0, os.SEEK_END) == SIZE // 2, what="the new size")
    assert os.pread(fd, 5, 0) == b"other"

    def keeps_pages():
        os.fsync(fd)
        return not requests_during(mount, "read", lambda: write_and_read(fd))

    wait_until(keeps_pages, 90, "writes that keep the pages")


@pytest.mark.full
def test_the_mode_that_an_acl_sets_is_enforced_between_writes(new_mount, stack):
    path = new_mount("--acls") / "file"
    fd = cached_file(path, stack)
    write_and_read(fd)
    assert os.access(path, os.X_OK)
    owner, group, others = 0x01, 0x04, 0x20
    read_and_write = [struct.pack("<HHi", tag, 6, -1) for tag in (owner, group, others)]
    os.setxattr(fd, "system.posix_acl_access", struct.pack("<I", 2) + b"".join(read_and_write))
    os.pwrite(fd, b"b", 0)
    assert not os.access(path, os.X_OK)


@pytest.mark.full
@pytest.mark.parametrize("options", [(), ("--exclusive",)], ids=["shared", "exclusive"])
def test_a_stopped_mount_serves_no_old_page_after_its_lease(new_mount, stack, options):
    mount = new_mount(*options)
    with ExitStack() as writer:
        write_and_read(written := cached_file(mount / "file", writer))
        os.fsync(written)
    with ThreadPoolExecutor(1) as pool, ExitStack() as reader:
        other = None if options else new_mount()
        fd = os.open(mount / "file", os.O_RDONLY)
        wait_for_free_reads(mount, fd)
        os.kill(mount.server, signal.SIGSTOP)
        reader.callback(os.kill, mount.server, signal.SIGCONT)
        if other:
            with (other / "file").open("r+b") as file:
                file.write(b"other")
        time.sleep(1.5 if other else 15)  # The manual allows old data for this long.
        read = pool.submit(os.pread, fd, 5, 0)
        assert not wait([read], 0.5).done
    os.close(fd)
    assert read.result() == (b"other" if other else b"aaaaa")


def test_the_unsent_write_of_a_killed_program_leaves_the_cache(new_mount, stack):
    mount = new_mount("--exclusive")
    fd = cached_file(mount / "file", stack)
    pages = stack.enter_context(mmap.mmap(fd, PAGE, access=mmap.ACCESS_READ))
    assert pages[:1] == b"a"
    # After the first write, the second needs no request before its WRITE.
    program = f"import os; os.pwrite({fd}, b'a', 0); input('.'); os.pwrite({fd}, b'b', 0)"
    with ExitStack() as ending:
        command = [sys.executable, "-c", program]
        writer = ending.enter_context(Popen(command, stdin=PIPE, stdout=PIPE, pass_fds=[fd]))
        writer.stdout.read(1)
        os.close(os.dup(fd))  # The reply disables FLUSH, for which the killed program would wait.
        os.kill(mount.server, signal.SIGSTOP)
        ending.callback(os.kill, mount.server, signal.SIGCONT)
        status = Path(f"/proc/{mount.server}/status")
        wait_until(lambda: "stopped" in status.read_text(), what="the stop of the mount")
        os.write(writer.stdin.fileno(), b"\n")
        wait_until(lambda: pages[:1] == b"b", what="the write in the page cache")
        writer.kill()
        writer.wait(60)
    wait_until(lambda: os.pread(fd, 1, 0) == b"a", what="the stored byte")


def withdraw_request(mount, fd):
    """Kill a program whose STATFS is queued. Its FLUSH, if any, waits for the mount."""
    command = [sys.executable, "-c", f"import os; input('.'); os.fstatvfs({fd})"]
    with ExitStack() as ending:
        program = ending.enter_context(Popen(command, stdin=PIPE, stdout=PIPE, pass_fds=[fd]))
        program.stdout.read(1)
        os.kill(mount.server, signal.SIGSTOP)
        ending.callback(os.kill, mount.server, signal.SIGCONT)
        status = Path(f"/proc/{mount.server}/status")
        wait_until(lambda: "stopped" in status.read_text(), what="the stop of the mount")
        os.write(program.stdin.fileno(), b"\n")
        sleeps_in = Path(f"/proc/{program.pid}/wchan")
        wait_until(lambda: "request" in sleeps_in.read_text(), what="the queued request")
        program.kill()
        words = Path(f"/proc/{program.pid}/cmdline")
        wait_until(lambda: not words.read_bytes(), what="the start of the program's exit")


def test_a_waiting_write_outlasts_a_refill_of_its_pages(new_mount, sides, stack):
    mount = new_mount("--exclusive")
    fd = stack.enter_context((mount / "file").open("w+b")).fileno()
    os.ftruncate(fd, 1000 * SIZE)
    os.fsync(fd)
    pages = stack.enter_context(mmap.mmap(fd, 0))
    count = page_counter(fd, stack)
    os.close(os.dup(fd))  # The reply disables FLUSH.
    data = b"new" + os.urandom(SIZE - 3)
    with ThreadPoolExecutor(1) as pool, ExitStack() as outage:
        for node in sides.cluster.nodes:
            server = sides.cluster.pid(node, "chunkserver")
            os.kill(server, signal.SIGSTOP)
            outage.callback(os.kill, server, signal.SIGCONT)
        for offset in range(0, len(pages), SIZE):
            write = pool.submit(os.pwrite, fd, data, offset)
            if not wait([write], 1).done:  # The mount's buffers are full.
                break
        withdraw_request(mount, fd)
        assert not (mount / "absent").exists()  # This request reveals the withdrawal.
        wait_until(lambda: write.done() or not count(), what="the drop of the pages")
        pages[offset + 3] = data[3]
    assert write.result() == SIZE
    pages.flush()
    assert pages[offset : offset + SIZE] == data


def test_a_pyfuse3_mount_drops_written_files_only_after_a_withdrawn_request(new_mount, stack):
    """With pyfuse3, a GETXATTR precedes each WRITE, so stopping the mount cannot hold up a WRITE."""
    mount = new_mount("--exclusive", "--transport=pyfuse3")
    fd = cached_file(mount / "file", stack)
    count = page_counter(fd, stack)
    for _ in range(20):  # This causes FORGETs.
        (mount / "other").touch()
        (mount / "other").unlink()
    assert count() == SIZE // PAGE
    withdraw_request(mount, fd)
    os.fstatvfs(fd)
    wait_until(lambda: not count(), what="the drop of the pages")


@pytest.mark.realtime
async def test_the_helper_sets_the_atime_of_no_other_file(tmp_path):
    file = tmp_path / "file"
    file.touch()
    (tmp_path / "link").symlink_to(file)
    before = file.stat()
    device = f"{os.major(before.st_dev)}:{os.minor(before.st_dev)}"
    with closing(StatProber(str(tmp_path))) as helper:
        await helper.set_atime(before.st_ino, b"/file", 0, "0:0", 1)
        await helper.set_atime(before.st_ino, b"/link", 0, device, 1)
        await helper.set_atime(0, b"/file", 0, device, 1)
        assert file.stat().st_atime_ns == before.st_atime_ns
        await helper.set_atime(before.st_ino, b"/file", 0, device, 1)
    assert (file.stat().st_atime_ns, file.stat().st_mtime_ns) == (1, before.st_mtime_ns)
