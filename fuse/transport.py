"""The interface of a transport, which carries requests, replies and notifications of a mount.

`dfs.fuse.kernel` implements the kernel's protocol itself, and `dfs.fuse.pyfuse` uses libfuse. The
handlers work with both.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Collection

from dfs.base.codec import Buffer
from dfs.base.histogram import LatencyHistogram
from dfs.fuse.forms import ReplyForms
from dfs.fuse.handlers.operations import Operations

KERNEL, PYFUSE3 = "kernel", "pyfuse3"
VARIABLE = "DFS_FUSE_TRANSPORT"  # the environment variable that changes the default


class FuseTransport(ABC):
    """The connection of one mount to the kernel; its life cycle is `mount`, `serve`, `close`."""

    forms: ReplyForms
    device = -1  # the descriptor of /dev/fuse, once mounted

    @abstractmethod
    def mount(self, operations: Operations, mountpoint: str, options: Collection[str]) -> None:
        """Mount with libfuse's `options`; raise `ConfigError` on failure."""

    @abstractmethod
    async def serve(self) -> None:
        """Serve requests until the file system is unmounted or `stop` is called."""

    @abstractmethod
    async def wait_idle(self) -> None:
        """Wait until no request is queued or being handled."""

    async def wait_page_writes(self) -> None:
        """Wait until the dirty pages that the kernel is writing now have been handled."""
        await self.wait_idle()

    def requests(self) -> dict[str, int]:
        """Return the number of requests by type, if the transport counts them."""
        return {}

    def latencies(self) -> dict[str, LatencyHistogram]:
        """Return the latency of requests by type, if the transport measures it."""
        return {}

    @abstractmethod
    def stop(self) -> None:
        """Make `serve` return."""

    @abstractmethod
    def close(self, *, unmount: bool) -> None:
        """Close the device, and unmount if `unmount` is set."""

    # ------------------------------------------------------------------ notices
    # Each raises `OSError`, with ENOENT if the kernel does not know what it is about.

    @abstractmethod
    def invalidate_inode(self, ino: int, *, attr_only: bool = False) -> None:
        """Invalidate an inode's attributes and pages; this blocks while a page is in use."""

    @abstractmethod
    def invalidate_entry(self, parent: int, name: bytes) -> None:
        """Invalidate a name; this blocks while a request in its directory is unanswered."""

    def can_expire(self) -> bool:
        """Return whether `invalidate_entry` keeps an unchanged name and the mounts below it."""
        return False

    @abstractmethod
    def store(self, ino: int, offset: int, data: Buffer) -> None:
        """Put file content into the kernel's page cache."""


def default_transport() -> str:
    """Return the name of the transport for a mount that specifies none."""
    return os.environ.get(VARIABLE) or KERNEL
