"""Makes the mount that holds the node of a raw device."""

import contextlib
import logging
import mmap
import os
import socket
import subprocess
import sys

from dfs.block.stack import BlockStack, barrier_size_limit_for
from dfs.system import linux
from dfs.system.vfs.loop import LoopDevice, attached_devices

log = logging.getLogger(__name__)


def new_node_mount(stack: BlockStack, *, writable: bool) -> int:
    """Return the descriptor of an empty, detached mount. Raises `OSError`.

    If possible, its unmount waits until the device's writes are durable; see
    `dfs.fuse.barrier.raw_target`.
    """
    if writable:
        try:
            return _mount_on_barrier(stack)
        except OSError as e:
            log.warning(
                "a plain umount will not wait for the writes to %s (%s): run `modprobe overlay`, or"
                " unmount with `dfs umount`",
                stack.loop.path,
                e,
            )
    return linux.mount_detached("tmpfs", stack.raw_source)


def _mount_on_barrier(stack: BlockStack) -> int:
    mark = barrier_size_limit_for(stack.image_device)
    marked = (device for device in attached_devices() if device.setting("sizelimit") == mark)
    device = next(filter(_is_served, marked), None)
    if device is None:
        raise OSError("the image mount has no sync barrier")
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            program = [sys.executable, "-P", "-m", "dfs.fuse.barrier.raw_target"]
            done = subprocess.run(  # noqa: S603 - our own module
                [*program, stack.raw_source, device.path, str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                check=False,
            )
        _, mounts, _, _ = socket.recv_fds(ours, 1, 1)
    if not mounts:
        raise OSError(done.stderr.decode(errors="replace").strip() or f"status {done.returncode}")
    os.set_inheritable(mounts[0], False)
    return mounts[0]


def _is_served(device: LoopDevice) -> bool:
    """The target of a failed image mount keeps its device, whose mark a new one can repeat."""
    with (
        contextlib.suppress(OSError),
        device.opened(os.O_RDONLY | os.O_DIRECT) as fd,
        mmap.mmap(-1, mmap.PAGESIZE) as page,
    ):
        return bool(os.readv(fd, [page]))
    return False
