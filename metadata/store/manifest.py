"""The manifest, a small file that lists the tables and log segments of the store.

    "dfs-man\\0" | version u32 | crc32 of the payload u32 | payload

The payload is the MessagePack tuple of `Manifest`'s fields. Every flush and compaction replaces the
file atomically, and unlisted files are garbage of an interrupted job. Version 1 is still read; it
lacks the table names of losses and the expiry fields of tables.
"""

import struct
from contextlib import suppress
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.hashing import crc32
from dfs.env import Disk
from dfs.errors import LOST_DISK, Corrupt, DiskFull, RemoteProtocolError
from dfs.metadata.store.losses import Loss
from dfs.metadata.store.tables.table import TableMeta

MAGIC = b"dfs-man\0"
VERSION = 2
_HEADER = struct.Struct("<8sII")
_META = TableMeta._fields.index("shares")


class RunMeta(NamedTuple):
    """A sorted run: tables whose key ranges do not overlap, ascending."""

    level: int
    tables: tuple[TableMeta, ...]
    lost: tuple[Loss, ...]  # keys that damaged blocks of this run may have held


class Manifest(NamedTuple):
    """The state of a store on disk."""

    next_table: int
    first_segment: int  # log segments before it are in tables
    first_base: int  # log position at which it begins
    runs: tuple[RunMeta, ...]  # newest first
    quarantined: tuple[str, ...]  # names of damaged tables, kept as `NAME.bad`


def encode(manifest: Manifest) -> bytes:
    """Encode the manifest file."""
    runs = tuple((r.level, tuple(m[:_META] for m in r.tables), r.lost) for r in manifest.runs)
    payload = pack((*manifest[:3], runs, manifest.quarantined))
    return _HEADER.pack(MAGIC, VERSION, crc32(payload)) + payload


def decode(data: bytes, path: str) -> Manifest:
    """Parse the file; raises `Corrupt`, naming `path`."""
    if len(data) < _HEADER.size:
        raise Corrupt(f"{path} is truncated; {LOST_DISK}")
    magic, version, crc = _HEADER.unpack_from(data)
    payload = data[_HEADER.size :]
    if magic != MAGIC:
        raise Corrupt(f"{path} is not a manifest; {LOST_DISK}")
    if version not in (1, VERSION):
        raise Corrupt(f"{path} has format version {version}, this is {VERSION}: wrong dfs version?")
    if crc != crc32(payload):
        raise Corrupt(f"{path} is damaged; {LOST_DISK}")
    try:
        next_table, first_segment, first_base, runs, quarantined = unpack(payload)
    except (RemoteProtocolError, ValueError) as e:
        raise Corrupt(f"{path}: {e}") from e
    return Manifest(
        next_table,
        first_segment,
        first_base,
        tuple(
            RunMeta(
                level,
                tuple(TableMeta(*meta) for meta in tables),
                tuple((low, high, "") for low, high in lost) if version == 1 else tuple(lost),
            )
            for level, tables, lost in runs
        ),
        quarantined,
    )


def read(disk: Disk, prefix: str) -> Manifest | None:
    """Read the manifest, or return None if the store was never created.

    Raises `Corrupt` if it is unreadable, or missing although the store has or had data files.
    """
    name = f"{prefix}/MANIFEST"
    if disk.exists(name):
        file = disk.open(name)
        data = file.pread(file.size(), 0)
        file.close()
        return decode(data, disk.path(name))
    orphans = [n for n in disk.listdir(prefix) if n.endswith((".wal", ".sst"))]
    if orphans:
        raise Corrupt(
            f"{disk.path(name)} is missing but {orphans[0]} is there; restore it or {LOST_DISK}"
        )
    if disk.exists(made(prefix)):
        raise Corrupt(
            f"{disk.path(prefix)} is empty, but it had data before; restore it or {LOST_DISK}"
        )
    return None


def made(prefix: str) -> str:
    """Return the name of the marker file, beside the directory, that shows a store was created."""
    return f"{prefix}.made"


def note_made(disk: Disk, prefix: str) -> None:
    """Create the marker file if needed, so that a vanished store is not recreated empty."""
    if not disk.exists(made(prefix)):
        with suppress(DiskFull):  # then the next start makes it
            disk.write_atomic(made(prefix), MAGIC)


def write(disk: Disk, prefix: str, manifest: Manifest) -> None:
    """Replace the manifest durably."""
    disk.write_atomic(f"{prefix}/MANIFEST", encode(manifest))
