"""Tests drop the caches of their own mount, and leave those of all other mounts alone."""

import ctypes
import mmap
import os

import pytest

from tests.mount.differential import call
from tests.support.hosts.kernelcaches import drop_caches

pytestmark = pytest.mark.mount

SIZE = 4 * mmap.PAGESIZE
SYS_CACHESTAT = 451


def remembered_bytes(path):
    """Count the cached pages and the reclaimed ones, of which the inode keeps a record.

    The kernel may reclaim a page at any time. Locking it would also keep the inode in use.
    """
    whole_file = (ctypes.c_uint64 * 2)()
    counts = (ctypes.c_uint64 * 5)()
    with path.open("rb") as file:
        call("syscall", SYS_CACHESTAT, file.fileno(), whole_file, counts, 0)
    cached, _dirty, _in_writeback, evicted, _recently_evicted = counts
    return (cached + evicted) * mmap.PAGESIZE


@pytest.mark.needs("Linux 6.5")  # for cachestat(2)
@pytest.mark.kernel_transport("pyfuse3 has no writeback cache")
def test_only_the_given_mount_forgets_its_pages(sides):
    files = [
        sides.mount(volume, "--exclusive", "--writeback-cache") / "f"
        for volume in ("dropped", "kept")
    ]
    for file in files:
        with file.open("wb", buffering=0) as stream:
            stream.write(b"x" * SIZE)
            os.fsync(stream.fileno())
    assert [remembered_bytes(file) for file in files] == [SIZE, SIZE]
    flags = os.statvfs(files[0]).f_flag
    drop_caches(files[0])
    assert [remembered_bytes(file) for file in files] == [0, SIZE]
    assert os.statvfs(files[0]).f_flag == flags
