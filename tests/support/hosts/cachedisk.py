"""An empty file system for a disk cache, which stores nothing on a disk that is 80 % full."""

import contextlib
import os
import subprocess


@contextlib.contextmanager
def cache_disk(path):
    """Mount a tmpfs at `path` during a block. Without root, the directory stays on its disk."""
    path.mkdir(exist_ok=True)
    with contextlib.ExitStack() as stack:
        if os.geteuid() == 0:
            subprocess.run(["mount", "-t", "tmpfs", "-osize=4g", "cache", path], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", path], check=True)
        yield path
