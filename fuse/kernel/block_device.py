"""Gives a `fuseblk` mount the volume's name as its source, although that must be a device's path.

The mount table shows the path that mount(2) got, by which `mount -a` and dfs recognize the volume.
"""

import ctypes
import os
import stat
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dfs.system import linux

_CLONE_FS = 0x200
_NAME_MAX = 255


def mount_by_name(device: int, name: str, mount: Callable[[str], int]) -> int:
    """Return `mount(source)`, where `source` leads to a block device and is `name` if possible.

    `mount` runs in another working directory. Raises `OSError`.
    """
    parts = name.split("/")
    is_path = all(
        part not in ("", ".", "..") and len(os.fsencode(part)) <= _NAME_MAX for part in parts
    )
    source = name if is_path else parts[0].strip(".")[:_NAME_MAX] or "dfs"

    def mount_in_thread() -> int:
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_FS):
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        directory = linux.mount_detached("tmpfs")  # No crash can leave it behind.
        try:
            os.fchdir(directory)
            Path(source).parent.mkdir(parents=True, exist_ok=True)
            os.mknod(source, stat.S_IFBLK | 0o600, device)
            return mount(source)
        finally:
            os.close(directory)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(mount_in_thread).result()
