"""Keeps a raw device attached while a mount has its node, which would otherwise name another file.

A mounted file system holds its device open, but a node does not. Two measures stand in for that:

- The device is set to stay without users, which outlasts every process of the mount.
- `losetup --detach` undoes that setting, and frees a device that is not open. A *holder* process
  therefore keeps it open. The holder waits for an inotify event of the node's file system, which
  the kernel sends when its last mount has gone from the last mount namespace.

The mount process restores the setting, and replaces a holder that has died.
"""

import contextlib
import fcntl
import logging
import os
import subprocess
from pathlib import Path
from struct import Struct

from dfs.block.stack import BlockStack, is_raw
from dfs.system import linux
from dfs.system.vfs import loop

log = logging.getLogger(__name__)

# The shell exits at once, so the holder is nobody's child. A background job loses standard input.
_HOLDER = ("/bin/sh", "-c", "{ head -c1 <&3 & } 3<&0")
_LOCK = Struct("hhqqi0q")  # struct flock


def hold(stack: BlockStack, directory: int) -> None:
    """Keep the device until the file system of this descriptor has ended. Raises `OSError`."""
    with stack.opened() as device:
        if stack.loop.setting("autoclear"):
            loop.keep_attached(loop.OpenLoop(stack.loop, device))
        try:
            if _claim(device):
                _start_holder(device, directory)
        except (OSError, subprocess.CalledProcessError) as e:
            log.warning(
                "no process holds %s open (%s), so `losetup --detach` would free it while it is"
                " mounted: check the limits of processes and fs.inotify.max_user_instances",
                stack.loop.path,
                e,
            )


def hold_again(stack: BlockStack) -> None:
    """`hold` the device if a target has its node. Raises `OSError`."""
    for target in filter(is_raw, stack.targets()):
        with contextlib.ExitStack() as held:
            directory = os.open(target.point, os.O_PATH)
            held.callback(os.close, directory)
            if os.fstat(directory).st_dev == loop.device_id(target.device):  # It is still mounted.
                hold(stack, directory)
                return


def is_held(stack: BlockStack) -> bool:
    """Whether a holder has its lock. This does not open the device, whose close can write."""
    try:
        node = Path(stack.loop.path).stat()
    except FileNotFoundError:  # The /dev of a new container lacks it.
        return False
    file = f" {os.major(node.st_dev):02x}:{os.minor(node.st_dev):02x}:{node.st_ino} "
    with Path("/proc/locks").open() as locks:
        return any("OFDLCK" in line and file in line for line in locks)


def _claim(device: int) -> bool:
    """Mark a descriptor as that of the holder, unless the device has one."""

    def first_byte(kind: int) -> bytes:
        return _LOCK.pack(kind, os.SEEK_SET, 0, 1, 0)

    found, *_ = _LOCK.unpack(fcntl.fcntl(device, fcntl.F_OFD_GETLK, first_byte(fcntl.F_WRLCK)))
    if found != fcntl.F_UNLCK:
        return False
    fcntl.fcntl(device, fcntl.F_OFD_SETLK, first_byte(fcntl.F_RDLCK))
    return True


def _start_holder(device: int, directory: int) -> None:
    events = linux.watch_unmount(directory)
    try:
        subprocess.run(  # noqa: S603 - programs of the system, named by our own code
            _HOLDER,
            stdin=events,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[device],
            cwd="/",
            env={"PATH": os.defpath},
            start_new_session=True,
            check=True,
        )
    finally:
        os.close(events)
