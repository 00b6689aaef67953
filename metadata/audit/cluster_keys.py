"""Describes a write to the cluster's own KV entries, such as those of users and settings.

Only the entries that are named here have their value shown. Others may be secrets, such as the
credentials for other sites.
"""

import json
from collections.abc import Iterator
from dataclasses import asdict

from dfs.auth import access_keys, grants
from dfs.auth.audit import AuditEntry, AuditFields
from dfs.base.codec import unpack
from dfs.base.ids import CLUSTER_SPACE
from dfs.cluster import entry_keys, retention_clock, settings
from dfs.volume.records.session_kinds import COLLECTOR_CONNECTION
from dfs.wire.methods.kv_rpc import PUT, KvPutRequest

_POLICY_FIELDS = ("volume", "volume_id", "every", "keep", "target", "recipients")


def describe(request: KvPutRequest, worker: str) -> Iterator[AuditEntry]:
    """The fields give the entry's new value, because a write does not carry the old one."""
    key = request.key
    if request.space != CLUSTER_SPACE or key.startswith(access_keys.USE_PREFIX):
        return
    if (worker, key) != (COLLECTOR_CONNECTION, retention_clock.KEY):  # as in every GC cycle
        value = {"deleted": True} if request.value is None else _value(key, request.value)
        yield AuditEntry({"did": PUT.name, "key": key, **value})


def _value(key: bytes, value: bytes) -> AuditFields:
    if key.startswith(grants.PREFIX):
        return _grants(grants.Grants.decode(value))
    if key.startswith(access_keys.PREFIX):
        return {"user": access_keys.AccessKey.decode(value).user}
    if key == settings.KEY:
        found = asdict(settings.decode([value]))
        del found["others"]
        return {"settings": found}
    if key == entry_keys.MUTED_CHECKS:
        _, rows = unpack(value)
        return {
            "muted": [dict(zip(("code", "subject", "until"), row, strict=True)) for row in rows]
        }
    if key == entry_keys.STAGED_CHANGES:
        _, edits = unpack(value)
        return {"staged": _with_hex(edits)}
    if key.startswith(entry_keys.BACKUP_POLICIES) and key.endswith(b"/policy"):
        policy = json.loads(value)["content"]
        return {"policy": {name: policy[name] for name in _POLICY_FIELDS}}
    return {}


def _grants(record: grants.Grants) -> AuditFields:
    volumes = [
        {
            "volume": volume.hex(),
            "name": name,
            "mode": "rw" if writes else "ro",
            "history": name in record.history,
        }
        for volume, (name, writes) in record.volumes.items()
    ]
    return {
        "credential": record.credential.hex(),  # an ID, as in `who`
        "rotating": record.rotating,
        "admin": record.admin,
        "until": record.until,
        "volumes": volumes,
        "keys": record.keys,
        "read_keys": record.read_keys,
    }


def _with_hex(value: object) -> object:
    """The only bytes in an edit are the IDs of nodes."""
    if isinstance(value, tuple):
        return [*map(_with_hex, value)]
    return value.hex() if isinstance(value, bytes) else value
