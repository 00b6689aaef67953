"""Tests of `tests/mount` on Debian 12's Linux 6.1, which lacks much that newer kernels offer.

`DFS_GUEST_TESTS` replaces the selection with other arguments for pytest.
"""

import os
import shlex

import pytest

from tests.guest import image
from tests.guest.machine import Guest

pytestmark = pytest.mark.slow

# What depends most on the kernel: notifications, cached pages and sizes, locks and file handles.
KERNEL_DEPENDENT = [
    "tests/mount/test_nested_mounts.py",
    "tests/mount/test_failed_lookups.py",
    "tests/mount/test_kernel_caches.py",
    "tests/mount/test_lock_barrier.py",
    "tests/mount/test_sizes.py",
    "tests/mount/test_returned_writes.py",
    "tests/mount/test_shared_mappings.py",
    "tests/mount/test_requests.py",
    "tests/mount/test_file_handles.py",
    "tests/mount/test_containers.py",
    "tests/mount/test_syncfs.py",
]


def test_the_mount_tests_pass_on_linux_6_1(tmp_path):
    selection = shlex.split(os.environ.get("DFS_GUEST_TESTS", "")) or KERNEL_DEPENDENT
    image.build_test_machine(tmp_path)
    with Guest(tmp_path) as guest:
        assert guest.run("uname -r").startswith("6.1.")
        # The console shows the progress, since a script's output arrives only at its end.
        guest.run(
            f"cd {image.TEST_CHECKOUT}; PATH=$PWD/.venv/bin:$PATH\n"
            f"pytest -v -rfEs --tb=short {shlex.join(selection)} | tee /dev/console"
        )
