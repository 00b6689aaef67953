"""`dfs.system.linux` behaves like the functions that some builds of Python lack."""

import os
import select
import signal
import subprocess

import pytest

from dfs.disk.real import RealDisk
from dfs.system import linux


def test_a_process_is_signalled_and_awaited_through_its_descriptor():
    with subprocess.Popen(["sleep", "600"]) as child:
        pidfd = linux.pidfd_open(child.pid)
        assert not os.get_inheritable(pidfd)
        assert not select.select([pidfd], [], [], 0)[0]
        linux.pidfd_send_signal(pidfd, signal.SIGTERM)
        assert select.select([pidfd], [], [], 60)[0]
    assert child.returncode == -signal.SIGTERM
    with pytest.raises(ProcessLookupError):
        linux.pidfd_send_signal(pidfd, signal.SIGTERM)
    with pytest.raises(ProcessLookupError):
        linux.pidfd_open(child.pid)
    os.close(pidfd)


@pytest.mark.parametrize("preadv", [linux.preadv, linux._preadv_through_libc])
def test_a_memory_file_is_read_with_and_without_flags(preadv):
    high_priority = 1  # RWF_HIPRI, which every file system accepts
    with open(linux.memfd_create("test"), "wb") as file:
        assert not os.get_inheritable(file.fileno())
        os.pwrite(file.fileno(), b"abcdef", 1 << 33)
        for flags in (0, high_priority):
            memory = bytearray(b"......")
            assert preadv(file.fileno(), [memoryview(memory)[1:]], (1 << 33) + 2, flags) == 4
            assert memory == b".cdef."
        with pytest.raises(OSError, match="not supported"):
            preadv(file.fileno(), [memoryview(memory)], 0, 1 << 30)


def test_an_uncached_append_works_on_a_python_whose_pwritev_takes_no_flags(tmp_path, monkeypatch):
    def pwritev(fd, buffers, offset, flags, real=os.pwritev):
        if flags:
            raise NotImplementedError("pwritev2: flags unavailable on this platform")
        return real(fd, buffers, offset)

    monkeypatch.setattr(os, "pwritev", pwritev)
    disk = RealDisk(tmp_path)
    file = disk.open("file", create=True)
    assert file.append([b"ab", b"c"], cached=False) == 0
    assert file.pread(9, 0) == b"abc"
    disk.close()
