"""The load of each client and volume, computed from two readings of `node.clients`."""

import logging
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import trio

from dfs.client.connect import Cluster
from dfs.cluster.map import ROLES
from dfs.errors import DfsError, Forbidden
from dfs.monitor.load import TIMEOUT
from dfs.monitor.report import ClusterReport
from dfs.rpc import calls
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)

_Client = tuple[str, str]  # name, host
_Totals = dict[_Client, node_rpc.ClientTotals]


@dataclass(slots=True)
class ClientLoad:
    """The rates of one client per second, summed over all daemons."""

    name: str
    hosts: list[str] = field(default_factory=list)  # the addresses that daemons see it at
    volume: str = ""  # empty unless it mainly uses one
    requests: float = 0.0
    written_bytes: float = 0.0
    read_bytes: float = 0.0


@dataclass(slots=True)
class VolumeLoad:
    """The rates of one volume's clients, per second."""

    name: str
    clients: int = 0
    commits: float = 0.0  # journal entries
    requests: float = 0.0
    written_bytes: float = 0.0
    read_bytes: float = 0.0


def _busiest_first(load: ClientLoad | VolumeLoad) -> float:
    """A sort key, which rates 64 KiB of data like one request."""
    return -(load.requests + (load.written_bytes + load.read_bytes) / (64 << 10))


class ClientMeter:
    """Measures the clients of all daemons that answer."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._previous: dict[str, tuple[float, _Totals]] = {}  # by the daemon's address

    async def read(self, names: Mapping[str, str]) -> list[ClientLoad]:
        """Return the clients that were active since the last call. Raises `Forbidden`.

        `names` maps the hex IDs of volumes to their names.
        """
        previous = self._previous
        self._previous = await self._ask_all()
        nodes = self._cluster.get_map().nodes
        daemons = {f"{node.name}/{role}" for node in nodes for role in ROLES}
        loads: dict[str, ClientLoad] = {}
        used: dict[str, Counter[str]] = defaultdict(Counter)
        for address in previous.keys() & self._previous.keys():
            (then, before), (now, after) = previous[address], self._previous[address]
            for (name, host), totals in after.items():
                used[name].update(
                    {names[v.hex()]: n for v, n in totals.volumes if v.hex() in names}
                )
                requests, received, sent = _increase(before.get((name, host)), totals)
                if name not in daemons and (requests or sent):
                    load = loads.setdefault(name, ClientLoad(name))
                    load.hosts = sorted({*load.hosts, host})
                    load.requests += requests / (now - then)
                    load.written_bytes += received / (now - then)
                    load.read_bytes += sent / (now - then)
        for name, load in loads.items():
            load.volume = _main_volume(used[name])
        return sorted(loads.values(), key=_busiest_first)

    async def _ask_all(self) -> dict[str, tuple[float, _Totals]]:
        found = {}
        refusals = []

        async def ask(address: str) -> None:
            try:
                reply, _ = await calls.call(
                    self._cluster.rpc, address, node_rpc.CLIENTS, (), timeout=TIMEOUT
                )
                totals = {(client.name, client.host): client for client in reply.clients}
                found[address] = trio.current_time(), totals
            except Forbidden as e:
                refusals.append(e)
            except DfsError as e:  # `LoadMeter` reports such a daemon
                log.debug("%s does not list its clients: %s", address, e)

        async with trio.open_nursery() as nursery:
            for node in self._cluster.get_map().nodes:
                for address in filter(None, map(node.address, ROLES)):
                    nursery.start_soon(ask, address)
        if refusals and not found:
            raise refusals[0]
        return found


def _increase(
    before: node_rpc.ClientTotals | None, after: node_rpc.ClientTotals
) -> tuple[int, int, int]:
    """The growth of counters, which restart from zero with their daemon."""
    if before is not None:
        requests = after.requests - before.requests
        received = after.received - before.received
        sent = after.sent - before.sent
        if min(requests, received, sent) >= 0:
            return requests, received, sent
    return after.requests, after.received, after.sent


def _main_volume(requests: Counter[str]) -> str:
    """The volume that got most of a client's requests; "" for one that works on many."""
    return next((name for name, n in requests.most_common(1) if 2 * n > requests.total()), "")


def volume_loads(
    before: ClusterReport, after: ClusterReport, seconds: float, clients: Iterable[ClientLoad]
) -> list[VolumeLoad]:
    """Return the volumes that were active between two reports, the busiest first."""
    seqs = {volume.id: volume.seq for volume in before.volumes}
    loads = {
        v.name: VolumeLoad(
            v.name, len(v.clients), max(0, v.seq - (seqs.get(v.id) or v.seq)) / seconds
        )
        for v in after.volumes
    }
    for client in clients:
        if load := loads.get(client.volume):
            load.requests += client.requests
            load.written_bytes += client.written_bytes
            load.read_bytes += client.read_bytes
    return sorted(
        (load for load in loads.values() if load.requests or load.commits), key=_busiest_first
    )
