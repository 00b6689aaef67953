"""The process that frees the space of expired keys in strict keyspaces."""

import logging

import trio

from dfs.client.connect import ClusterRef, connect
from dfs.client.keys.store import KeyStore, open_store
from dfs.cluster.keyspaces import ACTIVE, STRICT
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError

log = logging.getLogger(__name__)

MIN_PAUSE = 300.0  # seconds between two passes
PAUSE_FACTOR = 20  # the same, as a multiple of the last pass's duration


async def remove_expired(store: KeyStore) -> None:
    """Make one pass over all strict keyspaces. A failure affects only its own keyspace."""
    for keyspace in await store.find_keyspaces():
        if keyspace.type == STRICT and keyspace.state == ACTIVE:
            try:
                await store.remove_expired(keyspace)
            except DfsError as e:
                log.warning("keyspace %s keeps its expired keys for now: %s", keyspace.name, e)


async def expire(map_bytes: bytes, number: int) -> None:
    """Work for the metadata node `number` until the process is killed."""
    known = ClusterMap.decode(map_bytes)
    ref = ClusterRef((known.address(METADATA, number),), known.cluster_id)
    async with connect(ref, name="strict-expiry") as cluster:
        while True:
            began = trio.current_time()
            async with open_store(cluster) as store:
                await remove_expired(store)
            await trio.sleep(max(MIN_PAUSE, PAUSE_FACTOR * (trio.current_time() - began)))
