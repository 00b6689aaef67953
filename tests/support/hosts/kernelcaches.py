"""Writes back and drops the kernel's caches of one mount.

`sync(2)` and `/proc/sys/vm/drop_caches` would do that for the whole machine.  They would also wait
for the stopped mounts of other lanes of tests, and spoil their counts of requests.
"""

import os
import subprocess

from dfs.system import linux


def sync_mount(path):
    """Write the dirty pages of the mount that contains `path` to its file system.

    Older kernels do not ask a dfs mount to commit, so a test calls `sync_directory` before a crash.
    """
    subprocess.run(["sync", "--file-system", path], check=True)


def sync_directory(path):
    """Make the names in a directory durable. On a dfs mount point, closed files are included."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def drop_caches(path):
    """Make the kernel forget the unused names, inodes and pages of the mount that contains `path`.

    A remount drops the unused names, even if it changes nothing, and FUSE keeps no inode without one.
    """
    point = os.path.realpath(path)
    while not os.path.ismount(point):
        point = os.path.dirname(point)
    root = os.open(point, os.O_PATH)
    try:
        linux.reconfigure(root)
    finally:
        os.close(root)
