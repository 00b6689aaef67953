"""The JSON envelope in which policies, run records and catalogs are stored.

    {"format": "dfs backup KIND", "version": 1, "blake3": CHECKSUM, "content": {...}}

`content` has the fields of a dataclass. CHECKSUM is the hash of `content` as ASCII JSON with sorted
keys and without white space. The fields in `_OPTIONAL` are left out while they have their defaults.

A writer would drop the fields that it does not know, so a field that must not be lost needs a new
version. Version 2 is that of the policy and the catalog of a whole cluster, whose `volume` is "*".
Version 3 is that of a catalog with a partial backup, and version 4 of one with paged chunks.
"""

import json
from dataclasses import asdict, fields, is_dataclass
from types import UnionType
from typing import TYPE_CHECKING, Any, get_args, get_origin

from blake3 import blake3

from dfs.errors import Corrupt, InvalidArgument, WrongVersion

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


VERSION, CLUSTER_VERSION, PARTIAL_VERSION, PAGED_VERSION = 1, 2, 3, 4
ALL_VOLUMES = "*"
CHECK_EVERY = 30 * 86400  # seconds, by default
_OPTIONAL = {
    "volumes": (),
    "lost": (),
    "paged": False,
    "check_every": CHECK_EVERY,
    "checked": 0,
    "damage": "",
}


def encode(kind: str, value: "DataclassInstance") -> bytes:
    """Encode a dataclass of strings, integers, tuples, optional values and other dataclasses."""
    content = asdict(
        value, dict_factory=lambda pairs: dict(p for p in pairs if p not in _OPTIONAL.items())
    )
    version = _version_of(content)
    envelope = {"format": f"dfs backup {kind}", "version": version, "blake3": _checksum(content)}
    return json.dumps(envelope | {"content": content}, indent=1).encode() + b"\n"


def decode[T](kind: str, cls: type[T], data: bytes, name: str) -> T:
    """Decode the document that errors call `name`. Raises `Corrupt` or `WrongVersion`."""
    try:
        envelope = json.loads(data)
        if envelope["format"] != f"dfs backup {kind}":
            raise Corrupt(f"{name} is not a backup {kind}")
        known = _version_of(envelope.get("content"))
        intact = envelope.get("blake3") == _checksum(envelope.get("content"))
        # Intact content determines its version. Damaged content does not, so with any supported
        # version it is reported as corrupt below.
        if envelope["version"] not in ((known,) if intact else range(1, PAGED_VERSION + 1)):
            raise WrongVersion(
                f"{name} has format version {envelope['version']!r:.20}, but this program reads"
                f" version {known}: upgrade dfs on this machine"
            )
        if not intact:
            raise Corrupt(f"{name} is damaged: its checksum does not match")
        value: T = _typed(cls, envelope["content"])
    except (ValueError, TypeError, KeyError, RecursionError, InvalidArgument) as e:
        raise Corrupt(f"{name} is damaged: {e}") from e
    return value


def _version_of(content: object) -> int:
    if not isinstance(content, dict):
        return VERSION
    if content.get("volume") == ALL_VOLUMES:
        return CLUSTER_VERSION
    backups = [backup for chain in content.get("chains", ()) for backup in chain]
    backups.append(content.get("pending") or ())
    if any("paged" in backup for backup in backups):  # Release 0.5 would mark it as damaged.
        return PAGED_VERSION
    partial = any("lost" in backup for backup in backups)
    return PARTIAL_VERSION if partial else VERSION


def _checksum(content: object) -> str:
    return blake3(json.dumps(content, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def _typed(wanted: object, value: Any) -> Any:
    """Convert a JSON value to the annotated type. Raises `TypeError` or `KeyError`."""
    if type(value) is wanted:
        return value
    if isinstance(wanted, UnionType):
        return None if value is None else _typed(get_args(wanted)[0], value)
    if get_origin(wanted) is tuple and type(value) is list:
        return tuple(_typed(get_args(wanted)[0], item) for item in value)
    if isinstance(wanted, type) and is_dataclass(wanted):
        given = (f for f in fields(wanted) if f.name in value or f.name not in _OPTIONAL)
        return wanted(**{f.name: _typed(f.type, value[f.name]) for f in given})
    raise TypeError(f"{value!r:.40} has the wrong type")
