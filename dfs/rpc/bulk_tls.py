"""A TLS channel whose large frames are encrypted and decrypted on threads.

The event loop then works once for a batch of TLS records, instead of once for each. Every server
uses this channel, and so does each bulk link of a client.

The threads encrypt into memory buffers, because an `SSLSocket` makes a system call for each record.
"""

import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from time import monotonic

import trio

from dfs.env import Buffer
from dfs.rpc.tls import TlsChannel
from dfs.system.scheduling.threads import ThreadPool
from dfs.wire.connection import Connection, Event

INLINE = 1 << 20  # a shorter queue is sent by the event loop, because a thread would add latency
LARGE_REST = 256 << 10  # the same for the bytes that an arriving frame still lacks
# `ssl` decrypts one record of 16 KiB in a call, and a thread needs the GIL after each. If a busy
# event loop makes one read from the socket take so many seconds, the loop decrypts the rest itself.
SLOW_READ = 0.01
# Bytes that a thread encrypts at a time. Each piece takes the GIL twice, but OpenSSL keeps a buffer
# of this size for each connection, of which a server has many.
_CLIENT_PIECE = 512 << 10
_SERVER_PIECE = 256 << 10


# An OpenSSL connection must not be used by two threads at once, even in opposite directions. The
# sender task or the receiver task therefore takes `_turn`, and *lends* the connection to a thread
# for one job. The socket stays non-blocking, so a job ends as soon as the kernel's buffer is full
# or empty, and the task waits for the peer without a thread. That is why a few threads serve any
# number of peers, and why cancellation can afford to wait for the job, so that no thread uses a
# closed socket or a released buffer.
#
# The turn is fair, and no task keeps it while it waits for anything but its job. Neither direction
# can thus hold back the other.
class BulkTlsChannel(TlsChannel):
    """A `TlsChannel` that uses `threads` for a long queue, and for a large arriving frame."""

    __slots__ = ("_is_awaited", "_lent", "_piece", "_threads", "_turn")

    def __init__(
        self,
        sock: socket.socket,
        connection: Connection,
        context: ssl.SSLContext,
        on_progress: Callable[[], None] | None = None,
        send_timeout: float = inf,
        *,
        threads: ThreadPool,
        server: bool = False,
    ) -> None:
        """Take over a connected, non-blocking socket."""
        super().__init__(sock, connection, context, on_progress, send_timeout, server=server)
        self._threads = threads
        self._piece = _SERVER_PIECE if server else _CLIENT_PIECE
        self._turn = trio.Semaphore(1)
        self._lent = False
        self._is_awaited = False  # The event loop needs the lent connection for small frames.

    @contextmanager
    def _lending(self) -> Iterator[None]:
        self._lent = True
        self._is_awaited = False
        try:
            yield
        finally:
            self._lent = False

    async def _wait_for_job(self) -> None:
        """Wait until the caller can use the connection, which it may until its next checkpoint."""
        self._is_awaited = True
        await self._turn.acquire()
        self._turn.release()

    async def receive(self) -> list[Event]:
        """See `Channel.receive`."""
        size = len(self.connection.next_buffer())
        if size < LARGE_REST:
            return await super().receive()
        if self._drained:
            await super()._wait(size)
        async with self._turn:
            with self._lending():
                filled = await self._threads.run(self._receive_until_empty, 0, SLOW_READ)
        if not self._drained:
            filled = self._receive_until_empty(filled, inf)
        return self.connection.received(filled)

    def _receive_until_empty(self, filled: int, slow_read: float) -> int:
        """Continue to fill the rest of the frame; return how many of its bytes are filled then."""
        with self.connection.next_buffer() as rest:
            while filled < len(rest):
                began = monotonic()
                count = self._decrypt_into(rest[filled:])
                if count < 0:
                    self._drained = True
                    break
                filled += count
                if monotonic() - began > slow_read:
                    break
        return filled

    def _receive_nowait(self) -> int:
        if self._lent:
            self._drained = False  # ends `deliver`, which cannot wait for a turn
            return -1
        connection = self.connection
        return self._decrypt_into(connection.decoder.vacant or connection.next_buffer())

    async def _wait(self, wanted: int) -> None:
        if self._drained or not self._lent:  # otherwise OpenSSL may have the data already
            await super()._wait(wanted)
        if self._lent:
            await self._wait_for_job()

    def flush(self) -> None:
        """See `Channel.flush`. A long queue is left to the sender task."""
        if self.connection.queue.size < INLINE and not self._lent:
            super().flush()
        else:
            self.wake()

    async def _send_some(self) -> None:
        queue = self.connection.queue
        if queue.size < INLINE:
            if self._lent:
                await self._wait_for_job()
            await super()._send_some()
            return
        if self._rest:
            await self._wait_writable()
        async with self._turn:
            with self._lending():
                queue.sent(await self._threads.run(self._send_until_full, queue.batch()))

    def _send_until_full(self, batch: list[Buffer]) -> int:
        """A thread's job. Return how many bytes of `batch` have been sent or are in `_rest`."""
        pieces = _pieces(batch, self._piece)
        taken = 0
        while self._offer_rest() and (piece := next(pieces, None)):
            if taken and self._is_awaited:
                break
            # For many short buffers, a copy costs less than taking the GIL for each.
            taken += sum(map(self._write, piece if len(piece) <= 3 else [b"".join(piece)]))
            self._rest = self._outgoing.read()
        return taken

    def _offer_rest(self) -> bool:
        """Send pending ciphertext without waiting; return whether the kernel took all of it."""
        if self._rest:
            with suppress(BlockingIOError):
                # An empty view would keep the ciphertext in memory.
                self._rest = memoryview(self._rest)[self.sock.send(self._rest) :] or b""
        return not self._rest


def _pieces(buffers: list[Buffer], limit: int) -> Iterator[list[memoryview]]:
    """Group buffers into pieces of about `limit` bytes, and split the longer ones."""
    piece: list[memoryview] = []
    size = 0
    for buffer in buffers:
        view = memoryview(buffer)
        for start in range(0, len(view), limit):
            piece.append(view[start : start + limit])
            size += len(piece[-1])
            if size >= limit:
                yield piece
                piece = []
                size = 0
    if piece:
        yield piece
