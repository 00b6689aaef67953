"""A read that overlaps with a truncation returns only bytes that were written.

The mount holds a READ back until another client has truncated the file, so no test needs luck.
"""

import os
import subprocess
import sys
import tempfile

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
