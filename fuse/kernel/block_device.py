"""The empty loop device of a `--syncfs` mount.

Linux passes sync(2) and syncfs(2) only to FUSE servers that it trusts not to block them for ever.
From 6.18 on, those are the servers of `fuseblk` mounts, which need root and a block device. Nothing
is stored on the device, and the kernel frees it with the mount, even after a crash.

This is not the default, because it changes the mount's type, which scripts select mounts by, and
because containers usually have no loop devices. Also, the last unmount waits for a reply to
DESTROY, and every `sync` of the machine waits for the mount process.
"""

import ctypes
import os
import re
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from dfs.errors import ConfigError
from dfs.system import linux
from dfs.system.vfs import loop

OLDEST_KERNEL = (6, 18)
_CLONE_FS = 0x200
_NAME_MAX = 255


def check_support() -> None:
    """Raise `ConfigError` unless this process can make a mount that receives syncfs(2)."""
    release = os.uname().release
    if tuple(map(int, re.findall(r"\d+", release)[:2])) < OLDEST_KERNEL:
        raise ConfigError(
            f"--syncfs needs Linux 6.18 or newer, and this is {release}: omit it, and use"
            " `sync MOUNTPOINT` or --durable-close"
        )
    if os.geteuid():
        raise ConfigError("only root can mount with --syncfs: omit it, or mount as root")


def mount_on_loop(name: str, mount: Callable[[str], int]) -> int:
    """Return `mount(source)` for a new device, whose path `source` is `name` if possible.

    The mount table shows that path, by which `mount -a` and dfs recognize the volume. `mount` runs
    in another working directory. Raises `ConfigError` if there is no device.
    """
    parts = name.split("/")
    is_path = all(part not in ("", ".", "..") and len(part) <= _NAME_MAX for part in parts)
    try:
        with (
            _loop_device() as device,
            tempfile.TemporaryDirectory(prefix="dfs-source-") as directory,
            ThreadPoolExecutor(1) as thread,
        ):
            source = name if is_path else parts[0].strip(".")[:_NAME_MAX] or "dfs"
            link = Path(directory, source)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(device)
            thread.submit(_enter_alone, directory).result()
            return thread.submit(mount, source).result()
    except OSError as e:
        raise ConfigError(
            f"--syncfs cannot set up its loop device ({e}): run `modprobe loop`, mount outside a"
            " container, or omit the option"
        ) from e


def _enter_alone(directory: str) -> None:
    """Change the working directory of the calling thread only."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_FS):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    os.chdir(directory)


@contextmanager
def _loop_device() -> Iterator[str]:
    """Yield the path of a device that exists until the block and all its mounts have ended."""
    backing = linux.memfd_create("dfs-syncfs")
    try:
        with loop.attach(backing) as attached:
            yield attached.device.path
    finally:
        os.close(backing)
