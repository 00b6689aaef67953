"""The transport that implements the kernel's FUSE protocol without libfuse."""

import errno
import os
from collections.abc import Collection
from functools import partial
from math import inf

import trio

from dfs.base.codec import Buffer
from dfs.base.histogram import LatencyHistogram
from dfs.fuse import notifications
from dfs.fuse import protocol as wire
from dfs.fuse.barrier.page_writes import PageWrites
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.pages.trusted_pages import TrustedPages
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.kernel import mounting, replies
from dfs.fuse.kernel.loop import RequestLoop
from dfs.fuse.kernel.request_buffer import RequestBuffer
from dfs.fuse.kernel.requests import NODE, Handler, Head, RequestDecoder
from dfs.fuse.killed_callers import KilledCallers, WatchedRequest
from dfs.fuse.protocol import Opcode
from dfs.fuse.transport import FuseTransport

# The SETATTR with which the writeback cache passes on the times of an open file.
_CACHED_TIMES = wire.SET_MTIME | wire.SET_CTIME | wire.SET_HANDLE
# The requests of a loop device, which are all idempotent.
_DEVICE_IO = (Opcode.GETATTR, Opcode.READ, Opcode.WRITE, Opcode.FALLOCATE, Opcode.FSYNC)


async def _serve_locking(
    pages: TrustedPages, handler: Handler, head: Head, body: memoryview
) -> Buffer | None:
    """Run the handler of a READ or WRITE, and let `pages` know its range meanwhile."""
    _handle, offset, size, *_ = wire.READ_IN.unpack_from(body)
    with pages.locking(head[NODE], offset + size):
        return await handler(head, body)


class KernelTransport(FuseTransport):
    """The default transport, which connects a `RequestLoop` to the handlers."""

    forms = replies.FORMS
    _loop: RequestLoop | None = None
    _mountpoint = ""
    _page_writes: PageWrites  # from `adopt` on

    def __init__(self, buffer: RequestBuffer | None = None) -> None:
        """`--survive` passes a `buffer` that keeps requests for the next process."""
        self._buffer = buffer

    def mount(self, operations: Operations, mountpoint: str, options: Collection[str]) -> None:
        """Mount; the kernel's first request waits until `serve`."""
        self.adopt(operations, mountpoint, mounting.mount(mountpoint, options))

    def adopt(self, operations: Operations, mountpoint: str, device: int) -> None:
        """Prepare to serve a device that is already mounted."""
        keep = bytes if self._buffer is None else self._buffer.keep
        requests = RequestDecoder(operations, self.agreed, keep)
        self._page_writes = requests.page_writes
        self.device = device
        self._mountpoint = mountpoint
        table = requests.table()
        if (callers := operations.killed_callers) is not None:
            table = [each and partial(self._serve_killable, callers, each) for each in table]
        if operations.serves_device:
            for opcode in _DEVICE_IO:
                if handler := table[opcode]:
                    table[opcode] = partial(self._serve_device, handler)
        if operations.trusted_pages is not None:
            for opcode in (Opcode.READ, Opcode.WRITE):
                if handler := table[opcode]:
                    table[opcode] = partial(_serve_locking, operations.trusted_pages, handler)
        self._loop = RequestLoop(
            device,
            table,
            requests.wanted(),
            callback_handlers=requests.callback_handlers(),
            buffer=self._buffer,
            nowait_handlers=requests.nowait_handlers(),
            after_reply=operations.after_reply,
            awaits_peer=operations.awaits_peer,
            on_withdrawal=operations.request_withdrawn,
        )

    def agreed(self) -> wire.InitFeature:
        """Return the features that INIT has settled."""
        return wire.InitFeature(0) if self._loop is None else self._loop.agreement.features

    async def _serve_device(self, handler: Handler, head: Head, body: memoryview) -> Buffer | None:
        """Run a handler, but leave its request to the next process if this one is crashing.

        An error in any task cancels the handlers. After their EIO, the kernel would drop its pages,
        and the next process would make the device work again without them.
        """
        assert self._loop is not None  # noqa: S101 - the loop calls this
        try:
            return await handler(head, body)
        except FUSEError:
            if self._loop.is_stopped or trio.current_effective_deadline() > -inf:
                raise
            return None

    async def _serve_killable(
        self, callers: KilledCallers, handler: Handler, head: Head, body: memoryview
    ) -> Buffer | None:
        """Run a handler of a hard mount, whose caller may be killed while it waits."""
        assert self._loop is not None  # noqa: S101 - the loop calls this
        opcode = head[1]
        pages = opcode == Opcode.WRITE and wire.WRITE_IN.unpack_from(body)[3] & wire.WRITE_CACHE
        if pages or opcode in (Opcode.RELEASE, Opcode.RELEASEDIR):  # They belong to no caller.
            return await handler(head, body)
        times = opcode == Opcode.SETATTR and wire.SETATTR_IN.unpack_from(body)[0] == _CACHED_TIMES
        # The killed caller never sees it. After EINTR, older kernels would detach nested mounts.
        error = errno.ENOMEM if opcode == Opcode.LOOKUP else errno.EINTR
        request = WatchedRequest(
            head[6],
            partial(self._loop.reply_early, head[2], error),
            must_finish=times or opcode == Opcode.FLUSH,
            writes_times=times,
        )
        return await callers.serve(request, handler(head, body))

    async def serve(self) -> None:
        """Run the loop; raises `ConfigError` if the kernel is too old."""
        assert self._loop is not None  # noqa: S101 - `mount` comes first
        await self._loop.serve()

    async def wait_idle(self) -> None:
        """Wait for the workers."""
        if self._loop is not None:
            await self._loop.wait_idle()

    async def wait_page_writes(self) -> None:
        """Wait for the WRITE requests of the dirty pages that the kernel is writing now."""
        if self._loop is not None:
            await self._page_writes.wait(self._loop.wait_taken)

    def requests(self) -> dict[str, int]:
        """Return the loop's request counts."""
        return {} if self._loop is None else self._loop.requests()

    def latencies(self) -> dict[str, LatencyHistogram]:
        """Return the loop's histograms."""
        return {} if self._loop is None else self._loop.latencies()

    def stop(self) -> None:
        """End the loop."""
        if self._loop is not None:
            self._loop.stop()

    def close(self, *, unmount: bool) -> None:
        """Close the device, then unmount; in the other order the unmount would wait for replies."""
        device = self.device
        self.device = -1
        if device >= 0:
            os.close(device)
        if unmount:
            mounting.unmount(self._mountpoint)

    def invalidate_inode(self, ino: int, *, attr_only: bool = False) -> None:
        """FUSE_NOTIFY_INVAL_INODE."""
        notifications.invalidate_inode(self.device, ino, attr_only=attr_only)

    def invalidate_entry(self, parent: int, name: bytes) -> None:
        """FUSE_NOTIFY_INVAL_ENTRY."""
        notifications.invalidate_entry(self.device, parent, name)

    def can_expire(self) -> bool:
        """Return whether the kernel knows EXPIRE_ONLY, which came with Linux 6.2."""
        return self._loop is not None and self._loop.agreement.minor >= wire.EXPIRES

    def store(self, ino: int, offset: int, data: Buffer) -> None:
        """FUSE_NOTIFY_STORE."""
        notifications.store(self.device, ino, offset, data)
