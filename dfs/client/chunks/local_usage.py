"""Tells a local chunkserver how much a client has read directly from its disk.

The server does not see short-circuit reads. It needs their size for `dfs top`, and to know that
programs use its disk. A report is a one-way message, so a lost one only makes a figure too low.
"""

from collections import defaultdict
from collections.abc import Callable

import trio

from dfs.cluster.map import ClusterMap
from dfs.env import Priority, Rpc
from dfs.rpc import calls
from dfs.wire.methods import node_rpc

DELAY = 0.25  # seconds for which reads are added up


class LocalReadReporter:
    """Adds up short-circuit reads, and reports them while `run` is active."""

    def __init__(self, rpc: Rpc, get_map: Callable[[], ClusterMap]) -> None:
        self._rpc = rpc
        self._get_map = get_map
        self._unreported: dict[int, int] = defaultdict(int)  # node -> bytes
        self._due = trio.Event()

    def add(self, node: int, size: int) -> None:
        """Count a read of `size` bytes from the disk of a node. Threads must not call this."""
        if not self._unreported:
            self._due.set()
        self._unreported[node] += size

    async def run(self) -> None:
        """Report until cancelled. Without reads, the task does not wake up."""
        while True:
            await self._due.wait()
            try:
                await trio.sleep(DELAY)
            finally:  # A short command ends before the delay does.
                self._report()

    def _report(self) -> None:
        for node in self._get_map().nodes:
            size = self._unreported.get(node.number)
            if size and node.chunk_addr:
                request = node_rpc.NodeReadRequest(size)
                calls.notify(
                    self._rpc, node.chunk_addr, node_rpc.READ, request, priority=Priority.NORMAL
                )
        self._unreported.clear()
        self._due = trio.Event()
