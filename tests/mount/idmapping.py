"""Idmapped mounts, as container runtimes create them."""

import contextlib
import ctypes
import os
import struct
import subprocess
from pathlib import Path

from tests.support.waiting import wait_until

OPEN_TREE, MOVE_MOUNT, MOUNT_SETATTR = 428, 429, 442
AT_FDCWD, AT_EMPTY_PATH, MOUNT_ATTR_IDMAP, MOVE_MOUNT_F_EMPTY_PATH = -100, 0x1000, 0x100000, 4
SHIFT = 100_000

libc = ctypes.CDLL(None, use_errno=True)


@contextlib.contextmanager
def shifted_tree(where):
    """Yield the descriptor of a mount that adds `SHIFT` to all IDs, and is attached nowhere."""
    with subprocess.Popen(["unshare", "--user", "cat"], stdin=subprocess.PIPE) as pod:
        namespace = Path(f"/proc/{pod.pid}/ns/user")
        wait_until(lambda: namespace.readlink() != Path("/proc/self/ns/user").readlink())
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{pod.pid}/{name}").write_text(f"0 {SHIFT} 65536")
        users = os.open(namespace, os.O_RDONLY)
    tree = libc.syscall(OPEN_TREE, AT_FDCWD, bytes(where), 1 | os.O_CLOEXEC)
    try:
        wanted = struct.pack("4Q", MOUNT_ATTR_IDMAP, 0, 0, users)
        size = ctypes.c_size_t(len(wanted))
        assert libc.syscall(MOUNT_SETATTR, tree, b"", AT_EMPTY_PATH, wanted, size) == 0
        yield tree
    finally:
        os.close(tree)
        os.close(users)


@contextlib.contextmanager
def shifted_mount(where, target):
    """Attach such a mount at `target`."""
    with shifted_tree(where) as tree:
        flags = MOVE_MOUNT_F_EMPTY_PATH
        assert libc.syscall(MOVE_MOUNT, tree, b"", AT_FDCWD, bytes(target), flags) == 0
    try:
        yield target
    finally:
        subprocess.run(["umount", target], check=True)
