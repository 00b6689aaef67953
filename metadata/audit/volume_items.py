"""Finds the administrative changes in a commit: a volume's settings, and the system volume's rows.

The roots of trees are never logged, because any user may read a tree whose root it knows.
"""

from collections import Counter
from collections.abc import Iterator

from dfs.auth.audit import AuditEntry, AuditFields
from dfs.base.ids import SYSTEM_VOLUME, scheme_in
from dfs.client import states
from dfs.volume import items
from dfs.volume.directory_quotas import decode_quotas
from dfs.volume.effects import DELETE, KEY, OP, PUT, VALUE, Effect
from dfs.volume.records.session_kinds import COLLECTOR_CONNECTION
from dfs.wire.methods.session_rpc import CommitRequest

_SETTINGS = {
    items.QUOTA_KEY: "volume.quota",
    items.COPIES_KEY: "volume.copies",
    items.SECRET_KEY: "volume.key",
    items.DIRECTORY_QUOTAS_KEY: "volume.directory_quotas",
}
# Other parameters are secret or internal, or are labels, whose meaning only their program knows.
_SHOWN_PARAMS = frozenset(
    [
        "acls", "block", "chunk_size", "class", "compress", "copies", "copy_of", "geo", "history",
        "history_budget", "history_minimum", "owner", "quota_bytes", "quota_inodes",
    ]
)  # fmt: skip
_ID_SIZE = len(SYSTEM_VOLUME)


def describe(request: CommitRequest, worker: str) -> Iterator[AuditEntry]:
    """An ordinary commit costs one lookup for each effect, and yields nothing."""
    for number, (_, _, effects) in enumerate(request.txns):
        for effect in effects:
            if effect[KEY] in _SETTINGS:
                yield AuditEntry(_setting(request.volume, effect), number)
        if request.volume == SYSTEM_VOLUME:
            for fields in _registry_changes(effects, is_collector=worker == COLLECTOR_CONNECTION):
                yield AuditEntry(fields, number)


def _setting(volume: bytes, effect: Effect) -> AuditFields:
    key = effect[KEY]
    fields: dict[str, object] = {"did": _SETTINGS[key], "volume": volume.hex()}
    if effect[OP] != PUT:
        fields["deleted" if effect[OP] == DELETE else "undecoded"] = True
    elif key == items.QUOTA_KEY:
        fields["bytes"], fields["files"] = items.decode_quota(effect[VALUE])
    elif key == items.COPIES_KEY:
        fields["copies"] = _redundancy(items.decode_copies(effect[VALUE]))
    elif key == items.DIRECTORY_QUOTAS_KEY:
        fields["quotas"] = [
            {"inode": quota.ino, "bytes": quota.bytes, "files": quota.files}
            for quota in decode_quotas(effect[VALUE]).values()
        ]
    return fields


def _registry_changes(effects: tuple[Effect, ...], *, is_collector: bool) -> Iterator[AuditFields]:
    """The collector's expiry of history and its notes in volume records are routine."""
    expired = Counter[bytes]()
    for effect in effects:
        ino, kind, suffix = items.split_key(effect[KEY])
        if ino != items.REGISTRY_INO or kind not in (items.VOLUME, items.STATE, items.SNAPSHOT):
            continue
        if effect[OP] not in (PUT, DELETE):  # No command sends these.
            yield {"did": "registry.change", "key": effect[KEY].hex(), "undecoded": True}
        elif kind == items.SNAPSHOT:
            yield from _snapshot(suffix, effect)
        elif kind == items.VOLUME and effect[OP] == DELETE:
            yield {"did": "volume.delete", "name": suffix}
        elif is_collector:
            continue
        elif kind == items.VOLUME and effect[OP] == PUT:
            yield _volume_record(suffix, effect[VALUE])
        elif effect[OP] == DELETE:
            expired[suffix[:_ID_SIZE]] += 1
    for volume, number in expired.items():
        yield {"did": "history.delete", "volume": volume.hex(), "restore_points": number}


def _volume_record(name: bytes, value: bytes) -> AuditFields:
    volume, state, params = items.decode_volume(value)
    settings = {key: value for key, value in params.items() if key in _SHOWN_PARAMS}
    settings |= {"encrypted": "secret" in params, "cloned": "root" in params}
    return {
        "did": "volume.set",
        "volume": volume.hex(),
        "name": name,
        "state": state,
        "settings": settings,
    }


def _snapshot(suffix: bytes, effect: Effect) -> Iterator[AuditFields]:
    name = suffix[_ID_SIZE:].decode(errors="backslashreplace")
    is_pin = states.until(name) is not None and not states.is_partial(name)
    if not (is_pin or name.startswith(states.INTERNAL)):
        did = "snapshot.create" if effect[OP] == PUT else "snapshot.delete"
        yield {"did": did, "volume": suffix[:_ID_SIZE].hex(), "snapshot": name}


def _redundancy(number: int) -> int | str:
    """A number of copies, of which 0 is the cluster's default, or a scheme such as "4+2"."""
    return str(scheme) if (scheme := scheme_in(number)) else number
