"""Writes out the kernel's cache of a raw device, as the first step of the sync barrier."""

import errno
import subprocess

import trio

from dfs.block.stack import stack_over
from dfs.errors import FsError


class RawDeviceCache:
    """The cache of the device over one image mount, once `image_device` names that."""

    def __init__(self) -> None:
        self.image_device = ""
        self._child: trio.Process | None = None

    async def write_out(self) -> None:
        """Make the cached writes durable. Raises `FsError`.

        A cancellation leaves the child waiting for the cluster, and the next call waits for it.
        """
        while self._child is not None and self._child.poll() is None:
            await self._child.wait()
        if (stack := stack_over(self.image_device)) is None:
            return
        try:
            stack.loop.make_node()
            child = self._child = await trio.lowlevel.open_process(
                ["sync", "--", stack.loop.path], stdin=subprocess.DEVNULL, cwd="/"
            )
        except OSError as e:
            raise FsError(f"cannot run `sync {stack.loop.path}`: {e}", errno.EIO) from e
        if await child.wait() and stack.is_attached():
            raise FsError(f"{stack.loop.path} was not written out: see `dmesg`", errno.EIO)
