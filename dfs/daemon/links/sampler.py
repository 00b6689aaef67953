"""Reads the kernel's counters of the connections between this machine and the other nodes.

The readings include the connections of mounts and commands on this machine. All daemons of a
machine would read the same, so only the first one in the map does. It sends no packets. A container
with an address of its own sees only its own connections, and therefore reads them itself.
"""

import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import trio

from dfs.cluster.address import is_local
from dfs.cluster.availability import DaemonKey
from dfs.cluster.map import ROLES, ClusterMap
from dfs.daemon.links.history import INTERVAL, LinkHistory
from dfs.rpc.mapkeeper import MapKeeper
from dfs.rpc.resolver import known_ips
from dfs.rpc.transport import parse_address
from dfs.system.network.tcp_table import TcpConnection, read_connections, read_interfaces
from dfs.system.scheduling.beat import round_to_beat

log = logging.getLogger(__name__)

HostPorts = dict[str, dict[DaemonKey, int]]


def ports_by_host(node_map: ClusterMap) -> HostPorts:
    """Return the ports of each host's daemons in the order of the map, except on loopback."""
    hosts: HostPorts = {}
    for node in node_map.nodes:
        for role in ROLES:
            address = node.address(role)
            if address and not is_local(address):
                host, port = parse_address(address)  # type: ignore[str-unpack]  # A path is local.
                hosts.setdefault(host, {})[node.number, role] = int(port)
    return hosts


def machines_by_host(node_map: ClusterMap) -> dict[str, str]:
    """Return the machine of each host. A machine has several if its daemons are in containers."""
    machines = {}
    for host, ports in ports_by_host(node_map).items():
        number, _ = next(iter(ports))
        machines[host] = node_map.host_of(number) or host
    return machines


class SortedConnections(NamedTuple):
    """The connections that have a daemon at one of their ends."""

    paths: dict[str, list[TcpConnection]]  # by the host of another machine
    clients: list[TcpConnection]


def sort_connections(
    connections: Iterable[TcpConnection],
    hosts: HostPorts,
    machines: Mapping[str, str],
    own_host: str,
) -> SortedConnections:
    """Sort the connections of `own_host`, and leave out those with its own machine's nodes."""
    host_at = {
        ip.partition("%")[0]: host  # The kernel lists an IPv6 address without its zone.
        for host, ports in hosts.items()
        for port in ports.values()
        for ip in known_ips(host, port)
    }
    found = SortedConnections(defaultdict(list), [])
    for connection in connections:
        host = host_at.get(connection.remote_ip)
        is_served_here = connection.local_port in hosts[own_host].values()
        if host is None:
            if is_served_here:
                found.clients.append(connection)
        elif machines[host] != machines[own_host] and (
            is_served_here or connection.remote_port in hosts[host].values()
        ):
            found.paths[host].append(connection)
    return found


async def sample_links(history: LinkHistory, keeper: MapKeeper, daemon: DaemonKey) -> None:
    """Add readings to `history` whenever the map gives that job to `daemon`, until cancelled."""
    level = logging.WARNING
    while True:
        hosts = ports_by_host(keeper.current)
        machines = machines_by_host(keeper.current)
        own_host = {next(iter(ports)): host for host, ports in hosts.items()}.get(daemon)
        if own_host is None or len(hosts) == 1:
            await keeper.wait_for(keeper.current.epoch + 1)
            continue
        try:
            connections = await trio.to_thread.run_sync(read_connections)
            paths, clients = sort_connections(connections, hosts, machines, own_host)
            history.add(trio.current_time(), paths, read_interfaces(), clients)
        except (OSError, RuntimeError) as e:  # The latter means that no thread could start.
            log.log(level, "cannot read the TCP counters, so bad links may go unnoticed: %s", e)
            level = logging.DEBUG
        await trio.sleep(round_to_beat(INTERVAL))
