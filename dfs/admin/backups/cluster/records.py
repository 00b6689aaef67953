"""The stream that holds everything of a cluster except the contents of its volumes.

Each part is the magic `DFSRECS`, a version byte, the 32-byte BLAKE3 hash of the body, and the body.
The body is the `dfs.base.codec` tuple (backup ID, part number, is last part, records). A record is
(kind, key, values), where the key and all values are bytes:

    origin       the cluster's origin ID    a codec tuple with each `IncludedVolume` of the backup
    data         a key of the KV store      its siblings, newest first
    keyspace     its prefix                 the codec tuple `Keyspace.record`
    typed        a key of a keyspace        its type, the codec tuple of its expiries, its values
    volume       the volume's ID            its name, and a codec map of registry parameters
    settings     empty                      the encoded `ClusterSettings`
    policy       the policy's name          the document of the `BackupPolicy`
    user         the user's name            the encoded `Grants`
    access-key   the key's ID               the encoded `AccessKey`; no value without encryption

The value of `origin` repeats the catalog, which may get lost. Release 0.4 omits and ignores it.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import trio
from blake3 import blake3

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import CatalogWriter, IncludedVolume, StoredBackup
from dfs.admin.backups.contents import append_part, read_object, read_spare
from dfs.admin.backups.salvage.decrypting import decrypt_damaged
from dfs.base.codec import pack, unpack
from dfs.client.backup.stores import ObjectStore
from dfs.errors import Corrupt, InvalidArgument, NotFound, RemoteProtocolError, WrongVersion

MAGIC, VERSION = b"DFSRECS", 1
PART_SIZE = 4 << 20  # a part ends with the first record after this many bytes
_OVERHEAD = 200  # bytes of memory for a record, apart from its key and values
ORIGIN, KV_DATA, VOLUME, SETTINGS = "origin", "data", "volume", "settings"
POLICY, USER, ACCESS_KEY = "policy", "user", "access-key"
KEYSPACE, TYPED_DATA = "keyspace", "typed"
KINDS = (ORIGIN, KV_DATA, KEYSPACE, TYPED_DATA, VOLUME, SETTINGS, POLICY, USER, ACCESS_KEY)
DATA_KINDS = (KV_DATA, TYPED_DATA)

RecordIndex = dict[str, dict[bytes, tuple[bytes, ...]]]  # kind -> key -> values


class ClusterRecord(NamedTuple):
    """One item of the stream."""

    kind: str
    key: bytes
    values: tuple[bytes, ...]


def encode_part(position: tuple[str, int, bool], records: Sequence[ClusterRecord]) -> bytes:
    """Encode a part. `position` is the backup's ID, the part's number, and whether it is last."""
    body = pack((*position, records))
    return MAGIC + bytes([VERSION]) + blake3(body).digest() + body


def decode_part(position: tuple[str, int, bool], data: bytes, what: str) -> list[ClusterRecord]:
    """Decode the part that belongs at `position`. Raises `Corrupt` or `WrongVersion`."""
    magic = data[:7]
    checksum = data[8:40]
    body = data[40:]
    if magic != MAGIC or not body:
        raise Corrupt(f"{what} is damaged: it does not contain the records of a cluster")
    if data[7] != VERSION:
        raise WrongVersion(f"{what} has format version {data[7]}: upgrade dfs on this machine")
    if blake3(body).digest() != checksum:
        raise Corrupt(f"{what} is damaged: its checksum does not match")
    try:
        *found, rows = unpack(body)
        records = [ClusterRecord(*row) for row in rows]
        valid = all(
            r.kind in KINDS and {*map(type, (r.key, *r.values))} == {bytes} for r in records
        )
    except (RemoteProtocolError, TypeError, ValueError) as e:
        raise Corrupt(f"{what} is damaged: {e}") from e
    if not valid or tuple(found) != position:
        raise Corrupt(f"{what} is damaged: it has invalid records, or those of another part")
    return records


class RecordWriter:
    """Stores records as the parts of a backup, and holds at most one part in memory."""

    def __init__(self, writer: CatalogWriter, backup: StoredBackup) -> None:
        self._writer = writer
        self._backup = backup
        self._records: list[ClusterRecord] = []
        self._size = 0

    async def add(self, kind: str, key: bytes, *values: bytes) -> None:
        """Append a record."""
        self._records.append(ClusterRecord(kind, key, values))
        self._size += _OVERHEAD + len(key) + sum(map(len, values))
        if self._size >= PART_SIZE:
            await self._flush(last=False)

    async def finish(self) -> StoredBackup:
        """Store the last part, and return the complete backup."""
        await self._flush(last=True)
        return self._backup

    async def _flush(self, *, last: bool) -> None:
        backup = replace(self._backup, items=self._backup.items + len(self._records))
        part = encode_part((backup.id, backup.part_count + 1, last), self._records)
        self._backup = await append_part(self._writer, backup, part, spare=part)
        self._records = []
        self._size = 0


class RecordReader(AsyncIterator[list[ClusterRecord]]):
    """Yields the records of each part. Raises `Corrupt`, `WrongVersion` or `Forbidden`."""

    def __init__(self, store: ObjectStore, backup: StoredBackup, identities: AgeIdentities) -> None:
        identities.check(backup.recipients, f"backup {backup.name}")
        self._store = store
        self._backup = backup
        self._identities = identities
        self.number = 0  # of the part that was read last

    async def __anext__(self) -> list[ClusterRecord]:
        backup = self._backup
        if self.number == backup.part_count:
            raise StopAsyncIteration
        self.number += 1
        position = (backup.id, self.number, self.number == backup.part_count)
        what = f"part {self.number} of backup {backup.name}"
        try:
            return await self._read_part(position, what)
        except Corrupt, WrongVersion:
            with suppress(Corrupt, NotFound):  # The error of the part says more.
                spare = await read_spare(self._store, backup, self.number, self._identities)
                return decode_part(position, spare, what)
            raise

    async def _read_part(self, position: tuple[str, int, bool], what: str) -> list[ClusterRecord]:
        backup = self._backup
        try:
            part = await read_object(
                self._store, f"{backup.folder}/{backup.name_of_part(self.number)}"
            )
        except NotFound as e:
            raise Corrupt(f"{what} is damaged: it is missing") from e
        if not backup.recipients:
            return decode_part(position, part, what)
        try:
            plain = await self._identities.decrypt(part, what)
        except Corrupt:  # If the damage is outside the plaintext, the part's own hash proves that.
            keys = self._identities.secret_keys()
            for plain in await trio.to_thread.run_sync(decrypt_damaged, part, keys):
                with suppress(Corrupt, WrongVersion):
                    return decode_part(position, plain, what)
            raise
        return decode_part(position, plain, what)


async def read_index(
    store: ObjectStore, backup: StoredBackup, identities: AgeIdentities
) -> RecordIndex:
    """Verify a whole stream, and return all records except the KV data, which may be large."""
    index: RecordIndex = {kind: {} for kind in KINDS}
    async for records in RecordReader(store, backup, identities):
        for kind, key, values in records:
            if kind not in DATA_KINDS:
                index[kind][key] = values
    if len(index[ORIGIN]) != 1:
        raise Corrupt(f"backup {backup.name} is damaged: it does not name its cluster")
    return index


def included_volumes(index: RecordIndex) -> tuple[IncludedVolume, ...] | None:
    """Return the volumes of a backup, or None if its records do not list them. Raises `Corrupt`."""
    for values in filter(None, index[ORIGIN].values()):
        try:
            return tuple(IncludedVolume(*row) for row in unpack(values[0]))
        except (RemoteProtocolError, TypeError, InvalidArgument) as e:
            raise Corrupt(f"the backup has an invalid list of volumes: {e}") from e
    return None
