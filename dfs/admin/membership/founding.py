"""`dfs cluster init --machines`: creates a cluster with one node per machine, on the first one.

systemd then runs the local node, and every other machine joins with one command. An interrupted
call resumes when it is repeated.
"""

import logging
import secrets
import socket

import trio

from dfs.admin import machine
from dfs.admin.access.invitations import LIFETIME, invitation_for
from dfs.admin.access.node_credentials import issue
from dfs.admin.local import ClusterDir
from dfs.admin.membership.join import complete_cluster, serve_here
from dfs.auth.authority import FILE as AUTHORITY
from dfs.auth.authority import read as read_authority
from dfs.cluster.address import is_local
from dfs.cluster.founding import first_map
from dfs.cluster.map import ROLES, ClusterNode
from dfs.errors import ConfigError
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

METADATA_PORT, CHUNK_PORT = 7401, 7402


def members(machines: list[str]) -> list[ClusterNode]:
    """Describe a node for each `ZONE=HOST` or `HOST`. A bare host is a zone of its own."""
    nodes = []
    for number, text in enumerate(machines, 1):
        zone, _, host = text.rpartition("=")
        at = f"tcp://[{host}]" if ":" in host else f"tcp://{host}"
        if not host or "/" in host or host.count(":") == 1 or is_local(f"{at}:{METADATA_PORT}"):
            raise ConfigError(
                f"{text!r} is not a valid machine: give HOST or ZONE=HOST, where HOST is the "
                "address or name at which the other machines reach it"
            )
        name = f"node{number}"
        nodes.append(
            ClusterNode(
                number=number,
                node_id=secrets.token_bytes(16),
                name=name,
                zone=zone or name,
                rack="",
                host=host,
                metadata_addr=f"{at}:{METADATA_PORT}",
                chunk_addr=f"{at}:{CHUNK_PORT}",
            )
        )
    if len({node.host for node in nodes}) < len(nodes):
        raise ConfigError("a machine is named twice")
    return nodes


async def found_cluster(nodes: list[ClusterNode]) -> list[str]:
    """Create the cluster and the local node. Return the join commands for the other machines."""
    machine.check()
    own = await _find_own(nodes)
    etc = ClusterDir(machine.ETC)
    if etc.has_map() and _places(etc.load_map().nodes) != _places(nodes):
        raise ConfigError(
            f"{etc.path} belongs to another cluster: remove it if that cluster is no longer needed"
        )
    await machine.prepare()
    if not pathcheck.exists(etc.file):
        etc.create(first_map(secrets.token_bytes(16), nodes), [], secure=True)
    cluster = etc.load_map()
    node = next(node for node in cluster.nodes if node.name == own.name)
    authority = etc.path / AUTHORITY
    credentials = issue(read_authority(authority), node) if pathcheck.exists(authority) else None
    await serve_here(cluster, node, credentials)
    authority.unlink(missing_ok=True)  # the node has it, and gives it to the others
    others = [other.name for other in cluster.nodes if other != node]
    if not others:  # otherwise the last machine to join does it
        await complete_cluster(cluster)
    return [
        f"dfs node join {name} {await invitation_for(etc.file, name, LIFETIME)}" for name in others
    ]


def _places(nodes: tuple[ClusterNode, ...] | list[ClusterNode]) -> list[tuple[str, ...]]:
    return [(node.name, *map(node.address, ROLES)) for node in nodes]


async def _find_own(nodes: list[ClusterNode]) -> ClusterNode:
    """The node whose address this machine has; raises `ConfigError`."""
    for node in nodes:
        try:
            found = await trio.socket.getaddrinfo(node.host, 0, type=socket.SOCK_STREAM)
        except OSError as e:
            raise ConfigError(f"cannot resolve the host name {node.host}: {e.strerror}") from e
        for family, kind, protocol, _, address in found:
            with trio.socket.socket(family, kind, protocol) as trial:
                try:
                    await trial.bind(address)
                except OSError:
                    continue
                return node
    hosts = ", ".join(node.host for node in nodes)
    raise ConfigError(
        f"this machine has none of the addresses {hosts}: run the command on one of those machines"
    )
