"""The users' keys and keyspaces in a backup of the cluster.

The keys of a strict keyspace are not among these records, because its volume has its own backup.

*Plain* keys are those outside all keyspaces. A restore records its progress in marks
(`restore_marks`), so that a repeated command continues. ORIGIN identifies the saved cluster:

    data/ORIGIN                   done when all keys are restored
    data/ORIGIN/BACKUP/N          done when the keys of this backup's part N are written
    data/ORIGIN/keyspace/ID       done when the saved keyspace with this ID has been created here
    data/ORIGIN/keyspace/ID/id    the ID that it has here
"""

import logging
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from operator import attrgetter

from dfs.admin import restore_marks
from dfs.admin.backups.catalog import StoredBackup
from dfs.admin.backups.cluster import records
from dfs.admin.backups.cluster.records import ClusterRecord, RecordIndex, RecordReader, RecordWriter
from dfs.admin.backups.cluster.report import ClusterRestoreReport
from dfs.base.codec import pack, unpack
from dfs.base.formatting import count
from dfs.client.connect import Cluster
from dfs.client.keys.bulk import in_parallel
from dfs.client.keys.copying import KEPT, WRITTEN, SavedEntry, write_saved
from dfs.client.keys.definitions import KeyspaceAdmin
from dfs.client.keys.pinned import PinnedKeyClient
from dfs.client.keys.store import KeyStore, open_store
from dfs.client.kv import KV
from dfs.cluster.keyspaces import ACTIVE, STRICT, Keyspace
from dfs.errors import (
    AlreadyExists,
    InvalidArgument,
    KeyspaceChanged,
    TooManySiblings,
    VolumeNotFound,
)

log = logging.getLogger("dfs.backup")


async def capture(
    cluster: Cluster, timeout: float, out: RecordWriter, warn: Callable[[str], None] = log.warning
) -> None:
    """Write the records of all plain keys, and of each keyspace with its keys.

    Raises `KeyspaceChanged` if a keyspace is dropped while it is read. One that is dropped before
    its turn is left out, so that short-lived keyspaces cannot make every backup fail.
    """
    async with aclosing(KV(cluster, timeout=timeout).scan()) as entries:
        async for entry in entries:
            await out.add(records.KV_DATA, entry.key, *entry.values)
    async with open_store(cluster, timeout=timeout) as store:
        for keyspace in await store.find_keyspaces():
            if keyspace.state != ACTIVE:
                continue
            try:
                await store.require_keyspaces([keyspace])
            except KeyspaceChanged:
                warn(f"keyspace {keyspace.name} is left out, because it was dropped meanwhile")
                continue
            await out.add(records.KEYSPACE, keyspace.prefix, pack(keyspace.record()))
            if keyspace.type != STRICT:
                await _capture_keys(store, keyspace, out)


async def _capture_keys(store: KeyStore, keyspace: Keyspace, out: RecordWriter) -> None:
    # A weaker default level could leave keys out.
    async with aclosing(store.scan(keyspace.prefix, level="quorum")) as entries:
        async for entry in entries:
            key, kind, values, expires = SavedEntry.of(entry)
            await out.add(records.TYPED_DATA, key, kind.encode(), pack(expires), *values)
    await store.require_keyspaces([keyspace])  # The scan may have begun after a drop.


def saved_entry(record: ClusterRecord) -> SavedEntry:
    """The key in a record of one of the `DATA_KINDS`."""
    if record.kind == records.KV_DATA:
        return SavedEntry(record.key, "", record.values, (0,) * len(record.values))
    kind, expires, *values = record.values
    return SavedEntry(record.key, kind.decode(), tuple(values), unpack(expires))


class KeyDataRestore:
    """One attempt to restore the records. `marks` is a client for the cluster's own keys."""

    def __init__(
        self, data: KeyStore, marks: KV, index: RecordIndex, report: ClusterRestoreReport
    ) -> None:
        self._data = data
        self._admin = KeyspaceAdmin(data.cluster, data.timeout)
        self._marks = marks
        self._report = report
        (origin,) = index[records.ORIGIN]
        self._whole = f"data/{origin.hex()}".encode()
        self._keyspaces = [
            Keyspace.from_record(unpack(data)) for (data,) in index[records.KEYSPACE].values()
        ]
        self._skipped: tuple[bytes, ...] = ()  # the prefixes of keyspaces that are not restored
        self._targets: list[Keyspace] = []  # the keyspaces here that get the saved keys
        self._different = 0  # keys that already had other values, and keep them

    async def run(self, backup: StoredBackup, reader: RecordReader) -> None:
        """Restore each part once, so that keys that programs have deleted since stay deleted."""
        marks = self._marks
        whole = self._whole
        report = self._report
        for keyspace in self._keyspaces:
            if keyspace.type == STRICT:
                await self._attach(keyspace)
        if await restore_marks.is_done(marks, whole):
            if not await restore_marks.is_done(marks, whole + f"/{backup.id}/1".encode()):
                report.warnings.append(
                    "the key-value data is left as another backup restored it: use a new cluster"
                    " to get that of this backup"
                )
            return
        earlier_errors = len(report.errors)
        for keyspace in self._keyspaces:
            if keyspace.type != STRICT:
                await self._create(keyspace)
        if len(report.errors) > earlier_errors:  # Their keys would otherwise count as restored.
            report.errors.append("the key-value data: it waits for these keyspaces")
            return
        # The listing also gives the store the time, which `write_saved` needs for expiries.
        present = await self._data.find_keyspaces()
        others = [k for k in present if not any(own.overlaps(k.prefix) for own in self._targets)]
        write = partial(self._write, PinnedKeyClient(self._data, [*self._targets, *others]))
        async for part in reader:
            mark = whole + f"/{backup.id}/{reader.number}".encode()
            if not await restore_marks.is_done(marks, mark):
                before = len(report.errors)
                wanted = (record for record in part if record.kind in records.DATA_KINDS)
                await in_parallel(write, wanted)
                if len(report.errors) == before:
                    await restore_marks.mark_done(marks, mark)
        await self._data.require_keyspaces(self._targets)
        for keyspace in self._keyspaces:
            await self._limit(keyspace)
        if self._different:
            report.warnings.append(
                f"the key-value store keeps its own values of {count(self._different, 'key')}"
            )
        if len(report.errors) == earlier_errors:
            await restore_marks.mark_done(marks, whole)

    async def _create(self, keyspace: Keyspace) -> None:
        """Create a keyspace, but set its quota later: it may have been above it."""
        mark = self._whole + f"/keyspace/{keyspace.id.hex()}".encode()
        found = await self._existing(keyspace)
        saved_id = await self._marks.get(restore_marks.PREFIX + mark + b"/id")
        # A successor with the same prefix would get only the parts that are not yet done.
        is_replaced = found is not None and saved_id.value not in (None, found.id)
        if (found is None or is_replaced) and await restore_marks.is_done(self._marks, mark):
            self._skipped += (keyspace.prefix,)
            self._report.warnings.append(
                f"keyspace {keyspace.name} is not restored, because it was dropped after an earlier"
                " attempt had created it: restore it with --keyspace if you need it"
            )
        elif found := found or await self._define(keyspace):
            self._targets.append(found)
            await self._marks.put(saved_id.key, found.id, context=saved_id.context)
            await restore_marks.mark_done(self._marks, mark)

    async def _attach(self, keyspace: Keyspace) -> None:
        """Create a strict keyspace whenever its volume is restored, which also has its quota."""
        if keyspace.volume not in self._report.volumes:
            self._report.warnings.append(
                f"keyspace {keyspace.name} is not restored, because its volume {keyspace.volume}"
                " is missing from the backup or could not be restored"
            )
        elif found := await self._existing(keyspace):
            await self._admin.take_over(found._replace(quota=0))  # An attempt may have died here.
        else:
            await self._define(keyspace)

    async def _existing(self, keyspace: Keyspace) -> Keyspace | None:
        found = await self._data.keyspace_of(keyspace.prefix)
        permanent = attrgetter("prefix", "type", "volume", "separator")
        if found is not None and found.state == ACTIVE and permanent(found) == permanent(keyspace):
            return found
        return None

    async def _define(self, keyspace: Keyspace) -> Keyspace | None:
        try:
            return await self._admin.create(keyspace._replace(quota=0))
        except (AlreadyExists, InvalidArgument, VolumeNotFound) as e:
            self._report.errors.append(f"keyspace {keyspace.name}: {e}")
            return None

    async def _limit(self, keyspace: Keyspace) -> None:
        if keyspace.quota and keyspace.type != STRICT and keyspace.prefix not in self._skipped:
            found = await self._data.keyspace_of(keyspace.prefix)
            if found is not None and not found.quota:
                await self._data.change_keyspace(keyspace.prefix, quota=keyspace.quota)

    async def _write(self, store: PinnedKeyClient, record: ClusterRecord) -> None:
        if record.key.startswith(self._skipped):
            return
        try:
            outcome = await write_saved(store, saved_entry(record), replace=False)
        except (TooManySiblings, InvalidArgument) as e:  # Merges can exceed a writer's limits.
            self._report.errors.append(f"key {record.key!r:.100}: {e}")
        else:
            self._report.keys_written += outcome == WRITTEN
            self._different += outcome == KEPT
