"""The export file: JSON lines in UTF-8.

    {"format": "dfs-kv", "version": 1}
    {"keyspace": "carts/", "type": "set", "level": "one", "ttl": 0.0, "quota": 0}
    {"key": "carts/1", "type": "set", "values": ["milk"], "expires": [null]}
    {"count": 1, "blake3": "..."}

Bytes are text, or {"hex": ...} if they are not UTF-8. An expiry is in seconds since 1970. The last
line has the number of keys, and the hash of all earlier lines without their line ends. A program
that writes such a file may omit the hash. The line of an ordered keyspace also has "separator".
"""

import codecs
import io
import json
import re
from collections.abc import Iterator
from functools import partial
from typing import Any, BinaryIO

from blake3 import blake3

from dfs.base.json_bytes import from_json, to_json
from dfs.client.keys.copying import SavedEntry
from dfs.client.kv import MAX_KEY, MAX_VALUE
from dfs.cluster.keyspaces import ACTIVE, COUNTER, MAX_MEMBER, SET, TYPES, Keyspace
from dfs.errors import Corrupt, InvalidArgument, WrongVersion

FORMAT, VERSION = "dfs-kv", 1
MAX_LINE = 64 << 20  # bytes; JSON takes up to six for each byte of a value
_MAX_TIME = 1 << 40  # seconds


class ExportEncoder:
    """Produces the lines of one file, from `header` to `end`. A keyspace precedes its keys."""

    def __init__(self) -> None:
        self._hash = blake3()
        self.count = 0

    def header(self) -> bytes:
        """The first line."""
        return self._line(format=FORMAT, version=VERSION)

    def keyspace(self, keyspace: Keyspace) -> bytes:
        """The line with a keyspace's settings."""
        settings = {name: getattr(keyspace, name) for name in ("type", "level", "ttl", "quota")}
        if keyspace.separator:
            settings["separator"] = to_json(keyspace.separator)
        return self._line(keyspace=to_json(keyspace.prefix), **settings)

    def entry(self, saved: SavedEntry) -> bytes:
        """The line of a key."""
        self.count += 1
        expires = [time / 1e6 if time else None for time in saved.expires]
        values = [*map(to_json, saved.values)]
        return self._line(key=to_json(saved.key), type=saved.type, values=values, expires=expires)

    def end(self) -> bytes:
        """The last line."""
        return self._line(count=self.count, blake3=self._hash.hexdigest())

    def _line(self, **fields: Any) -> bytes:
        line = json.dumps(fields).encode()
        self._hash.update(line)
        return line + b"\n"


def read_export(file: BinaryIO) -> Iterator[Keyspace | SavedEntry]:
    """Yield the contents of a seekable file. Raises `WrongVersion`, or `Corrupt` at any point."""
    checksum, count, number, begun, ended = blake3(), 0, 0, False, False
    for number, text in enumerate(_lines(file), 1):
        if not (line := text.rstrip("\r\n").encode(errors="surrogateescape")).strip():
            continue
        try:
            fields = _fields(line, ended=ended)
            if not begun:
                _check_header(fields)
            elif ended := "count" in fields:
                _check_end(fields, count, checksum.hexdigest())
            elif "keyspace" in fields:
                yield _keyspace(fields)
            else:
                count += 1
                yield _entry(fields)
        except (KeyError, TypeError, ValueError, RecursionError, InvalidArgument) as e:
            why = f"it lacks {e}" if isinstance(e, KeyError) else e
            raise Corrupt(f"line {number} of the export is not valid: {why}; export again") from e
        checksum.update(line)
        begun = True
    if not ended:
        raise Corrupt(f"the export is cut off after line {number}: export or copy it again")


def _lines(file: BinaryIO) -> Iterator[str]:
    """Decode a seekable file. PowerShell writes redirected output as UTF-16."""
    is_wide = file.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
    file.seek(0)
    encoding, errors = ("utf-16", "replace") if is_wide else ("utf-8-sig", "surrogateescape")
    text = io.TextIOWrapper(file, encoding, errors, newline="\n")
    try:
        yield from iter(partial(text.readline, MAX_LINE), "")
    finally:
        if not file.closed:
            text.detach()


def _fields(line: bytes, *, ended: bool) -> dict[str, Any]:
    if ended:
        raise ValueError("it follows the line that ends the export")
    fields = json.loads(line.decode())
    if not isinstance(fields, dict):
        raise TypeError("it is not a JSON object")
    return fields


def _check_header(fields: dict[str, Any]) -> None:
    if fields.get("format") != FORMAT:
        raise ValueError("this is not a file of `dfs kv export`")
    if fields["version"] != VERSION:
        raise WrongVersion(f"the export has format {fields['version']!r:.20}: upgrade dfs")


def _check_end(fields: dict[str, Any], count: int, checksum: str) -> None:
    if fields["count"] != count:
        raise ValueError(f"it states {fields['count']!r:.20} keys, but the file has {count}")
    if fields.get("blake3", checksum) != checksum:
        raise ValueError("the checksum does not match the file")


def _keyspace(fields: dict[str, Any]) -> Keyspace:
    settings = fields.get("level", ""), fields.get("ttl") or 0.0, fields.get("quota", 0)
    keyspace = Keyspace(b"", ACTIVE, from_json(fields["keyspace"]), fields["type"], *settings)
    keyspace = keyspace._replace(separator=from_json(fields.get("separator", "")))
    keyspace.check()
    return keyspace


def _entry(fields: dict[str, Any]) -> SavedEntry:
    key, kind, listed = from_json(fields["key"]), fields.get("type", ""), fields["values"]
    if not isinstance(listed, list) or not listed:
        raise TypeError("`values` must be a list with at least one value")
    values, times = tuple(map(from_json, listed)), fields.get("expires") or [None] * len(listed)
    if kind not in ("", *TYPES):
        raise ValueError(f"the type {kind!r:.60} is unknown")
    if len(times) != len(values) or not all(t is None or 0 < t < _MAX_TIME for t in times):
        raise ValueError("`expires` must have a time or null for each value")
    limit = MAX_MEMBER if kind == SET else MAX_VALUE
    if not 0 < len(key) <= MAX_KEY or any(len(value) > limit for value in values):
        raise ValueError(f"a key must have 1 to {MAX_KEY} bytes, and a value at most {limit}")
    if kind == COUNTER and not (len(values) == 1 and re.fullmatch(rb"-?[0-9]{1,21}", values[0])):
        raise ValueError("a counter must have one decimal value")
    return SavedEntry(key, kind, values, tuple(round(t * 1e6) if t else 0 for t in times))
