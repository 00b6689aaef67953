"""The export file: JSON lines in UTF-8.

    {"format": "dfs-kv", "version": 1}
    {"keyspace": "carts/", "type": "set", "level": "one", "ttl": 0.0, "quota": 0}
    {"key": "carts/1", "type": "set", "values": ["milk"], "expires": [null]}
    {"count": 1, "blake3": "..."}

Bytes are text, or {"hex": ...} if they are not UTF-8. An expiry is in seconds since 1970. The last
line has the number of keys, and the hash of all earlier lines without their line ends. A program
that writes such a file may omit the hash. The line of an ordered keyspace also has "separator".

An import also takes files without the first and the last line, and the simpler lines of
`import_lines`. A file that has the first line must have the last one, which reveals a cut.
"""

import json
import logging
from collections.abc import Callable, Iterator
from typing import BinaryIO

from blake3 import blake3

from dfs.base.json_bytes import to_json
from dfs.client.keys.copying import SavedEntry
from dfs.client.keys.import_lines import check_names, parse_entry, parse_keyspace
from dfs.client.keys.json_lines import JsonLine, invalid_line, read_objects
from dfs.cluster.keyspaces import Keyspace, KeyspaceCatalog
from dfs.errors import Corrupt, InvalidArgument, WrongVersion

log = logging.getLogger(__name__)

FORMAT, VERSION = "dfs-kv", 1
_AS_IT_IS = "to import it as it is, pass it through `jq -c 'select(.key or .keyspace)'`"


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

    def _line(self, **fields: object) -> bytes:
        line = json.dumps(fields).encode()
        self._hash.update(line)
        return line + b"\n"


def read_export(file: BinaryIO) -> Iterator[Keyspace | SavedEntry]:
    """Yield the contents of a seekable file. Raises `WrongVersion`, or `Corrupt` at any point."""
    return (item for _, item in ExportReader(KeyspaceCatalog()).read(file))


class ExportReader:
    """Reads one file once. Lines without a type suit their keyspace in `targets`.

    `now` returns the time by which values expire. `warn` gets a message if `jq` changed the keys.
    """

    def __init__(
        self,
        targets: KeyspaceCatalog,
        now: Callable[[], int] = lambda: 0,
        warn: Callable[[str], None] = log.warning,
    ) -> None:
        self.targets = targets
        self._now = now
        self._warn = warn
        self._header: JsonLine | None = None
        self._checksum = blake3()
        self._count = 0
        self._again: ExportEncoder | None = None  # recomputes the hash of a reformatted export

    def read(self, file: BinaryIO) -> Iterator[tuple[int, Keyspace | SavedEntry]]:
        """Yield the contents of a seekable file with their line numbers. See `read_export`."""
        last = 0
        has_ended = False
        for line in read_objects(file):
            fields = line.fields
            is_item = "key" in fields or "keyspace" in fields
            is_header = "format" in fields and not is_item
            if has_ended and not is_header:
                extra = f"it follows line {last}, which ends the export; {_AS_IT_IS}"
                raise invalid_line(line.number, extra)
            try:
                if is_header:
                    self._begin(line, is_first=not last)
                elif has_ended := "count" in fields and not is_item:
                    self._end(line)
                else:
                    yield line.number, self._item(fields)
            except (KeyError, TypeError, ValueError, RecursionError, InvalidArgument) as e:
                why = f"it lacks the field {e}" if isinstance(e, KeyError) else e
                raise invalid_line(line.number, why) from e
            self._checksum.update(line.text)
            last = line.number + line.text.count(b"\n")
        if not last:
            raise Corrupt("the file is empty: check the command that has written it")
        if self._header and not has_ended:
            raise Corrupt(
                f"the export is cut off after line {last}, because no line with the count follows:"
                f" export or copy it again; {_AS_IT_IS}"
            )

    def _begin(self, line: JsonLine, *, is_first: bool) -> None:
        if not is_first:
            raise ValueError("another export begins there; import each export by itself")
        if line.fields["format"] != FORMAT:
            raise ValueError("this is not a file of `dfs kv export`")
        if (version := line.fields["version"]) != VERSION:
            raise WrongVersion(f"the export has format {version!r:.20}: upgrade dfs")
        self._header = line
        if _is_reformatted(line):
            self._again = ExportEncoder()
            self._again.header()

    def _item(self, fields: dict[str, object]) -> Keyspace | SavedEntry:
        if not self._header or "value" in fields:  # A later release may add fields to exports.
            check_names(fields)
        if "keyspace" in fields:
            keyspace = parse_keyspace(fields)
            if self._again:
                self._again.keyspace(keyspace)
            return keyspace
        saved = parse_entry(fields, self.targets, self._now())
        self._count += 1
        if self._again:
            self._again.entry(saved)
        return saved

    def _end(self, line: JsonLine) -> None:
        stated = line.fields["count"]
        checksum = line.fields.get("blake3")
        sums = [None, self._checksum.hexdigest()]
        if self._again:
            sums.append(json.loads(self._again.end())["blake3"])
        if stated != self._count:
            change = f"it states {stated!r:.20} keys, but the file has {self._count}"
        elif checksum not in sums:
            change = "its checksum does not match the earlier lines"
        else:
            return
        # Neither decay nor a cut respells both ends of an export, so a program has filtered it.
        if not (checksum and self._again and _is_reformatted(line)):
            raise ValueError(f"{change}, so the export was edited or is damaged; {_AS_IT_IS}")
        self._warn(f"a program has changed the export, as line {line.number} shows: {change}")


def _is_reformatted(line: JsonLine) -> bool:
    return line.text != json.dumps(line.fields).encode()
