"""The client's end of a bulk link with TLS, which encrypts and sends large frames on threads.

Receiving stays in the event loop: `ssl` returns one record of 16 KiB per call, and a thread would
have to wait for the GIL after each.
"""

import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import suppress

import trio

from dfs.env import Buffer
from dfs.rpc.tls import TlsChannel
from dfs.system.scheduling.threads import ThreadPool
from dfs.wire.connection import Connection

INLINE = 1 << 20  # a shorter queue is sent by the event loop, because a thread would add latency
# Bytes that a thread encrypts at a time. Each piece takes the GIL twice, but OpenSSL keeps a buffer
# of this size for each connection.
_PIECE = 512 << 10


# An OpenSSL connection must not be used by two threads at once, even in opposite directions. The
# sender task therefore *lends* it, with `_rest`, to a thread for one job, and the event loop
# touches neither until the job has returned. The socket stays non-blocking, so a job ends as soon
# as the kernel's buffer is full, and the task waits for the peer without a thread. That is why a
# few threads serve any number of peers, and why cancellation can afford to wait for the job, so
# that no thread uses a closed socket.
#
# A receiver that finds the connection lent queues for `_turn`, and keeps it until it has read all
# that has arrived. A long upload thus cannot hold back replies. Nor can replies hold back the
# sender for long, because there is only one for each request that it has sent.
class BulkTlsChannel(TlsChannel):
    """A client's `TlsChannel` that sends on `threads` while its queue is long."""

    __slots__ = ("_lent", "_receiver_has_turn", "_threads", "_turn")

    def __init__(
        self,
        sock: socket.socket,
        connection: Connection,
        context: ssl.SSLContext,
        on_progress: Callable[[], None] | None = None,
        *,
        threads: ThreadPool,
    ) -> None:
        """Take over a connected, non-blocking socket."""
        super().__init__(sock, connection, context, on_progress, server=False)
        self._threads = threads
        self._lent = False
        self._turn = trio.Semaphore(1)
        self._receiver_has_turn = False

    def _receive_nowait(self) -> int:
        if self._lent:
            self._drained = False  # ends `deliver`, which cannot wait for a turn
            return -1
        n = super()._receive_nowait()
        if self._receiver_has_turn and (n < 0 or self._drained):
            self._receiver_has_turn = False
            self._turn.release()
        return n

    async def _wait(self, wanted: int) -> None:
        if self._drained or not self._lent:  # otherwise OpenSSL may have the data already
            await super()._wait(wanted)
        if self._lent:
            await self._turn.acquire()
            self._receiver_has_turn = True

    def flush(self) -> None:
        """See `Channel.flush`. A long queue is left to the sender task."""
        if self.connection.queue.size < INLINE and not self._lent:
            super().flush()
        else:
            self.wake()

    async def _send_some(self) -> None:
        queue = self.connection.queue
        if queue.size < INLINE:
            await super()._send_some()
            return
        if self._rest:
            await trio.lowlevel.wait_writable(self.sock)
        async with self._turn:
            self._lent = True
            try:
                queue.sent(await self._threads.run(self._send_until_full, queue.batch()))
            finally:
                self._lent = False

    def _send_until_full(self, batch: list[Buffer]) -> int:
        """A thread's job. Return how many bytes of `batch` have been sent or are in `_rest`."""
        pieces = _pieces(batch)
        taken = 0
        while self._offer_rest() and (piece := next(pieces, None)):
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


def _pieces(buffers: list[Buffer]) -> Iterator[list[memoryview]]:
    """Group buffers into pieces of about `_PIECE` bytes, and split the longer ones."""
    piece: list[memoryview] = []
    size = 0
    for buffer in buffers:
        view = memoryview(buffer)
        for start in range(0, len(view), _PIECE):
            piece.append(view[start : start + _PIECE])
            size += len(piece[-1])
            if size >= _PIECE:
                yield piece
                piece = []
                size = 0
    if piece:
        yield piece
