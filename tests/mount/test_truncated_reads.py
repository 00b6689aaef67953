"""A read that overlaps with a truncation or growth returns only bytes that were written.

The mount holds a READ back until another client has changed the file, so no test needs luck.
"""

import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from mmap import PAGESIZE

import pytest

from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]
SIZE = 40_000
OWN_PIDS = ["unshare", "--pid", "--fork", "--kill-child"]  # The mount cannot see its programs.
NO_HANDLES = ["setpriv", "--bounding-set=-dac_read_search"]


def read(fd):
    return os.pread(fd, SIZE, 0)


def send(fd):
    with tempfile.TemporaryFile() as copy:
        os.sendfile(copy.fileno(), fd, 0, SIZE)
        return read(copy.fileno())


def read_during_cut(m, size, how=read):
    path = m.path / "log"
    path.write_bytes(b"x" * SIZE)
    with path.open("rb") as log:
        os.posix_fadvise(log.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        m.other("at", "READ", "cut", "log", str(size))
        return how(log.fileno())


@pytest.mark.both_transports
def test_a_read_ends_where_another_client_has_just_cut_the_file(mount):
    m = mount("overtaken")
    for how in (read, send):
        for size in (0, 1, 4096, 10_000, SIZE - 1):
            assert read_during_cut(m, size, how) == b"x" * size


@pytest.mark.mutant
def test_the_kernel_pads_a_short_reply_that_does_not_wait(mount):
    assert b"\0" in read_during_cut(mount("overtaken", "unguarded"), 1)


@pytest.mark.parametrize("within", [OWN_PIDS, OWN_PIDS + NO_HANDLES], ids=["handle", "path"])
def test_the_size_is_lowered_without_the_descriptor_of_the_reader(mount, within):
    m = mount("overtaken", within=within)
    for size in (0, SIZE - 1):
        assert read_during_cut(m, size) == b"x" * size


def read_after_growth(m, fetch_attributes):
    """Read the end of a grown file while an unanswered READ holds up the drop of its last page."""
    path = m.path / "log"
    path.write_bytes(b"x" * SIZE)
    with path.open("rb") as log, ThreadPoolExecutor() as threads:
        fd = log.fileno()
        read(fd)
        os.posix_fadvise(fd, 0, PAGESIZE, os.POSIX_FADV_DONTNEED)
        m.other("at", "READ", "hold")
        os.posix_fadvise(fd, 0, PAGESIZE, os.POSIX_FADV_WILLNEED)
        wait_until(lambda: m.other("armed") == "0", what="the READ")
        m.other("append", "log", "more")
        m.other("hear")
        for _ in range(2):  # The invalidation can overtake the first reply.
            wait([threads.submit(fetch_attributes, fd)], timeout=0.2)
        end = threads.submit(os.pread, fd, 100, SIZE - 1)
        wait([end], timeout=0.5)
        m.other("resume")
        return end.result()


def chmod(fd):
    os.fchmod(fd, 0o644)


@pytest.mark.both_transports
@pytest.mark.parametrize("fetch_attributes", [os.fstat, chmod])
def test_the_old_last_page_of_a_grown_file_does_not_continue_with_zeros(mount, fetch_attributes):
    assert read_after_growth(mount("overtaken"), fetch_attributes) in (b"x", b"xmore")


@pytest.mark.mutant
def test_the_kernel_raises_a_size_before_it_drops_the_last_page(mount):
    assert b"\0" in read_after_growth(mount("overtaken", "unguarded"), os.fstat)


@pytest.mark.both_transports
def test_the_size_is_lowered_while_this_mount_keeps_appending(mount):
    m = mount("overtaken")
    path = m.path / "log"
    path.write_bytes(b"x" * 100 * SIZE)
    script = "import os\nwhile True: os.write(1, b'y')"
    with path.open("rb") as log, path.open("ab") as end:
        appender = subprocess.Popen([sys.executable, "-c", script], stdout=end)
        try:
            wait_until(lambda: path.stat().st_size > 100 * SIZE, what="the first append")
            os.posix_fadvise(log.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            m.other("at", "READ", "cut", "log", "10")
            assert read(log.fileno()).rstrip(b"y") == b"x" * 10
        finally:
            appender.kill()
            appender.wait()
