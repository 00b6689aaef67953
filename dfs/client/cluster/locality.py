"""Determines from the cluster map which nodes are on this machine or in its zone."""

import ipaddress
import os
import socket
from collections.abc import Callable
from functools import cache

from dfs.cluster.address import is_local
from dfs.cluster.map import ClusterMap
from dfs.cluster.node import ROLES, ClusterNode

MACHINE_NAME_VARIABLE = "NODE_NAME"  # set by an orchestrator to the name of a container's host

FAR, ZONE, MACHINE = range(3)


def machine_name() -> str:
    """Return the name of this machine."""
    return os.environ.get(MACHINE_NAME_VARIABLE) or os.uname().nodename


def is_here(node: ClusterNode) -> bool:
    """Whether a node's host name or one of its addresses belongs to this machine."""
    if node.host == machine_name():
        return True
    addresses = [address for role in ROLES if (address := node.address(role))]
    return any(is_local(a) or _is_ours(a.rpartition(":")[0]) for a in addresses)


@cache  # it takes some 10 us, and a map may have thousands of nodes
def _is_ours(host: str) -> bool:
    """Whether the host of an address is this machine; no name is looked up."""
    host = host.removeprefix("tcp://").strip("[]")
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return False
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))  # sends nothing; the kernel only picks a source address
            return ip == ipaddress.ip_address(probe.getsockname()[0])
    except OSError:  # no route
        return False


def nearness(current: ClusterMap, here: Callable[[ClusterNode], bool]) -> Callable[[int], int]:
    """Return a function that gives a node's proximity: FAR, ZONE or MACHINE."""
    ours = [node for node in current.nodes if here(node)]
    machine = {node.number for node in ours}
    zones = {node.zone for node in ours}

    def near(number: int) -> int:
        if number in machine:
            return MACHINE
        return ZONE if zones and current.node(number).zone in zones else FAR

    return near
