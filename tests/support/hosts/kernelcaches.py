"""Writes back and drops the kernel's caches of one mount.

`sync(2)` and `/proc/sys/vm/drop_caches` would do that for the whole machine.  They would also wait
for the stopped mounts of other lanes of tests, and spoil their counts of requests.
"""

import ctypes
import os
import subprocess

MS_REMOUNT = 32
# `statvfs` and `mount` give these flags the same values.
KEPT_FLAGS = os.ST_RDONLY | os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC


def sync_mount(path):
    """Write the dirty pages of the mount that contains `path` to its file system."""
    subprocess.run(["sync", "--file-system", path], check=True)


def drop_caches(path):
    """Make the kernel forget the unused names, inodes and pages of the mount that contains `path`.

    A remount drops the unused names, even if it changes nothing, and FUSE keeps no inode without one.
    """
    point = os.path.realpath(path)
    while not os.path.ismount(point):
        point = os.path.dirname(point)
    flags = MS_REMOUNT | os.statvfs(point).f_flag & KEPT_FLAGS
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(None, os.fsencode(point), None, ctypes.c_ulong(flags), None):
        raise OSError(ctypes.get_errno(), f"cannot remount {point}")
