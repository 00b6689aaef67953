"""Writes, reads and verifies the parts of a stored backup."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import trio
from blake3 import blake3

from dfs.admin.backups import age, spares
from dfs.admin.backups.catalog import (
    CATALOG,
    DATA,
    UNKNOWN_ROOT,
    CatalogWriter,
    Chain,
    PartRun,
    StoredBackup,
)
from dfs.client.backup.checking import check
from dfs.client.backup.format import StreamHead, StreamReader
from dfs.client.backup.parts import read_parts
from dfs.client.backup.stores import ObjectStore
from dfs.errors import Corrupt, NotFound, StoreFailed


class ByteProgress(NamedTuple):
    """Callbacks that receive additions to the expected and to the completed bytes."""

    expect: Callable[[int], None]
    done: Callable[[int], None]


SILENT = ByteProgress(lambda _: None, lambda _: None)
RETRY_DELAYS = (0.5, 2.0)  # seconds before the further attempts to read an object


async def read_object(store: ObjectStore, name: str) -> bytes:
    """Read a part or a spare. Raises `NotFound`, and `StoreFailed` if the whole store fails.

    An object that stays unreadable in a working store is damaged, which raises `Corrupt`.
    """
    for delay in RETRY_DELAYS:
        with suppress(StoreFailed):  # The last attempt reports the error.
            return await store.get(name)
        await trio.sleep(delay)
    try:
        return await store.get(name)
    except StoreFailed as e:
        with suppress(NotFound):  # Only a working store gives that answer.
            await store.get(f"{CATALOG}/absent")
        raise Corrupt(f"a part of the backup is unreadable: {e}") from e


async def append_part(
    writer: CatalogWriter, backup: StoredBackup, part: bytes, spare: bytes = b""
) -> StoredBackup:
    """Store the next part and the content of its spare. Return the backup that includes them."""
    if backup.recipients:
        part = await age.encrypt(part, backup.recipients)
    name = backup.part_name(backup.part_count + 1, writer.generation)
    await writer.store.put(f"{backup.folder}/{name}", part)
    counts = {run.generation: run.count for run in backup.parts}
    counts[writer.generation] = counts.get(writer.generation, 0) + 1
    longer = replace(
        backup,
        parts=tuple(PartRun(*run) for run in counts.items()),
        size=backup.size + len(part),
        checksum=_extended(backup.checksum, part),
    )
    if spare:
        name = longer.name_of_spare(longer.part_count)
        await writer.store.put(
            f"{backup.folder}/{name}", await spares.seal(spare, backup.recipients)
        )
    return longer


async def read_spare(
    store: ObjectStore, backup: StoredBackup, number: int, identities: age.AgeIdentities
) -> bytes:
    """Return the content of a part's spare. Raises `Corrupt` or `NotFound`."""
    name = f"{backup.folder}/{backup.name_of_spare(number)}"
    return await spares.unseal(
        await read_object(store, name), identities if backup.recipients else None, name
    )


def _extended(checksum: str, part: bytes) -> str:
    return blake3(checksum.encode()).update(part).hexdigest()


async def missing_data(store: ObjectStore, backup: StoredBackup) -> str:
    """Describe the damage that the names and sizes of the parts reveal, or return ""."""
    return (await _survey(store, backup))[1]


async def known_damage(store: ObjectStore, backup: StoredBackup) -> str:
    """Describe missing data or the failure of the last check, or return ""."""
    marked, missing = await _survey(store, backup)
    return "it failed the last `dfs backup check`" if marked else missing


async def record_check(store: ObjectStore, backup: StoredBackup, *, damaged: bool) -> None:
    """Store or delete the damage marker of a backup, unless it is already as it should be."""
    marked, missing = await _survey(store, backup)
    if marked:
        if not damaged:
            await store.delete(backup.folder, [backup.damage_marker])
    elif damaged and not missing:  # The backup may have just expired.
        await store.put(f"{backup.folder}/{backup.damage_marker}", b"")


async def _survey(store: ObjectStore, backup: StoredBackup) -> tuple[bool, str]:
    """Return whether a backup has a damage marker, and the result of `missing_data`."""
    present = bytearray(backup.part_count + 1)  # The catalog allows at most `MAX_PARTS`.
    marked, size = False, 0

    async def visit(page: dict[str, int]) -> None:
        nonlocal marked, size
        marked |= backup.damage_marker in page
        for name, length in page.items():
            if (number := backup.number_of_part(name)) and not present[number]:
                present[number] = True
                size += length

    try:
        await store.scan(backup.folder, visit)
    except StoreFailed as e:
        await store.list(DATA)  # The failure of the whole store is no damage.
        return marked, f"its folder is unreadable: {e}"
    where = f"{store.location}/{backup.folder}"
    if (absent := present.find(0, 1)) > 0:
        return marked, f"{where}/{backup.name_of_part(absent)} is missing"
    if size != backup.size:
        return marked, f"the parts in {where} have {size} bytes instead of {backup.size}"
    return marked, ""


async def usable_length(store: ObjectStore, chain: Chain) -> int:
    """Count the backups of a chain that precede the first one with known damage."""
    for index, backup in enumerate(chain):
        if await known_damage(store, backup):
            return index
    return len(chain)


class BackupReader:
    """Reads a backup once. Its methods raise `Corrupt` if the backup is damaged."""

    def __init__(self, store: ObjectStore, backup: StoredBackup, progress: ByteProgress) -> None:
        self._store = store
        self._backup = backup
        self._progress = progress
        self._unread = range(1, backup.part_count + 1)
        self._checksum = ""
        self._what = f"backup {backup.name} in {store.location}/{backup.folder}"

    async def verify_checksum(self) -> None:
        """Verify that the store returns exactly what was written. This needs no key."""
        if not self._backup.checksum and self._backup.recipients:
            raise Corrupt(f"{self._what} has lost its checksum with the catalog: give --identity")
        while self._unread:
            await self._next_part()

    async def verify_spares(self) -> None:
        """Verify the spares that exist. This needs no key."""
        backup = self._backup
        for name in map(backup.name_of_spare, range(1, backup.part_count + 1)):
            with suppress(NotFound):
                stored = await read_object(self._store, f"{backup.folder}/{name}")
                spares.payload_of(stored, f"the spare {name} of {self._what}")

    async def verify_stream(self, identities: age.AgeIdentities) -> StreamHead:
        """Verify the checksum, the encryption, and each frame and chunk. Return the header."""
        head, _ = await check(self.stream(identities))
        self.check_root(head.root)
        return head

    def check_root(self, root: bytes) -> None:
        """Verify that the stream has produced the tree that the catalog names."""
        if self._backup.root not in (root.hex(), UNKNOWN_ROOT):
            raise Corrupt(f"{self._what} contains another snapshot than the catalog says")

    def stream(self, identities: age.AgeIdentities) -> StreamReader:
        """Return the decrypted stream. Raises `Forbidden` without a matching key."""
        return read_parts(self.parts(identities), self._what)

    def parts(self, identities: age.AgeIdentities) -> Callable[[], Awaitable[bytes]]:
        """Return a function that reads the next decrypted part, or b"" after the last one."""
        identities.check(self._backup.recipients, f"backup {self._backup.name}")

        async def fetch() -> bytes:
            if not self._unread:
                return b""
            part = await self._next_part()
            return await identities.decrypt(part, self._what) if self._backup.recipients else part

        return fetch

    async def _next_part(self) -> bytes:
        name = self._backup.name_of_part(self._unread[0])
        self._unread = self._unread[1:]
        try:
            part = await read_object(self._store, f"{self._backup.folder}/{name}")
        except NotFound as e:
            raise Corrupt(f"{self._what} is damaged: the part {name} is missing") from e
        self._checksum = _extended(self._checksum, part)
        if not self._unread and self._backup.checksum not in (self._checksum, ""):
            raise Corrupt(f"{self._what} is damaged: its checksum does not match")
        self._progress.done(len(part))
        return part
