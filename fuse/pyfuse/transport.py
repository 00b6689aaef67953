"""The transport that has libfuse speak with the kernel, by pyfuse3."""

from collections.abc import Collection
from typing import TYPE_CHECKING

import pyfuse3

from dfs.base.codec import Buffer
from dfs.errors import ConfigError
from dfs.fuse import notifications
from dfs.fuse.forms import ReplyForms
from dfs.fuse.pyfuse import bare
from dfs.fuse.pyfuse.listen import Listener, devices, listening
from dfs.fuse.transport import FuseTransport

if TYPE_CHECKING:
    from dfs.fuse.handlers.operations import Operations

# Workers.  Each keeps a 1 MiB buffer once it has received a request; which of them do, and that
# they stay, is up to the listener: with it pyfuse3 starts all and ends none.
MIN_TASKS, MAX_TASKS = 16, 64
FORMS = ReplyForms(
    pyfuse3.EntryAttributes, pyfuse3.readdir_reply, bare.BareEntry if bare.SUPPORTED else None
)


class LibfuseTransport(FuseTransport):
    """There can be one in a process: pyfuse3 keeps its state in the module."""

    forms = FORMS
    _listener: Listener | None = None

    def mount(self, operations: "Operations", mountpoint: str, options: Collection[str]) -> None:
        """Mount; libfuse itself writes the reason of an error to stderr."""
        before = devices()
        try:
            pyfuse3.init(operations, mountpoint, {*pyfuse3.default_options, *options})
        except RuntimeError as e:
            raise ConfigError(
                f"cannot mount on {mountpoint}: {e}; see the libfuse messages above"
            ) from e
        self.device = min(devices() - before)

    async def serve(self) -> None:
        """Run pyfuse3's main loop, its workers waiting with a `Listener`."""
        with listening(self.device) as self._listener:
            self._listener.answered = self.answered
            await pyfuse3.main(min_tasks=MIN_TASKS, max_tasks=MAX_TASKS)

    def hand_over_listener(self) -> None:
        """Another worker listens."""
        if self._listener is not None:
            self._listener.pass_on()

    async def wait_idle(self) -> None:
        """Wait for the workers."""
        if self._listener is not None:
            await self._listener.wait_idle()

    def stop(self) -> None:
        """End the main loop."""
        if self._listener is not None:
            self._listener.close()
        pyfuse3.terminate()

    def close(self, *, unmount: bool) -> None:
        """Unmount whatever stands there, if asked to."""
        pyfuse3.close(unmount=unmount)

    def invalidate_inode(self, ino: int, *, attr_only: bool = False) -> None:
        """FUSE_NOTIFY_INVAL_INODE."""
        pyfuse3.invalidate_inode(ino, attr_only=attr_only)

    def invalidate_entry(self, parent: int, name: bytes) -> None:
        """FUSE_NOTIFY_INVAL_ENTRY, without libfuse: it has the kernel drop what is still so."""
        notifications.invalidate_entry(self.device, parent, name)

    def store(self, ino: int, offset: int, data: Buffer) -> None:
        """FUSE_NOTIFY_STORE."""
        pyfuse3.notify_store(ino, offset, data)  # type: ignore[arg-type]  # any buffer will do
