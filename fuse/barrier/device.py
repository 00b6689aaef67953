"""The loop device through which a mount learns of sync(2) and syncfs(2), on every kernel.

Linux answers these calls for a FUSE mount without asking its server. But both write out the block
device of a file system, and wait for it. So the mount has the type `fuseblk`, on a loop device of
one page, and the mount process serves that device's file (`dfs.fuse.barrier.gate`).

The page is always dirty or being written, so no request of the mount needs to look at it. For each
WRITE, the process

1. dirties the page again, which *arms* the barrier,
2. waits until all changes so far are durable, and
3. replies.

A call that begins before step 1 waits for this reply, and step 2 covers its changes. A later call
finds the page dirty, and causes the next WRITE. The kernel also writes the page about every 30 s,
which the process cannot tell from a call.

A supervisor keeps the descriptors, so a call waits for the next process after a crash. That process
finds the unanswered request in shared memory. It must not repeat step 1: a call that finds the page
dirty during a write-back locks it until the reply. The device's file position shows whether step 1
has happened, because one system call changes both.

Closing the loop device can wait for the gate, and the kernel closes the files of a killed process
in no documented order. The descriptor therefore also lies in the queue of a socket, the *keeper*,
and the kernel closes such descriptors after all others.
"""

import contextlib
import errno
import logging
import mmap
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Self

import trio

from dfs.errors import DfsError
from dfs.fuse import protocol as wire
from dfs.fuse.barrier import gate
from dfs.fuse.protocol import Opcode
from dfs.system import linux
from dfs.system.network.unix_sockets import keep_in_socket, queued_descriptors

log = logging.getLogger(__name__)

CLEAN_TIMEOUT = 1.0  # seconds for the last write-back, unless something has dropped the page
_NO_REQUEST, _FIRST_ARMING = 0, wire.OPCODES  # in place of an opcode
_PAGE = bytes(mmap.PAGESIZE)


class BarrierDevice:
    """One process's hold on the loop device and its gate."""

    def __init__(self, descriptors: Sequence[int]) -> None:
        """Own the `descriptors` of a device, which may come from an earlier process."""
        self.descriptors = descriptors
        self._gate, keeper, slot = descriptors
        (self._loop,) = queued_descriptors(keeper)
        # The kernel copies each request straight into this memory, so no crash can lose one.
        self._request = mmap.mmap(slot, gate.REQUEST_SIZE, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        self._serving = trio.Lock()

    @classmethod
    def create(cls, size_limit: int = 0) -> Self:
        """Attach a loop device, which `size_limit` can mark. Raises `OSError`."""
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, slot := linux.memfd_create("dfs-barrier"))
            os.write(slot, _header(_FIRST_ARMING).ljust(gate.REQUEST_SIZE, b"\0"))
            stack.callback(os.close, fuse := os.open(wire.DEVICE, os.O_RDWR | os.O_NONBLOCK))
            with gate.new_loop_device(fuse, size_limit) as device:
                keeper = keep_in_socket(device)
            stack.pop_all()
        return cls([fuse, keeper, slot])

    @property
    def number(self) -> int:
        """The number of the loop device, as in `st_rdev`."""
        return os.fstat(self._loop).st_rdev

    async def serve(self, wait: Callable[[], Awaitable[None]]) -> None:
        """Arm the barrier, and answer each write-back after `wait`, which may raise `DfsError`."""
        with _until_aborted():
            while True:
                while not self._take_request():
                    await trio.lowlevel.wait_readable(self._gate)
                async with self._serving:
                    await self._answer(wait)
                self._drop_request()

    async def wait_idle(self) -> None:
        """Wait until the current write-back has its reply."""
        async with self._serving:
            pass

    def _head(self) -> wire.RequestHeader:
        return wire.RequestHeader(*wire.HEAD.unpack_from(self._request))

    def _take_request(self) -> bool:
        """Read a request, unless an earlier one is unanswered. Return whether there is one."""
        if self._head().opcode == _NO_REQUEST:
            os.lseek(self._loop, 0, os.SEEK_SET)
            try:
                os.readv(self._gate, [self._request])
            except BlockingIOError:
                return False
        return True

    def _drop_request(self) -> None:
        self._request[: wire.HEAD.size] = _header(_NO_REQUEST)

    def _is_armed(self) -> bool:
        """Return whether the page has been dirtied since the current request was read."""
        return os.lseek(self._loop, 0, os.SEEK_CUR) > 0

    async def _answer(self, wait: Callable[[], Awaitable[None]]) -> None:
        head = self._head()
        if head.opcode == _FIRST_ARMING:
            # The page is still clean, so it may be gone again. No change is accepted yet.
            gate.serve_child(self._gate, partial(gate.cache_page, self._loop))
            os.lseek(self._loop, 0, os.SEEK_SET)
            os.write(self._loop, _PAGE)
            return
        if head.opcode == Opcode.WRITE:
            if not self._is_armed():
                os.write(self._loop, _PAGE)
            try:
                await wait()
            except DfsError:
                gate.reply(self._gate, head.unique, error=errno.EIO)
                return
            # The error of an earlier write-back, for which no call has waited, is obsolete now.
            with contextlib.suppress(OSError):
                linux.check_writeback(self._loop, start=len(_PAGE))
        gate.answer(self._gate, self._request)

    async def disarm(self) -> None:
        """After `serve`, leave the page clean. Otherwise the kernel would log its failed write."""
        with trio.move_on_after(CLEAN_TIMEOUT), _until_aborted():
            while self._head().opcode != _FIRST_ARMING or self._is_armed():
                if not self._take_request():
                    linux.start_writeback(self._loop)
                    await trio.sleep(0.001)
                    continue
                is_last = self._head().opcode == Opcode.WRITE and not self._is_armed()
                gate.answer(self._gate, self._request)
                self._drop_request()
                if is_last:
                    return

    def close(self) -> None:
        """Close the descriptors. Once no process has them, each write-back fails at once."""
        self._request.close()
        # The keeper has the last copy of the loop device, and so must follow the gate.
        for descriptor in (self._loop, *self.descriptors):
            os.close(descriptor)


def _header(opcode: int) -> bytes:
    return wire.HEAD.pack(0, opcode, 0, 0, 0, 0, 0, 0)


@contextlib.contextmanager
def _until_aborted() -> Iterator[None]:
    """Leave the block when an operator has aborted the gate's connection."""
    try:
        yield
    except OSError as e:
        if e.errno not in (errno.ENODEV, errno.ECONNABORTED):
            raise
        log.warning("the sync barrier was aborted, so sync and syncfs no longer wait: mount again")
