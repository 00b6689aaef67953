"""With `--trust-page-cache`, cached reads need no request, and outdated pages are still dropped.

The pages are pinned, so that only the mount can be the cause if they disappear.
"""

import errno
import itertools
import mmap
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from dfs.client.registry import create_volume
from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.mounts.serving import servers_of
from tests.support import syscalls
from tests.support.clusters.localcluster import LocalCluster, wait_gone
from tests.support.clusters.meteredmount import MeteredMount
from tests.support.pinned_pages import page_counter, pinned
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("pyfuse3 cannot trust its pages")]

PAGE = mmap.PAGESIZE
PAGES = 64
SIZE = PAGES * PAGE
TRUSTING = ("--exclusive", "--trust-page-cache")
TIMEOUT = 120  # seconds
_numbers = itertools.count()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def volume():
    return f"trusted{next(_numbers)}"


@pytest.fixture
def new_mount(sides, stack, volume):
    def start(*options, cluster=sides.cluster):
        cluster.ask(lambda c: create_volume(c, volume, {"quota_bytes": 8 * SIZE}))
        where = sides.base / volume
        mount = MeteredMount(cluster, volume, where, *TRUSTING, *options)
        stack.callback(cluster.dfs, "umount", where, check=False)  # Some tests end the mount.
        return mount

    return start


def close(fd):
    try:
        os.close(fd)
    except OSError as e:
        if e.errno != errno.ENOTCONN:
            raise


def written_file(path, stack, content=b"a" * SIZE):
    path.write_bytes(content)
    fd = os.open(path, os.O_RDWR)
    stack.callback(close, fd)
    os.fsync(fd)
    return fd


def cached_file(path, stack):
    fd = written_file(path, stack)
    stack.enter_context(pinned(fd))
    return fd


def assert_free_reads(mount, fd):
    before = mount.metric("getattr"), mount.metric("read")
    for n in range(20):
        os.pwrite(fd, bytes([n]), PAGE)
        assert os.pread(fd, SIZE, 0)[PAGE] == n
    assert (mount.metric("getattr"), mount.metric("read")) == before


def assert_unreadable(fd):
    for offset in range(0, SIZE, PAGE):
        with pytest.raises(OSError, match=r"not connected|Input/output"):
            os.pread(fd, 1, offset)


@contextmanager
def stopped(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def test_reads_between_writes_need_no_request_and_the_times_are_exact(new_mount, stack):
    mount = new_mount()
    fd = cached_file(mount / "file", stack)
    for _ in range(2):
        began = time.time_ns()
        assert_free_reads(mount, fd)
        assert os.fstat(fd).st_mtime_ns >= began


@pytest.mark.full
def test_copies_holes_truncations_and_failed_writes_show_their_true_result(new_mount, stack):
    mount = new_mount()
    fd = cached_file(mount / "file", stack)
    source = written_file(mount / "source", stack, b"b" * SIZE)
    expected = bytearray(b"a" * SIZE)

    assert syscalls.copy_file_range(source, fd, 2 * PAGE, 0, 100) == 2 * PAGE
    expected[100 : 100 + 2 * PAGE] = b"b" * 2 * PAGE
    assert os.pread(fd, SIZE, 0) == expected

    subprocess.run(["fallocate", "--punch-hole", "-o50", "-l9000", mount / "file"], check=True)
    expected[50:9050] = bytes(9000)
    assert os.pread(fd, SIZE, 0) == expected

    os.ftruncate(fd, SIZE - 100)
    os.ftruncate(fd, SIZE)
    expected[-100:] = bytes(100)
    assert os.pread(fd, SIZE, 0) == expected

    written_file(mount / "filler", stack, b"c" * 5 * SIZE)
    with pytest.raises(OSError, match="quota"):
        os.pwrite(fd, b"d" * 3 * SIZE, 0)
    assert os.pread(fd, SIZE, 0) == expected


@pytest.mark.full
def test_a_mount_that_a_rollback_has_fenced_leaves_no_page(new_mount, stack, volume):
    mount = new_mount()
    mount.cluster.dfs("snapshot", "create", volume, "empty")
    fd = cached_file(mount / "file", stack)
    pid = mount.pid
    mount.cluster.dfs("snapshot", "rollback", "--force", volume, "empty")
    wait_gone(pid, TIMEOUT)
    assert_unreadable(fd)


@pytest.mark.full
def test_a_mount_that_ends_under_a_busy_reader_leaves_no_page(new_mount, stack):
    mount = new_mount()
    fd = cached_file(mount / "file", stack)
    pid = mount.pid
    program = f"import os\nprint(flush=True)\nwhile True: os.pread(0, {SIZE}, 0)"
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=fd, stdout=subprocess.PIPE
    ) as reader:
        try:
            reader.stdout.readline()
            os.kill(pid, signal.SIGTERM)
            wait_gone(pid, TIMEOUT)
            assert_unreadable(fd)
        finally:
            reader.kill()


@pytest.mark.full
def test_a_successor_takes_over_the_pages_and_drops_them_if_it_is_fenced(new_mount, stack, volume):
    mount = new_mount("--survive", "--hard")
    mount.cluster.dfs("snapshot", "create", volume, "empty")
    fd = cached_file(mount / "file", stack)
    count = page_counter(fd, stack)
    supervisor = mount.pid
    assert count() == PAGES
    mount.cluster.dfs("mount", "--upgrade", volume, mount.path)
    wait_until(lambda: not count(), TIMEOUT, "the drop of the inherited pages")
    assert os.pread(fd, SIZE, 0) == b"a" * SIZE

    fd = cached_file(mount / "later", stack)
    assert_free_reads(mount, fd)
    os.fsync(fd)
    with stopped(supervisor):
        os.kill(servers_of(supervisor)[-1], signal.SIGKILL)
        mount.cluster.dfs("snapshot", "rollback", "--force", volume, "empty")
    wait_gone(supervisor, TIMEOUT)
    assert_unreadable(fd)


@pytest.mark.full
def test_a_supervisor_whose_processes_cannot_start_leaves_no_page(new_mount, stack, tmp_path):
    cluster = LocalCluster(tmp_path, nodes=1)
    stack.callback(cluster.destroy)
    cluster.init().up()
    mount = new_mount("--survive", cluster=cluster)
    fd = cached_file(mount / "file", stack)
    supervisor = mount.pid
    with stopped(*cluster.pids(cluster.nodes[0])):
        os.kill(servers_of(supervisor)[-1], signal.SIGKILL)
        wait_gone(supervisor, TIMEOUT)
    assert_unreadable(fd)


@pytest.mark.full
def test_an_expired_lease_drops_the_pages_even_behind_a_waiting_read(
    new_mount, stack, volume, tmp_path
):
    cluster = LocalCluster(tmp_path, nodes=1)
    stack.callback(cluster.destroy)
    cluster.init().up()
    content = os.urandom(SIZE)
    earlier = new_mount(cluster=cluster)
    (earlier / "cold").write_bytes(content)
    earlier.umount()
    mount = MeteredMount(cluster, volume, earlier.path, *TRUSTING, "--hard")
    stack.callback(mount.umount)
    # Only the first page of this file needs the cluster.
    cold = stack.enter_context((mount / "cold").open("r+b")).fileno()
    os.pwrite(cold, content[PAGE:], PAGE)
    os.fsync(cold)
    count_cold = page_counter(cold, stack)
    count_warm = page_counter(cached_file(mount / "warm", stack), stack)
    assert count_warm() == PAGES
    with stopped(*cluster.pids(cluster.nodes[0])):
        os.posix_fadvise(cold, 0, PAGE, os.POSIX_FADV_WILLNEED)  # This READ locks the page.
        wait_until(lambda: not count_warm(), TIMEOUT, "the end of the lease")
        wait_until(lambda: not count_cold(), 30, "the drop of the pages behind the READ")
    assert os.pread(cold, SIZE, 0) == content


@pytest.mark.full
def test_an_idle_mount_keeps_its_pages_and_so_does_a_stopped_one(new_mount, stack):
    """The second part is the reason why the option is not the default."""
    mount = new_mount()
    fd = cached_file(mount / "file", stack)
    time.sleep(3 * LEASE_SECONDS)
    with ThreadPoolExecutor(1) as pool, stopped(mount.server):
        time.sleep(LEASE_SECONDS + 3)
        assert pool.submit(os.pread, fd, SIZE, 0).result(20) == b"a" * SIZE
