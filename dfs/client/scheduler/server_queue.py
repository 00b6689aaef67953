"""Finds out whether silent requests are advancing in the queues of the servers' disks.

A client sees nothing while a disk serves other clients, so it asks the server. Only requests that
arrived no later than its own count. Their number is finite, so a request that hangs fails even if
the server goes on answering later ones. `dfs.chunkserver.disk_queue` describes the reports.
"""

from collections import defaultdict
from dataclasses import dataclass
from math import inf

import trio

from dfs.env import Buffer, Rpc
from dfs.errors import DfsError, Unreachable
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkQueueReply, ChunkQueueRequest

INQUIRY_INTERVAL = 2.0  # seconds
INQUIRY_TIMEOUT = 15.0  # seconds; inquiries alone thus fail too rarely to open a circuit breaker
TRAVEL_TIME = 1.0  # seconds in which other requests may overtake one on its way to the server


@dataclass(slots=True)
class _QueueReport:
    """The latest report of one server, on trio's clock."""

    arrived_at: float = -inf
    moved_at: float = -inf
    asked_at: float = -inf
    is_awaited: bool = False

    def update(self, answer: tuple[ChunkQueueReply, Buffer] | DfsError) -> None:
        self.is_awaited = False
        if isinstance(answer, DfsError):  # COMPAT(0.5): this includes `UnknownMethod`.
            return
        reply, _ = answer
        # Counting from the inquiry keeps a delayed reply from looking like new progress.
        self.arrived_at = self.asked_at - reply.arrived_ago
        self.moved_at = self.asked_at - reply.moved_ago


class ServerQueueWatch:
    """Watches the servers for all reads, or all `writes`, of an endpoint."""

    def __init__(self, rpc: Rpc, *, writes: bool) -> None:
        self._rpc = rpc
        self._request = ChunkQueueRequest(writes)
        self._reports = defaultdict[str, _QueueReport](_QueueReport)  # by address

    def poll(self, address: str, delivered_at: float) -> float:
        """Return when a request last advanced at a server, or -inf. Times are those of trio.

        The result comes from the latest report. The next one is requested if it is due.
        """
        report = self._reports[address]
        if not report.is_awaited and trio.current_time() >= report.asked_at + INQUIRY_INTERVAL:
            self._inquire(address, report)
        is_ahead = report.arrived_at <= delivered_at + TRAVEL_TIME
        return report.moved_at if is_ahead and report.moved_at > delivered_at else -inf

    def _inquire(self, address: str, report: _QueueReport) -> None:
        report.asked_at = trio.current_time()
        report.is_awaited = True
        try:
            calls.call_with_callback(
                self._rpc,
                address,
                chunk_rpc.QUEUE,
                self._request,
                timeout=INQUIRY_TIMEOUT,
                on_reply=report.update,
            )
        except Unreachable as e:  # our own endpoint is closing
            report.update(e)
