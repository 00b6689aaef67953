"""Operations on all keys with a prefix: export, import and deletion."""

import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import BinaryIO, NamedTuple

import trio

from dfs.client.keys.copying import EXPIRED, UNCHANGED, WRITTEN, SavedEntry, write_saved
from dfs.client.keys.export_format import ExportEncoder, ExportReader
from dfs.client.keys.import_copy import rereadable
from dfs.client.keys.import_plan import ImportPlan, plan_import
from dfs.client.keys.operations import TypedKeyClient
from dfs.client.keys.pinned import PinnedKeyClient
from dfs.client.kv import Entry, Options
from dfs.cluster.keyspaces import (
    ACTIVE,
    Keyspace,
    KeyspaceCatalog,
)
from dfs.errors import (
    ConditionFailed,
    Corrupt,
    DfsError,
    InvalidArgument,
    KeyspaceChanged,
    TooManySiblings,
    WrongVersion,
)
from dfs.system import inputs

log = logging.getLogger(__name__)

PARALLEL = 32  # calls at once
NAMED_REFUSALS = 5
_REFUSED = "refused"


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
    encoder = ExportEncoder()
    cursor = b""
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
                raise KeyspaceChanged(
                    f"the keyspace of {entry.key!r:.60} was dropped meanwhile: export again"
                )
            lines.append(encoder.entry(SavedEntry.of(entry)))
        if not cursor:  # The scan passes over a keyspace that is dropped before its turn.
            await store.require_keyspaces(written.by_id.values())
            lines.append(encoder.end())
        await trio.to_thread.run_sync(sink.writelines, lines)
        if not cursor:
            return encoder.count
        lines = []


async def import_keys(
    store: TypedKeyClient, source: BinaryIO, *, warn: Callable[[str], None] = log.warning
) -> ImportReport:
    """See `KeyStore.import_keys`."""
    outcomes = Counter[str]()
    refusals = list[str]()

    async def write(line: tuple[int, SavedEntry]) -> None:
        number, saved = line
        if target := pinned.targets.find(saved.key):
            saved = saved.with_default_ttl(target.ttl, store.now())
        try:
            outcome = await write_saved(pinned, saved, replace=True)
        except (InvalidArgument, TooManySiblings, ConditionFailed) as e:  # Other keys may work.
            outcome = _REFUSED
            if len(refusals) < NAMED_REFUSALS:
                refusals.append(f"{saved.key!r:.100} in line {number}: {e}")
        outcomes[outcome] += 1

    with rereadable(source) as copy:
        existing, (targets, missing, needs) = await _plan(store, copy, inputs.name_of(source))
        # A keyspace may have been above its quota, so that is raised until its keys are back.
        raised = {k.prefix: (need, k.quota) for k, need in needs.items() if 0 < k.quota < need}
        created = list[Keyspace]()
        for k in missing:
            quota = raised[k.prefix][0] if k.prefix in raised else k.quota
            new = await store.create_keyspace(
                k.prefix, k.type, level=k.level, ttl=k.ttl, quota=quota, separator=k.separator
            )
            created.append(new)
        pinned = PinnedKeyClient(store, [*existing, *created])
        await store.find_keyspaces()  # for the time by which values expire
        copy.seek(0)
        lines = ExportReader(targets, store.now, warn).read(copy)
        await in_parallel(write, ((n, item) for n, item in lines if isinstance(item, SavedEntry)))
    await store.require_keyspaces({*created, *pinned.used})
    for k in await store.find_keyspaces():
        if k.prefix in raised and k.quota == raised[k.prefix][0]:
            await store.change_keyspace(k.prefix, quota=raised[k.prefix][1])
    if refusals:
        raise InvalidArgument(
            f"the import has written all keys but {outcomes[_REFUSED]}: {'; '.join(refusals)}"
        )
    ids = {k.id for k in created}
    created = [k for k in await store.find_keyspaces() if k.id in ids]
    return ImportReport(created, outcomes[WRITTEN], outcomes[UNCHANGED], outcomes[EXPIRED])


async def _plan(
    store: TypedKeyClient, file: BinaryIO, name: str
) -> tuple[list[Keyspace], ImportPlan]:
    """Verify a file. Return the keyspaces that exist after it has arrived, and the plan for them.

    The program that fills a pipe may create or drop keyspaces first. The result of a pass, whether
    a plan or an error, is then out of date, and a second pass replaces it.
    """

    def verify(keyspaces: list[Keyspace]) -> ImportPlan | DfsError:
        try:
            return plan_import(file, keyspaces)
        except (Corrupt, InvalidArgument, WrongVersion) as e:
            return type(e)(f"{name}: {e}")

    before = await store.find_keyspaces()
    result = await trio.to_thread.run_sync(verify, before)
    existing = await store.find_keyspaces()
    if existing != before:
        result = await trio.to_thread.run_sync(verify, existing)
    if isinstance(result, DfsError):
        raise result
    return existing, result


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


async def in_parallel[T](call: Callable[[T], Awaitable[None]], items: Iterable[T]) -> None:
    """Make `PARALLEL` calls at a time. After an error, finish the running ones and raise it."""
    queue = iter(items)
    errors = list[DfsError]()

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
