"""The client of the key-value store with keyspaces, which `dfs.connect` returns.

async with dfs.connect("cluster.json") as keys:
    await keys.create_keyspace(b"visits/", "counter", ttl=86400)
    await keys.increment(b"visits/home")
"""

import contextlib
import logging
import os
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, BinaryIO, Unpack

import trio

from dfs.client import kv
from dfs.client.cluster.zones import ZONE_VARIABLE
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.client.keys.operations import TypedKeyClient
from dfs.client.kv import Options
from dfs.system.contexts import ClusterChoice, find_cluster

if TYPE_CHECKING:
    from dfs.client.keys.bulk import ImportReport

log = logging.getLogger(__name__)

CLOSE_TIMEOUT = 5.0  # seconds for the sessions of strict keyspaces


class KeyStore(TypedKeyClient):
    """A `KV` for all keys, inside and outside keyspaces. `connect` creates it.

    A write that fails has the attribute `outcome_unknown` set if it may still take effect.
    """

    async def delete_prefix(self, prefix: bytes, **options: Unpack[Options]) -> int:
        """Delete what a `scan` of the prefix finds, and return the number of keys."""
        from dfs.client.keys.bulk import delete_prefix

        return await delete_prefix(self, prefix, options)

    async def export_keys(self, prefix: bytes, sink: BinaryIO, **options: Unpack[Options]) -> int:
        """Write the keyspaces and keys with a prefix to a file, and return the number of keys.

        Like a `scan`, an export is no point in time. A worker thread writes to `sink`. If one of
        its keyspaces is dropped meanwhile, it raises `KeyspaceChanged` and writes no last line.
        """
        from dfs.client.keys.bulk import export_keys

        return await export_keys(self, prefix, sink, options)

    async def import_keys(
        self, source: BinaryIO, *, warn: Callable[[str], None] | None = None
    ) -> "ImportReport":
        """Give the keys of an export or of plain JSON lines their values, and create keyspaces.

        A damaged file raises `Corrupt`, and a repeated key or one that does not fit its keyspace
        `InvalidArgument`, before anything is written. After any other error, repeat the call.
        The drop of a keyspace that it writes into raises `KeyspaceChanged`.
        `warn` gets a message if a program has changed an export. The default logs it.
        """
        from dfs.client.keys.bulk import import_keys

        return await import_keys(self, source, warn=warn or log.warning)


@contextlib.asynccontextmanager
async def open_store(
    cluster: Cluster, *, timeout: float = kv.TIMEOUT, zone: str = ""
) -> AsyncIterator[KeyStore]:
    """Use a connected cluster's key-value store. The block's error is not wrapped in a group."""
    error: Exception | KeyboardInterrupt | SystemExit | GeneratorExit | None = None
    async with trio.open_nursery() as nursery:
        try:
            store = KeyStore(cluster, nursery, timeout=timeout, zone=zone)
            with contextlib.closing(store):
                yield store
        except (Exception, KeyboardInterrupt, SystemExit, GeneratorExit) as e:
            error = e
        nursery.cancel_scope.deadline = trio.current_time() + CLOSE_TIMEOUT
    if error is not None:
        raise error


@contextlib.asynccontextmanager
async def connect(
    cluster: ClusterChoice = None, *, timeout: float = kv.TIMEOUT, zone: str | None = None
) -> AsyncIterator[KeyStore]:
    """Connect to the key-value store for the duration of a `with` block.

    `cluster` selects the cluster in the same way as for `open_volume`. `timeout` limits each
    call, in seconds, unless a slow link is carrying its data. The client prefers the nodes of
    `zone`, and `local-quorum` refers to it. The default is `DFS_ZONE`, or else the zone of the
    nodes on this machine.

    Raises `ConfigError` for an unusable file or an unknown zone, and `Unreachable` if no node
    replies.
    """
    zone = os.environ.get(ZONE_VARIABLE, "") if zone is None else zone
    async with (
        reached(find_cluster(cluster)) as found,
        open_store(found, timeout=timeout, zone=zone) as store,
    ):
        yield store
