"""The requests that carry their change as encoded data, each with the function that decodes it."""

from collections.abc import Callable
from functools import partial

from dfs.auth.audit import AuditDecoder
from dfs.cluster.keyspaces import KeyspaceCatalog
from dfs.cluster.map import ClusterMap
from dfs.metadata.audit import cluster_keys, keyspaces, maps, volume_items
from dfs.wire.methods import kv_rpc, map_rpc, session_rpc


def audit_decoders(
    get_map: Callable[[], ClusterMap], get_catalog: Callable[[], KeyspaceCatalog]
) -> dict[str, AuditDecoder]:
    """The decoders by RPC name. The arguments return what this node has stored."""
    return {
        session_rpc.COMMIT.name: volume_items.describe,
        kv_rpc.PUT.name: cluster_keys.describe,
        kv_rpc.DEFINE.name: partial(keyspaces.describe, get_catalog),
        map_rpc.PROPOSE.name: partial(maps.describe, get_map),
    }
