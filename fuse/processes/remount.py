"""`python -m dfs.fuse.processes.remount MOUNTPOINT DEVICE`: a remount that changes no option.

It runs as a visitor, because the kernel first writes the dirty pages to the mount process.
"""

import os
import sys

from dfs.system import linux


def remount(mountpoint: str, device: str) -> str:
    """Remount the file system `device` (major:minor); return an error message or ""."""
    try:
        root = os.open(mountpoint, os.O_PATH)
        found = os.fstat(root).st_dev
        if f"{os.major(found)}:{os.minor(found)}" != device:
            return f"another file system is now at {mountpoint}"
        linux.reconfigure(root)
    except OSError as e:
        return str(e)
    return ""


if __name__ == "__main__":
    sys.exit(remount(*sys.argv[1:]) or 0)
