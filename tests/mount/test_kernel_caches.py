"""Tests drop the caches of their own mount, and leave those of all other mounts alone."""

import mmap
import os
import subprocess

import pytest

from tests.support.hosts.kernelcaches import drop_caches

pytestmark = pytest.mark.mount

SIZE = 4 * mmap.PAGESIZE


def cached_bytes(path):
    command = ["fincore", "--bytes", "--noheadings", "--output=RES", path]
    return int(subprocess.check_output(command))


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
    assert [cached_bytes(file) for file in files] == [SIZE, SIZE]
    flags = os.statvfs(files[0]).f_flag
    drop_caches(files[0])
    assert [cached_bytes(file) for file in files] == [0, SIZE]
    assert os.statvfs(files[0]).f_flag == flags
