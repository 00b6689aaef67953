"""The way between the kernel and the handlers of a mount: requests one way, notices the other.

There are two.  `kernel` speaks the kernel's protocol itself (`dfs.fuse.kernel`); `pyfuse3` has
libfuse do it (`dfs.fuse.pyfuse.transport`).  Handlers do not know which one it is.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Collection

from dfs.base.codec import Buffer
from dfs.fuse.forms import ReplyForms
from dfs.fuse.handlers.operations import Operations

KERNEL, PYFUSE3 = "kernel", "pyfuse3"
NAMES = (KERNEL, PYFUSE3)
VARIABLE = "DFS_FUSE_TRANSPORT"  # of the environment: which one, if nothing else is said


class FuseTransport(ABC):
    """The transport of one mount; its methods are called in the order in which they stand here."""

    forms: ReplyForms  # of what handlers answer with
    device = -1  # the descriptor that requests come from, once it is mounted

    @abstractmethod
    def mount(self, operations: Operations, mountpoint: str, options: Collection[str]) -> None:
        """Mount; `options` are libfuse's.  Raises `ConfigError` that says why it cannot."""

    @abstractmethod
    async def serve(self) -> None:
        """Serve until the file system is unmounted, or `stop`."""

    @abstractmethod
    def hand_over_listener(self) -> None:
        """The handler that runs is about to wait."""

    @abstractmethod
    async def wait_idle(self) -> None:
        """Wait until no request is there and none is being handled."""

    def requests(self) -> dict[str, int]:
        """How many requests of the kernel there were, by kind; nothing if they are not counted."""
        return {}

    @abstractmethod
    def stop(self) -> None:
        """Serve no longer."""

    @abstractmethod
    def close(self, *, unmount: bool) -> None:
        """Let go of the device, and of what is mounted if it is ours."""

    # ------------------------------------------------------------------ notices
    # Each raises `OSError`, with ENOENT if the kernel does not know what it is about.

    @abstractmethod
    def invalidate_inode(self, ino: int, *, attr_only: bool = False) -> None:
        """Have the kernel forget an inode's attributes, and its pages; may wait for who uses it."""

    @abstractmethod
    def invalidate_entry(self, parent: int, name: bytes) -> None:
        """Have the kernel forget a name; may wait for who uses the directory."""

    def can_expire(self) -> bool:
        """Whether a name that is still so survives that, and with it what is mounted below it."""
        return False

    @abstractmethod
    def store(self, ino: int, offset: int, data: Buffer) -> None:
        """Hand the kernel a part of a file's content."""


def default_transport() -> str:
    """The name of the transport that is taken if nobody says which."""
    return os.environ.get(VARIABLE) or KERNEL
