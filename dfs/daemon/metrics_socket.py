"""Passes a mount's metrics to the mount service, which serves those of all its mounts.

The mount writes `(FORMAT, volume ID, families)` to each connection of a Unix socket and closes it.
It therefore needs no port, and does not spend memory on an HTTP server or on `prometheus_client`.
"""

import contextlib
import logging
import socket
from collections.abc import Callable
from pathlib import Path

import trio

from dfs.base.codec import pack, unpack
from dfs.daemon.metrics import MetricFamily, MetricsPage
from dfs.errors import RemoteProtocolError
from dfs.system.network.unix_sockets import listen_in_place, short_path

log = logging.getLogger(__name__)

SOCKET_VARIABLE = "DFS_METRICS_SOCKET"  # gives a mount process the socket's path
FORMAT = "dfs-metrics 1"  # during an upgrade, the two sides run different releases


async def offer_metrics(path: Path, volume_id: str, fill: Callable[[MetricsPage], None]) -> None:
    """Serve until cancelled. A socket that cannot be created does not end the mount."""

    async def send(stream: trio.SocketStream) -> None:
        fill(page := MetricsPage())
        families = {name: tuple(family) for name, family in page.families.items()}
        with contextlib.suppress(trio.BrokenResourceError):  # the service has stopped waiting
            await stream.send_all(pack((FORMAT, volume_id, families)))

    try:
        listener = trio.socket.from_stdlib_socket(listen_in_place(path, socket.SOCK_STREAM))
    except OSError as e:
        log.warning("this mount exports no metrics, because it cannot listen at %s: %s", path, e)
        return
    await trio.serve_listeners(send, [trio.SocketListener(listener)])


async def fetch_metrics(path: Path) -> tuple[str, dict[str, MetricFamily]]:
    """Return a mount's volume ID and metrics; raises `OSError` or `RemoteProtocolError`."""
    data = bytearray()
    with short_path(path) as address, trio.socket.socket(socket.AF_UNIX) as connection:
        await connection.connect(address)
        while block := await connection.recv(1 << 16):
            data += block
    match unpack(data):
        case (version, str(volume_id), dict(families)) if version == FORMAT:
            return volume_id, {name: MetricFamily(*family) for name, family in families.items()}
    raise RemoteProtocolError(f"the metrics at {path} do not have the format {FORMAT!r}")
