"""Operations on all keys with a prefix: export, import and deletion."""

import contextlib
import shutil
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import BinaryIO, NamedTuple, TypeVar

import trio

from dfs.client.keys.copying import EXPIRED, UNCHANGED, WRITTEN, SavedEntry, write_saved
from dfs.client.keys.definitions import BYTES_PER_KEY
from dfs.client.keys.export_format import ExportEncoder, read_export
from dfs.client.keys.operations import TypedKeyClient
from dfs.client.kv import Entry, Options
from dfs.cluster.keyspaces import (
    ACTIVE,
    MAX_KEYSPACES,
    MAX_SUFFIX,
    STRICT,
    Keyspace,
    KeyspaceCatalog,
)
from dfs.errors import Busy, ConditionFailed, DfsError, InvalidArgument, TooManySiblings

T = TypeVar("T")
PARALLEL = 32  # calls at once
NAMED_REFUSALS = 5
_REFUSED = "refused"
_VALUE_OVERHEAD = 64  # bytes of a dot, a receipt and an expiry, rounded up


class ImportReport(NamedTuple):
    """The keyspaces that an import has created, and the number of keys with each outcome."""

    created: list[Keyspace]
    written: int
    unchanged: int
    expired: int


async def export_keys(
    store: TypedKeyClient, prefix: bytes, sink: BinaryIO, options: Options
) -> int:
    """See `KeyStore.export_keys`."""
    encoder, cursor = ExportEncoder(), b""
    written = KeyspaceCatalog(k for k, _, _ in await store.keyspaces(prefix) if k.state == ACTIVE)
    lines = [encoder.header(), *map(encoder.keyspace, written.overlapping(prefix))]
    options = {"level": "quorum", **options}  # A weaker default level could leave keys out.
    while True:
        entries, cursor = await store.page(prefix, cursor, **options)
        for entry in entries:
            keyspace = written.find(entry.key)
            if keyspace is None and entry.type:  # It was created during the export.
                for keyspace, _, _ in await store.keyspaces(entry.key):
                    written = written.merge(KeyspaceCatalog([keyspace]))
                    lines.append(encoder.keyspace(keyspace))
            if (keyspace.type if keyspace else "") != entry.type:
                raise Busy(f"the keyspace of {entry.key!r:.60} was dropped meanwhile: export again")
            lines.append(encoder.entry(SavedEntry.of(entry)))
        if not cursor:
            lines.append(encoder.end())
        await trio.to_thread.run_sync(sink.writelines, lines)
        if not cursor:
            return encoder.count
        lines = []


async def import_keys(store: TypedKeyClient, source: BinaryIO) -> ImportReport:
    """See `KeyStore.import_keys`."""
    outcomes, refusals = Counter[str](), list[str]()

    async def write(saved: SavedEntry) -> None:
        try:
            outcome = await write_saved(store, saved, replace=True)
        except (InvalidArgument, TooManySiblings, ConditionFailed) as e:  # Other keys may work.
            outcome = _REFUSED
            if len(refusals) < NAMED_REFUSALS:
                refusals.append(f"{saved.key!r:.100}: {e}")
        outcomes[outcome] += 1

    with tempfile.TemporaryFile() as copy:  # The source may be a pipe, or may change.
        await trio.to_thread.run_sync(shutil.copyfileobj, source, copy)
        existing = await store.find_keyspaces()
        missing, needs = await trio.to_thread.run_sync(_check, copy, existing)
        # A keyspace may have been above its quota, so that is raised until its keys are back.
        raised = {k.prefix: (need, k.quota) for k, need in needs.items() if 0 < k.quota < need}
        for k in missing:
            quota = raised[k.prefix][0] if k.prefix in raised else k.quota
            await store.create_keyspace(
                k.prefix, k.type, level=k.level, ttl=k.ttl, quota=quota, separator=k.separator
            )
        await store.find_keyspaces()  # for the time by which values expire
        copy.seek(0)
        await in_parallel(write, (x for x in read_export(copy) if isinstance(x, SavedEntry)))
    for k in await store.find_keyspaces():
        if k.prefix in raised and k.quota == raised[k.prefix][0]:
            await store.change_keyspace(k.prefix, quota=raised[k.prefix][1])
    if refusals:
        raise InvalidArgument(
            f"the import has written all keys but {outcomes[_REFUSED]}: {'; '.join(refusals)}"
        )
    prefixes = {k.prefix for k in missing}
    created = [k for k in await store.find_keyspaces() if k.prefix in prefixes]
    return ImportReport(created, outcomes[WRITTEN], outcomes[UNCHANGED], outcomes[EXPIRED])


def _check(file: BinaryIO, existing: list[Keyspace]) -> tuple[list[Keyspace], Counter[Keyspace]]:
    """Verify a whole export against the cluster.

    Return the keyspaces that the cluster lacks, and a quota that suffices for each of the file's.
    """
    file.seek(0)
    catalog, missing = KeyspaceCatalog(existing), list[Keyspace]()
    saved, needs = KeyspaceCatalog(), Counter[Keyspace]()
    for item in read_export(file):
        if isinstance(item, SavedEntry):
            target = catalog.find(item.key)
            item.check_fits(target.type if target else "")
            if target and target.type != STRICT and len(item.key) > len(target.prefix) + MAX_SUFFIX:
                raise InvalidArgument(
                    f"the saved key {item.key!r:.60} is too long for keyspace {target.name}, which"
                    f" allows {MAX_SUFFIX} bytes after its prefix"
                )
            if (own := saved.find(item.key)) is not None:
                sizes = (len(value) + _VALUE_OVERHEAD for value in item.values)
                needs[own] += len(item.key) + BYTES_PER_KEY + sum(sizes)
            continue
        item = item._replace(id=b"%d" % len(saved.by_id))
        saved = saved.merge(KeyspaceCatalog([item]))
        if len(saved.by_id) > MAX_KEYSPACES:
            raise InvalidArgument(f"the export has more than {MAX_KEYSPACES} keyspaces")
        if catalog.find(item.prefix) is None:
            missing.append(item)
            catalog = catalog.merge(KeyspaceCatalog([item]))
    return missing, needs


async def delete_prefix(store: TypedKeyClient, prefix: bytes, options: Options) -> int:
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
