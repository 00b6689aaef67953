"""The transport that leaves the FUSE protocol to libfuse, through pyfuse3."""

import inspect
import select
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path

import pyfuse3
import trio

from dfs.base.codec import Buffer
from dfs.errors import ConfigError
from dfs.fuse import notifications
from dfs.fuse.forms import ReplyForms
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.killed_callers import WatchedRequest
from dfs.fuse.pyfuse.alarm import read_alarm
from dfs.fuse.pyfuse.request_trace import DEBUG_OPTION, RequestTrace
from dfs.fuse.transport import FuseTransport

# Idle and total workers; each has a 1 MiB buffer. pyfuse3 cannot lift the limit for requests that
# wait for another mount, so it is high.
MIN_TASKS, MAX_TASKS = 4, 4096
IDLE_POLL = 0.001  # seconds between the checks of `wait_idle`
FORMS = ReplyForms(pyfuse3.EntryAttributes, pyfuse3.readdir_reply, add_name=None)


def devices() -> set[int]:
    """Return the descriptors of /dev/fuse that this process has open."""
    found = set()
    for entry in Path("/proc/self/fd").iterdir():
        try:
            if str(entry.readlink()) == "/dev/fuse":
                found.add(int(entry.name))
        except FileNotFoundError:  # the descriptor of this very listing
            continue
    return found


class LibfuseTransport(FuseTransport):
    """The pyfuse3 transport; a process can have only one, since pyfuse3's state is global."""

    forms = FORMS
    _running = 0  # handlers
    _trace: RequestTrace  # from `mount` on

    def mount(self, operations: Operations, mountpoint: str, options: Collection[str]) -> None:
        """Mount; libfuse itself writes the reason of an error to stderr."""
        before = devices()
        all_options = {*pyfuse3.default_options, *options, DEBUG_OPTION}
        self._trace = RequestTrace(operations.request_withdrawn)
        try:
            pyfuse3.init(self._counted(operations), mountpoint, all_options)
        except RuntimeError as e:
            self._trace.close()
            raise ConfigError(
                f"cannot mount on {mountpoint}: {e}; see the libfuse messages above"
            ) from e
        self.device = min(devices() - before)

    def _counted(self, operations: Operations) -> pyfuse3.Operations:
        """Return a proxy for the handlers that counts the running ones; pyfuse3 does not say."""
        callers = operations.killed_callers

        def counting(handler: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
            async def run(*args: object) -> object:
                self._running += 1
                try:
                    # Requests on an open handle, such as READ, do not name their caller here.
                    if callers is not None and isinstance(args[-1], pyfuse3.RequestContext):
                        return await callers.serve(WatchedRequest(args[-1].pid), handler(*args))
                    return await handler(*args)
                finally:
                    self._running -= 1
                    operations.after_reply()  # pyfuse3 sends the reply before any other task runs

            return run

        proxy = pyfuse3.Operations()
        for name, member in vars(pyfuse3.Operations).items():
            if not name.startswith("_"):
                ours = getattr(operations, name)
                setattr(
                    proxy, name, counting(ours) if inspect.iscoroutinefunction(member) else ours
                )
        return proxy

    async def serve(self) -> None:
        """Run pyfuse3's main loop."""
        with read_alarm():
            await pyfuse3.main(min_tasks=MIN_TASKS, max_tasks=MAX_TASKS)

    async def wait_idle(self) -> None:
        """Poll until the device is empty and no handler runs."""
        device = select.poll()
        device.register(self.device, select.POLLIN)
        # An event would miss the requests that libfuse answers without a handler.
        while self._running or device.poll(0) == [(self.device, select.POLLIN)]:  # noqa: ASYNC110
            await trio.sleep(IDLE_POLL)

    def stop(self) -> None:
        """End the main loop."""
        pyfuse3.terminate()

    def close(self, *, unmount: bool) -> None:
        """Close the device, and unmount whatever is at the mount point if `unmount` is set."""
        try:
            pyfuse3.close(unmount=unmount)
        finally:
            self._trace.close()

    def invalidate_inode(self, ino: int, *, attr_only: bool = False) -> None:
        """FUSE_NOTIFY_INVAL_INODE."""
        pyfuse3.invalidate_inode(ino, attr_only=attr_only)

    def invalidate_entry(self, parent: int, name: bytes) -> None:
        """Send FUSE_NOTIFY_INVAL_ENTRY directly; libfuse's would drop an unchanged name too."""
        notifications.invalidate_entry(self.device, parent, name)

    def store(self, ino: int, offset: int, data: Buffer) -> None:
        """FUSE_NOTIFY_STORE."""
        pyfuse3.notify_store(ino, offset, data)  # type: ignore[arg-type]  # any buffer will do
