"""Operations on all keys with a prefix: export, import and deletion."""

import contextlib
import shutil
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import BinaryIO, NamedTuple, TypeVar

import trio

from dfs.client.keys.copying import EXPIRED, UNCHANGED, WRITTEN, SavedEntry, write_saved
from dfs.client.keys.export_format import ExportEncoder, read_export
from dfs.client.keys.store import KeyStore
from dfs.client.kv import Entry, Options
from dfs.cluster.keyspaces import ACTIVE, Keyspace, KeyspaceCatalog
from dfs.errors import ConditionFailed, DfsError

T = TypeVar("T")
PARALLEL = 32  # calls at once


class ImportReport(NamedTuple):
    """The keyspaces that an import has created, and the number of keys with each outcome."""

    created: list[Keyspace]
    written: int
    unchanged: int
    expired: int


async def export_keys(store: KeyStore, prefix: bytes, sink: BinaryIO, options: Options) -> int:
    """See `KeyStore.export_keys`."""
    encoder, cursor = ExportEncoder(), b""
    found = [k for k in await store.find_keyspaces(prefix) if k.state == ACTIVE]
    lines = [encoder.header(), *map(encoder.keyspace, found)]
    options = {"level": "quorum", **options}  # A weaker default level could leave keys out.
    while True:
        entries, cursor = await store.page(prefix, cursor, **options)
        lines += (encoder.entry(SavedEntry.of(entry)) for entry in entries)
        if not cursor:
            lines.append(encoder.end())
        await trio.to_thread.run_sync(sink.writelines, lines)
        if not cursor:
            return encoder.count
        lines = []


async def import_keys(store: KeyStore, source: BinaryIO) -> ImportReport:
    """See `KeyStore.import_keys`."""
    with tempfile.TemporaryFile() as copy:  # The source may be a pipe, or may change.
        await trio.to_thread.run_sync(shutil.copyfileobj, source, copy)
        existing = await store.find_keyspaces()
        missing = await trio.to_thread.run_sync(_check, copy, existing)
        created = [
            await store.create_keyspace(k.prefix, k.type, level=k.level, ttl=k.ttl, quota=k.quota)
            for k in missing
        ]
        outcomes = Counter[str]()

        async def write(saved: SavedEntry) -> None:
            outcome = await write_saved(store, saved, replace=True)
            outcomes[outcome] += 1

        copy.seek(0)
        await in_parallel(write, (x for x in read_export(copy) if isinstance(x, SavedEntry)))
    return ImportReport(created, outcomes[WRITTEN], outcomes[UNCHANGED], outcomes[EXPIRED])


def _check(file: BinaryIO, existing: list[Keyspace]) -> list[Keyspace]:
    """Verify a whole export against the cluster, and return the keyspaces that it lacks."""
    file.seek(0)
    catalog, missing = KeyspaceCatalog(existing), list[Keyspace]()
    for item in read_export(file):
        if isinstance(item, SavedEntry):
            target = catalog.find(item.key)
            item.check_fits(target.type if target else "")
        elif not any(item.prefix.startswith(k.prefix) for k in catalog.by_id.values()):
            missing.append(item._replace(id=b"%d" % len(missing)))
            catalog = KeyspaceCatalog((*existing, *missing))
    return missing


async def delete_prefix(store: KeyStore, prefix: bytes, options: Options) -> int:
    """See `KeyStore.delete_prefix`."""
    deleted, cursor = 0, b""

    async def delete(entry: Entry) -> None:
        nonlocal deleted
        with contextlib.suppress(ConditionFailed):  # A newer value stays, as in the other types.
            await store.delete(entry.key, context=entry.context, **options)
            deleted += 1

    while True:
        entries, cursor = await store.page(prefix, cursor, **options)
        await in_parallel(delete, entries)
        if not cursor:
            return deleted


async def in_parallel(call: Callable[[T], Awaitable[None]], items: Iterable[T]) -> None:
    """Make `PARALLEL` calls at a time. After an error, finish the running ones and raise it."""
    queue, errors = iter(items), list[DfsError]()

    async def work() -> None:
        try:
            for item in queue:
                if errors:
                    return
                await call(item)
        except DfsError as e:
            errors.append(e)

    async with trio.open_nursery() as nursery:
        for _ in range(PARALLEL):
            nursery.start_soon(work)
    if errors:
        raise errors[0]
