"""Runs the disk probe on a thread of its own, and reports a fault to other daemons.

A daemon makes small writes on its event loop, so a hung disk can keep it from answering, and a
failed write makes a metadata node exit. `dfs health` then learns the cause from the other daemons.
"""

import contextlib
import logging
import threading
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path

import trio

from dfs.cluster.map import ROLES, ClusterMap
from dfs.daemon.disk_probe import DiskProbe
from dfs.daemon.health import Health
from dfs.disk.real import RealDisk
from dfs.errors import DfsError, StoreFailed, leaves
from dfs.rpc import calls
from dfs.rpc.endpoint import RpcEndpoint
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)

INTERVAL = 5.0  # seconds between reports
TIMEOUT = 1.0  # seconds for a report
RECIPIENTS = 8  # metadata nodes first
MAX_TEXT = 250  # characters


@dataclass(frozen=True, slots=True)
class DiskWatchdog:
    """The watchdog of the daemon with this `number` and `role`."""

    number: int
    role: str
    path: Path
    health: Health
    get_map: Callable[[], ClusterMap]
    make_endpoint: Callable[[], RpcEndpoint]

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Watch during a block. Its end does not wait for the thread, which may hang."""
        ended = threading.Event()
        threading.Thread(
            target=trio.run, args=(self._watch, ended), name="disk-watchdog", daemon=True
        ).start()
        try:
            yield
        except Exception as error:
            if cause := next(filter(self._is_disk_error, leaves(error)), None):
                await self._report(f"exited after an error on the disk of {self.path}: {cause}")
            raise
        finally:
            ended.set()

    def _is_disk_error(self, error: BaseException) -> bool:
        if isinstance(error, OSError):
            return Path(str(error.filename)).is_relative_to(self.path)
        return isinstance(error, StoreFailed)

    async def _watch(self, ended: threading.Event) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(DiskProbe(RealDisk(self.path, threads=1), self.health).run)
            while not ended.is_set():
                if fault := self.health.disk_fault:
                    await self._report(fault)
                    log.error("%s", fault)
                await trio.sleep(INTERVAL)
            nursery.cancel_scope.cancel()

    async def _report(self, fault: str) -> None:
        """Tell other daemons about a fault of this daemon's disk."""
        endpoint = self.make_endpoint()

        async def tell(address: str) -> None:
            request = node_rpc.NodeFaultRequest(
                number=self.number, role=self.role, fault=fault[:MAX_TEXT]
            )
            try:
                await calls.call(endpoint, address, node_rpc.FAULT, request, timeout=TIMEOUT)
            except DfsError as e:
                log.debug("cannot report the disk fault to %s: %s", address, e)

        others = [
            node.address(role)
            for role in ROLES
            for node in self.get_map().nodes
            if node.address(role) and (node.number, role) != (self.number, self.role)
        ]
        async with trio.open_nursery() as outer:
            await outer.start(endpoint.run)
            async with trio.open_nursery() as nursery:
                for address in others[:RECIPIENTS]:
                    nursery.start_soon(tell, address)
            outer.cancel_scope.cancel()
