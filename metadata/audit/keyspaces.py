"""Describes how a catalog of keyspaces would change the one that this node has."""

from collections.abc import Callable, Iterator

from dfs.auth.audit import AuditEntry
from dfs.cluster.keyspaces import ACTIVE, DROPPING, KeyspaceCatalog
from dfs.wire.methods.kv_rpc import KvDefineRequest

_STATES = {ACTIVE: "active", DROPPING: "dropping"}
_SHOWN = ("prefix", "type", "level", "ttl", "quota", "separator")


def describe(
    get_catalog: Callable[[], KeyspaceCatalog], request: KvDefineRequest, _worker: str
) -> Iterator[AuditEntry]:
    """Commands also send catalogs only to read or to spread them, which yields nothing."""
    old = get_catalog()
    new = old.merge(KeyspaceCatalog.decode(request.catalog))
    for keyspace in new.by_id.values():
        if keyspace != old.by_id.get(keyspace.id):
            shown = {name: getattr(keyspace, name) for name in _SHOWN}
            state = _STATES.get(keyspace.state, "creating")
            yield AuditEntry({"did": "keyspace.set", **shown, "state": state})
    for keyspace in old.by_id.values():
        if keyspace.id in new.dropped:
            yield AuditEntry({"did": "keyspace.delete", "prefix": keyspace.prefix})
