"""Turns the lines of an imported file into keyspaces and entries. See `export_format`."""

import re
from typing import Any

from dfs.base.json_bytes import from_json
from dfs.client.keys.copying import SavedEntry
from dfs.client.keys.json_lines import WrittenNumber, compact
from dfs.client.kv import MAX_KEY, MAX_VALUE
from dfs.cluster.keyspaces import ACTIVE, COUNTER, MAX_MEMBER, SET, TYPES, Keyspace, KeyspaceCatalog

_MAX_TIME = 1 << 36  # seconds, so that a time in milliseconds is refused
_KEY_FIELDS = ("key", "value", "values", "type", "expires")
_KEYSPACE_FIELDS = ("keyspace", "type", "level", "ttl", "quota", "separator")
_READ_FIELDS = ("context", "version", "etag", "info")  # in the JSON of a get or a scan


def check_names(fields: dict[str, object]) -> None:
    """Raise `ValueError` for a field that the import would ignore."""
    known = _KEYSPACE_FIELDS if "keyspace" in fields else _KEY_FIELDS
    for name in fields:
        if name not in known + _READ_FIELDS:
            raise ValueError(f"the field {name!r:.60} is unknown; use {', '.join(known)}")


def parse_keyspace(fields: dict[str, Any]) -> Keyspace:
    """Raises `KeyError`, `TypeError`, `ValueError` or `InvalidArgument`."""
    settings = fields.get("level") or "", fields.get("ttl") or 0.0, fields.get("quota") or 0
    keyspace = Keyspace(b"", ACTIVE, _name(fields, "keyspace"), fields["type"], *settings)
    keyspace = keyspace._replace(separator=from_json(fields.get("separator") or ""))
    keyspace.check()
    return keyspace._replace(ttl=float(keyspace.ttl))


def parse_entry(fields: dict[str, object], targets: KeyspaceCatalog, now: int) -> SavedEntry:
    """Raises `KeyError`, `TypeError` or `ValueError`.

    Without a type, a line suits its keyspace in `targets`, whose time to live begins at `now` (us).
    """
    key = _name(fields, "key")
    kind = fields.get("type")
    default_expiry = 0
    if kind is None and (target := targets.find(key)):
        kind = target.type
        if target.ttl and "expires" not in fields:  # A null means "never".
            default_expiry = now + round(target.ttl * 1e6)
    if not isinstance(kind, str | None) or kind not in (None, "", *TYPES):
        raise ValueError(f"the type {kind!r:.60} is unknown; the types are {', '.join(TYPES)}")
    values = tuple(map(_value, _listed(fields, is_set=kind == SET)))
    limit = MAX_MEMBER if kind == SET else MAX_VALUE
    if not 0 < len(key) <= MAX_KEY:
        raise ValueError(f"a key must have 1 to {MAX_KEY} bytes, not {len(key)}")
    if (largest := max(map(len, values))) > limit:
        raise ValueError(f"a value of this key can have {limit} bytes, not {largest}")
    if kind == COUNTER:
        if len(values) > 1 or not re.fullmatch(rb"-?[0-9]{1,21}", values[0]):
            raise ValueError(f"a counter must have one whole number, not {values[-1]!r:.60}")
        values = (b"%d" % int(values[0]),)
    return SavedEntry(key, kind or "", values, _expiries(fields, len(values), default_expiry))


def _name(fields: dict[str, object], name: str) -> bytes:
    try:
        return from_json(fields[name])
    except ValueError as e:
        raise ValueError(f"its {name} is wrong: {e}") from e


def _listed(fields: dict[str, object], *, is_set: bool) -> list[object]:
    if ("value" in fields) == ("values" in fields):
        raise ValueError("it must have either `value` or `values`")
    listed = fields["values"] if "values" in fields else fields["value"]
    if "value" in fields and not (is_set and isinstance(listed, list)):
        return [listed]
    if not isinstance(listed, list) or not listed:
        raise TypeError("the values of a key must be a list with at least one value")
    return listed


def _value(value: object) -> bytes:
    if value is None:  # `jq` writes this for a misspelled field.
        raise ValueError('a value is null; write "null" to store that text')
    if isinstance(value, str) or (isinstance(value, dict) and [*value] == ["hex"]):
        return from_json(value)
    return compact(value).encode()


def _expiries(fields: dict[str, Any], count: int, default: int) -> tuple[int, ...]:
    given = fields.get("expires")
    times = given if isinstance(given, list) and given else [given or None] * count
    valid = (t is None or (type(t) in (int, WrittenNumber) and 0 < t < _MAX_TIME) for t in times)
    if len(times) != count or not all(valid):
        raise ValueError(
            "`expires` must be a time in seconds since 1970, or a list with a time or null for"
            " each value"
        )
    return tuple(max(1, round(time * 1e6)) if time else default for time in times)
