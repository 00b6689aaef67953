"""Keeps the daemons' addresses known on a node, also while the node has no mount."""

import logging
from pathlib import Path

import trio

from dfs.cluster.address import is_nowhere
from dfs.cluster.map import ROLES
from dfs.csi.connection import connect_as_caller
from dfs.errors import DfsError
from dfs.rpc.resolver import resolve_host
from dfs.rpc.transport import parse_address

log = logging.getLogger(__name__)

INTERVAL = 30.0  # seconds; a daemon's pod gets another address whenever it is replaced


async def keep_addresses_known(file: Path) -> None:
    """Resolve all daemons of a cluster until cancelled; see `dfs.rpc.known_addresses`."""
    while True:
        try:
            async with connect_as_caller(file, {}) as cluster:
                nodes = cluster.get_map().nodes
        except DfsError as e:
            log.debug("the addresses of the daemons are not refreshed: %s", e)
        else:
            for address in (node.address(role) for node in nodes for role in ROLES):
                await _resolve(address)
        await trio.sleep(INTERVAL)


async def _resolve(address: str) -> None:
    if not address or is_nowhere(address) or isinstance(where := parse_address(address), str):
        return
    try:
        await resolve_host(*where)
    except OSError as e:
        log.debug("%s has no IP address now: %s", address, e)
