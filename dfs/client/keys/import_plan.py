"""Verifies a whole file against the cluster, before an import writes anything."""

from collections import Counter
from typing import BinaryIO, NamedTuple

from dfs.client.keys.copying import SavedEntry
from dfs.client.keys.definitions import BYTES_PER_KEY
from dfs.client.keys.export_format import ExportReader
from dfs.cluster.keyspaces import MAX_KEYSPACES, MAX_SUFFIX, STRICT, Keyspace, KeyspaceCatalog
from dfs.errors import InvalidArgument
from dfs.system.scratch import Scratch, ScratchMap

_VALUE_OVERHEAD = 64  # bytes of a dot, a receipt and an expiry, rounded up


class ImportPlan(NamedTuple):
    """The keyspaces that the keys go into, and those of them that the cluster lacks.

    `needs` has a quota that suffices for each keyspace of the file.
    """

    targets: KeyspaceCatalog
    missing: list[Keyspace]
    needs: Counter[Keyspace]


def plan_import(file: BinaryIO, existing: list[Keyspace]) -> ImportPlan:
    """Raises `Corrupt`, `WrongVersion` or `InvalidArgument`. It blocks on the local disk."""
    file.seek(0)
    # The pass that writes the keys gives the warnings.
    reader = ExportReader(KeyspaceCatalog(existing), warn=lambda _: None)
    saved = KeyspaceCatalog()
    missing = list[Keyspace]()
    needs = Counter[Keyspace]()
    with Scratch() as scratch:
        lines = ScratchMap[bytes, int](scratch)  # the tag of each key -> its line
        has_plain_keys = False
        for number, item in reader.read(file):
            if isinstance(item, SavedEntry):
                if (earlier := lines.get(tag := scratch.tag(item.key))) is not None:
                    raise InvalidArgument(
                        f"line {number} repeats the key {item.key!r:.60} of line {earlier}: keep"
                        " one line for each key"
                    )
                lines[tag] = number
                _check_entry(number, item, target := reader.targets.find(item.key))
                has_plain_keys |= target is None
                if (own := saved.find(item.key)) is not None:
                    sizes = (len(value) + _VALUE_OVERHEAD for value in item.values)
                    needs[own] += len(item.key) + BYTES_PER_KEY + sum(sizes)
                continue
            item = item._replace(id=b"%d" % len(saved.by_id))
            saved = saved.merge(KeyspaceCatalog([item]))
            if len(saved.by_id) > MAX_KEYSPACES:
                raise InvalidArgument(f"line {number} exceeds the {MAX_KEYSPACES} keyspaces")
            if reader.targets.find(item.prefix) is None:
                _check_new(number, item, reader.targets)
                missing.append(item)
                reader.targets = reader.targets.merge(KeyspaceCatalog([item]))
    if has_plain_keys and missing:  # Some of them may precede the line of their keyspace.
        plan_import(file, [*reader.targets.by_id.values()])
    return ImportPlan(reader.targets, missing, needs)


def _check_new(number: int, keyspace: Keyspace, targets: KeyspaceCatalog) -> None:
    for other in targets.overlapping(keyspace.prefix):
        raise InvalidArgument(
            f"line {number} defines keyspace {keyspace.name}, which overlaps keyspace {other.name}:"
            " remove the line, or drop that keyspace"
        )


def _check_entry(number: int, saved: SavedEntry, target: Keyspace | None) -> None:
    try:
        saved.check_fits(target.type if target else "")
    except InvalidArgument as e:
        raise InvalidArgument(
            f"line {number}: {e}; correct the line, or first run `dfs kv create`"
        ) from e
    if target and target.type != STRICT and len(saved.key) > len(target.prefix) + MAX_SUFFIX:
        raise InvalidArgument(
            f"line {number}: the key {saved.key!r:.60} is too long for keyspace {target.name},"
            f" which allows {MAX_SUFFIX} bytes after its prefix"
        )
