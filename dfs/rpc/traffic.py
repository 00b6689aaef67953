"""The releases, requests and bytes of the clients of a server."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from dfs.volume.grants.host_fences import session_host
from dfs.wire.methods.node_rpc import ClientRelease, ClientTotals

MAX_DEPARTED = 256  # disconnected clients that are remembered, so that short commands show up
MAX_VOLUMES = 64  # for each client
MAX_NAME = 200  # characters


def mount_client_name(machine: str, mountpoint: str) -> str:
    """Return the name under which a mount process connects."""
    return f"fuse {session_host(machine)}:{mountpoint}"


def _client_key(name: str, address: str) -> tuple[str, str]:
    return name[:MAX_NAME], address.rpartition(":")[0]


@dataclass(slots=True)
class ClientTraffic:
    """The totals of one client. Bytes are those of chunks and tree nodes."""

    requests: int = 0
    received: int = 0
    sent: int = 0
    volumes: dict[bytes, int] = field(default_factory=dict)  # volume ID -> requests
    # The open connections by release. Programs of two releases can have the same name and host.
    connections: Counter[str] = field(default_factory=Counter)

    def note_volume(self, volume: object) -> None:
        """Count a request whose first argument is `volume`."""
        volumes = self.volumes
        if type(volume) is bytes and (volume in volumes or len(volumes) < MAX_VOLUMES):
            volumes[volume] = volumes.get(volume, 0) + 1


class TrafficTable:
    """The totals by (client name, host). A client's connections share one entry."""

    def __init__(self) -> None:
        self._clients: dict[tuple[str, str], ClientTraffic] = {}
        self._departed: dict[tuple[str, str], None] = {}  # oldest first

    @contextmanager
    def connected(self, name: str, address: str, release: str = "") -> Iterator[ClientTraffic]:
        """Yield the counters for a connection from `address`, which is HOST:PORT."""
        key = _client_key(name, address)
        self._departed.pop(key, None)
        traffic = self._clients.setdefault(key, ClientTraffic())
        traffic.connections += Counter([release])
        try:
            yield traffic
        finally:
            traffic.connections -= Counter([release])
            if not traffic.connections:
                self._departed[key] = None
            if len(self._departed) > MAX_DEPARTED:
                oldest = next(iter(self._departed))
                del self._departed[oldest], self._clients[oldest]

    def count_sent(self, peer: str, size: int) -> None:
        """Add to the bytes that a connected client has read. `peer` is NAME@HOST:PORT."""
        name, _, address = peer.rpartition("@")
        if traffic := self._clients.get(_client_key(name, address)):
            traffic.sent += size

    def has_mounts_of(self, machine: str) -> bool:
        """Whether a mount process of this machine is connected."""
        prefix = mount_client_name(machine, "")
        names = (name for (name, _), traffic in self._clients.items() if traffic.connections)
        return any(name.startswith(prefix) for name in names)

    def releases(self) -> list[ClientRelease]:
        """The connected clients."""
        return [
            ClientRelease(name, host=host, release=release, volumes=tuple(traffic.volumes))
            for (name, host), traffic in self._clients.items()
            for release in traffic.connections
        ]

    def rows(self) -> list[ClientTotals]:
        """The rows of `node.clients`."""
        return [
            ClientTotals(
                name,
                host=host,
                requests=traffic.requests,
                received=traffic.received,
                sent=traffic.sent,
                volumes=tuple(traffic.volumes.items()),
            )
            for (name, host), traffic in self._clients.items()
        ]
