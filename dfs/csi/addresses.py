"""Keeps the daemons' addresses known on a node, also while the node has no mount."""

import logging
from itertools import product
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
RETRY = 10.0  # seconds


async def keep_addresses_known(file: Path) -> None:
    """Resolve all daemons of a cluster until cancelled; see `dfs.rpc.known_addresses`.

    The connection stays open, so that a planned rotation waits for the driver's credential too.
    """
    while True:
        try:
            async with connect_as_caller(file, {}) as cluster:
                while True:
                    for node, role in product(cluster.get_map().nodes, ROLES):
                        await _resolve(node.address(role))
                    await trio.sleep(INTERVAL)
                    await cluster.refresh_map()
        except* DfsError as group:
            log.debug("the addresses of the daemons are not refreshed: %s", group.exceptions[0])
        await trio.sleep(RETRY)


async def _resolve(address: str) -> None:
    if not address or is_nowhere(address) or isinstance(where := parse_address(address), str):
        return
    try:
        await resolve_host(*where)
    except OSError as e:
        log.debug("%s has no IP address now: %s", address, e)
