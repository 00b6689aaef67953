"""Finds out whether a silent read is advancing in the queue of a server's disk.

A client sees nothing while the disk serves other clients, so it asks the server. Only requests that
arrived before its own count. Their number is finite, so a read that hangs fails even if the server
goes on answering later ones, for example from its page cache.
"""

from math import inf

import trio

from dfs.env import Buffer, Rpc, Transfer
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkQueueReply

INQUIRY_INTERVAL = 2.0  # seconds
INQUIRY_TIMEOUT = 60.0  # seconds; the read fails sooner, so inquiries open no circuit breaker
TRAVEL_TIME = 1.0  # seconds in which other requests may overtake a read on its way to the server


class ServerQueueWatch:
    """Watches the queue ahead of one request, which was `sent` at that time of trio's clock."""

    def __init__(self, rpc: Rpc, address: str, sent: float) -> None:
        self.moved_at = -inf  # when the server last finished a request ahead of it
        self._rpc = rpc
        self._address = address
        self._sent = sent
        self._asked_at = sent
        self._inquiry: Transfer | None = None  # unanswered

    def inquire(self) -> None:
        """Update `moved_at` in the background, unless the server has just been asked."""
        now = trio.current_time()
        if self._inquiry is None and now >= self._asked_at + INQUIRY_INTERVAL:
            self._asked_at = now
            self._inquiry = calls.call_with_callback(
                self._rpc,
                self._address,
                chunk_rpc.QUEUE,
                (),
                timeout=INQUIRY_TIMEOUT,
                on_reply=self._answered,
            )

    def _answered(self, answer: tuple[ChunkQueueReply, Buffer] | DfsError) -> None:
        self._inquiry = None
        if isinstance(answer, DfsError):  # COMPAT(0.5): this includes `UnknownMethod`.
            return
        reply, _ = answer
        # Counting from the inquiry keeps a delayed reply from looking like new progress.
        arrived = self._asked_at - reply.arrived_ago
        finished = self._asked_at - reply.finished_ago
        if arrived <= self._sent + TRAVEL_TIME and finished > self._sent:
            self.moved_at = finished

    def close(self) -> None:
        """Withdraw an unanswered inquiry."""
        if self._inquiry is not None:
            self._inquiry.cancel()
