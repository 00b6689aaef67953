"""Files that stay open on the mount while another client changes them."""

import mmap
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from dfs.fuse.cache.pages.grown_files import DELAY
from tests.support import syscalls
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount


def test_a_follower_never_reads_an_append_at_its_provisional_offset(mount):
    m = mount()
    path = m.path / "log"
    path.write_bytes(b"start;")
    readers = [os.open(path, os.O_RDONLY)]
    logger = os.open(path, os.O_WRONLY | os.O_APPEND)
    readers.append(os.open(path, os.O_RDWR))
    seen = [b"", b""]

    pipe_out, pipe_in = os.pipe()

    def follow():
        """Unlike `read`, `splice` uses the cached pages without a GETATTR, which may drop them."""
        for n, fd in enumerate(readers):
            while length := os.splice(fd, pipe_in, 1 << 15):
                seen[n] += os.read(pipe_out, length)

    try:
        for length in (3, 5, 4096, 7, 10_000, 2):
            follow()
            os.write(logger, b"a" * length)
            follow()
            assert m.other("append", "log", "bbbb") == "ok"
            m.other("hear")
            os.write(logger, b"c")  # Its page may be invalid, and then stays locked.
            os.fsync(logger)
    finally:
        os.close(logger)
        log = path.read_bytes()
        follow()
        for fd in (*readers, pipe_out, pipe_in):
            os.close(fd)
    assert seen == [log, log]
    assert m.other("read", "log") == log.decode()


@pytest.mark.parametrize("followers", [1, 3])
def test_a_follower_can_read_as_far_as_fstat_says_while_its_mount_appends(mount, followers):
    def read_last_byte(_follower):
        return os.pread(reader, 1, os.fstat(reader).st_size - 1)

    m = mount()
    path = m.path / "log"
    path.write_bytes(b"start;")
    reader = os.open(path, os.O_RDONLY)
    script = "import os\nwhile True: os.write(1, b'a')"
    with path.open("ab") as log:
        logger = subprocess.Popen([sys.executable, "-c", script], stdout=log)
    try:
        wait_until(lambda: os.fstat(reader).st_size > len(b"start;"), what="the first append")
        with ThreadPoolExecutor(followers) as pool:
            for _ in range(50):
                assert m.other("append", "log", "b" * 5000) == "ok"
                m.other("hear")
                assert set(pool.map(read_last_byte, range(followers))) <= {b"a", b"b"}
    finally:
        logger.kill()
        logger.wait()
        os.close(reader)


@pytest.mark.parametrize("by_open", [False, True])
def test_no_earlier_size_of_a_shared_log_reaches_the_kernel_after_a_truncation(mount, by_open):
    m = mount()
    path = m.path / "log"
    path.touch()
    script = "import os\nwhile True: os.fstat(0)"
    with path.open("rb") as followed, path.open("ab") as log:
        monitor = subprocess.Popen([sys.executable, "-c", script], stdin=followed)
        try:
            for _ in range(100):
                assert m.other("append", "log", "bbbb") == "ok"
                m.other("hear")
                if by_open:
                    path.write_bytes(b"")
                else:
                    log.truncate(0)
                assert os.lseek(log.fileno(), 0, os.SEEK_END) == 0
        finally:
            monitor.kill()
            monitor.wait()


def test_a_copy_from_an_open_file_includes_what_another_client_has_appended(mount):
    m = mount()
    (m.path / "log").write_bytes(b"start;")
    with (m.path / "log").open("rb") as source, (m.path / "copy").open("wb") as copy:
        assert m.other("append", "log", "more") == "ok"
        m.other("hear")
        copy_last = partial(
            syscalls.copy_file_range, source.fileno(), copy.fileno(), 9, offset_src=6
        )
        wait_until(copy_last, what="the kernel has the new size")
    assert (m.path / "copy").read_bytes() == b"more"


def test_direct_reads_follow_the_size_that_another_client_sets(mount):
    m = mount()
    path = m.path / "image"
    path.write_bytes(b"x" * 512)
    fd = os.open(path, os.O_RDONLY | os.O_DIRECT)
    block = mmap.mmap(-1, 4096)
    try:
        for n in range(1, 10):
            assert m.other("append", "image", str(n) * 1024) == "ok"
            assert os.preadv(fd, [block], 512 * n) == 1024
            assert block[:1024] == b"%d" % n * 1024
            assert m.other("cut", "image", str(512 * n + 512)) == "ok"
            assert os.preadv(fd, [block], 512 * n) == 512
    finally:
        os.close(fd)


@pytest.mark.full
def test_a_follower_reads_no_append_that_still_waits_for_the_mount(mount):
    """A cached append would lie at the old end, where the new size makes it look like the log."""
    m = mount("stalled")
    path = m.path / "log"
    assert m.other("write", "log", "start;") == "ok"
    pipe_out, pipe_in = os.pipe()
    with path.open("rb", 0) as follower, path.open("ab", 0) as log, ThreadPoolExecutor() as pool:
        assert m.other("append", "log", "bbbb") == "ok"
        m.other("hear")
        time.sleep(0.1)  # The old page is dropped, and `splice` loads it without the new size.
        os.splice(follower.fileno(), pipe_in, 6)
        writing = pool.submit(log.write, b"aaaa")
        time.sleep(DELAY + 0.2)  # The mount raises the size meanwhile.
        os.fstat(follower.fileno())
        assert follower.read(4) == b"bbbb"
        writing.result()
    os.close(pipe_in)
    os.close(pipe_out)
