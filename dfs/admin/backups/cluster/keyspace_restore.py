"""Restores one keyspace from a backup of a cluster into a running cluster.

The restore creates a new keyspace, and writes into no other. Its marks (`restore_marks`) let a
repeated command continue. They begin with `keyspace/`. JOB stands for a backup and two prefixes:

    JOB/creating    begun while the keyspace may exist without the next mark
    JOB/lost        the number of files that the volume of a strict keyspace lacks, in decimal
    ID/job          JOB and the backup's name, for the keyspace with this ID
    ID/N            done when the keys of the backup's part N are written
    ID              done when the keyspace has all that the backup can give
    VOLUME/changed  done after the first pass of `strict_prefix` over the volume with this ID

A *strict* keyspace keeps its keys in a volume, and is created last, when that volume is complete.
Any other keyspace is created first, so programs can use it while it is filled.

For a strict keyspace, the restore first changes the prefix of the keys in the restored volume, in
place (`dfs.client.keys.strict_prefix`).
"""

from collections import Counter
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass, field

from dfs.admin import restore_marks
from dfs.admin.access.users import UserAdmin
from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import IncludedVolume, StoredBackup
from dfs.admin.backups.cluster import records
from dfs.admin.backups.cluster.inspection import volume_chain
from dfs.admin.backups.cluster.key_data import saved_entry
from dfs.admin.backups.cluster.keyspace_access import wider_access
from dfs.admin.backups.cluster.records import ClusterRecord, RecordIndex, RecordReader, read_index
from dfs.admin.backups.cluster.restoring import volumes_of
from dfs.admin.backups.contents import SILENT, ByteProgress
from dfs.admin.backups.locking import locked
from dfs.admin.backups.restoring import BackupDamaged, restore_chain
from dfs.admin.backups.salvage.state import FileLoss
from dfs.auth.grants import Grants
from dfs.base.codec import pack, unpack
from dfs.base.formatting import count
from dfs.base.hashing import digest
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks
from dfs.client.keys import strict_prefix
from dfs.client.keys.bulk import NAMED_REFUSALS, in_parallel
from dfs.client.keys.copying import KEPT, SavedEntry, write_saved
from dfs.client.keys.definitions import KeyspaceAdmin, volume_name
from dfs.client.keys.pinned import PinnedKeyClient
from dfs.client.keys.store import KeyStore
from dfs.client.kv import KV
from dfs.client.opening import open_volume
from dfs.client.registry import Registry
from dfs.client.session.naming import make_session_name
from dfs.client.snapshots import delete_snapshot, list_snapshots
from dfs.cluster.keyspaces import ACTIVE, ID_SIZE, STRICT, Keyspace
from dfs.errors import AlreadyExists, Corrupt, InvalidArgument, NotFound, TooManySiblings

_REFUSED = "refused"


@dataclass(slots=True)
class KeyspaceRestoreReport:
    """What one attempt has done. The keys of a strict keyspace are not counted."""

    keyspace: Keyspace
    outcomes: Counter[str] = field(default_factory=Counter)  # of `write_saved`
    errors: list[str] = field(default_factory=list)  # each names something that is not restored


@dataclass(slots=True)
class KeyspaceRestore:
    """Restores keyspaces of `backup`, which is in `store`, into the cluster of `keys`."""

    keys: KeyStore
    volumes: Registry
    store: ObjectStore
    backup: StoredBackup
    identities: AgeIdentities
    make_chunks: MakeChunks
    warn: Callable[[str], None]
    progress: ByteProgress = SILENT

    async def run(self, prefix: bytes, new_prefix: bytes) -> KeyspaceRestoreReport:
        """Restore the keyspace `prefix` as `new_prefix`, or continue doing so.

        Raises `NotFound`, `AlreadyExists` if the new prefix is in use, `InUse`, `InvalidArgument`,
        `KeyspaceChanged` if the new keyspace is dropped meanwhile, and `Corrupt` or `Forbidden` if
        the backup cannot be read.
        """
        index = await read_index(self.store, self.backup, self.identities)
        attempt = _KeyspaceAttempt(self, index, self._saved(index, prefix), new_prefix)
        async with locked(self.volumes, f"keyspace {attempt.wanted.name}"):
            return await attempt.run()

    def _saved(self, index: RecordIndex, prefix: bytes) -> Keyspace:
        found = [Keyspace.from_record(unpack(v[0])) for v in index[records.KEYSPACE].values()]
        for keyspace in found:
            if keyspace.prefix == prefix:
                return keyspace
        raise NotFound(
            f"backup {self.backup.name} has no keyspace {prefix.decode(errors='replace')!r:.140},"
            f" but has {', '.join(k.name for k in found) or 'none':.300}: correct the prefix, or"
            " choose an earlier backup with --at"
        )


class _KeyspaceAttempt:
    """One run of the command, which turns the backup's keyspace `saved` into `wanted`."""

    def __init__(
        self, source: KeyspaceRestore, index: RecordIndex, saved: Keyspace, prefix: bytes
    ) -> None:
        self._source = source
        self._index = index
        self._saved = saved
        self._keys = keys = source.keys
        self._admin = KeyspaceAdmin(keys.cluster, keys.timeout)
        self._marks = KV(keys.cluster, space=CLUSTER_SPACE, timeout=keys.timeout)
        job = digest(pack((saved.id, source.backup.id, prefix)))[:ID_SIZE]
        self._job = job.hex().encode()
        # The quota comes last, because the keyspace may have been above it.
        self.wanted = saved._replace(id=job, prefix=prefix, quota=0)
        if saved.type == STRICT:
            self.wanted = self.wanted._replace(volume=volume_name(self.wanted))
        self.wanted.check()
        self._report = KeyspaceRestoreReport(self.wanted)

    async def run(self) -> KeyspaceRestoreReport:
        report = self._report
        own = await self._own_keyspace()
        if own is not None and await restore_marks.is_done(self._marks, _mark(own.id)):
            self._source.warn(
                f"keyspace {own.name} was already restored from this backup, and keeps the changes"
                " since then: to get the saved keys again, drop it or name another prefix"
            )
            return KeyspaceRestoreReport(own, errors=await self._earlier_losses())
        await self._warn_of_wider_access()
        report.keyspace = own = own or await self._create()
        if own.type == STRICT:
            await self._admin.take_over(own)  # An attempt may have died within `create`.
            await self._keys.require_keyspaces([own])
            report.errors = report.errors or await self._earlier_losses()
        else:
            await self._fill(own)
            await self._keys.require_keyspaces([own])
            if report.errors:
                return report
            if self._saved.quota and not own.quota:
                report.keyspace = await self._keys.change_keyspace(
                    own.prefix, quota=self._saved.quota
                )
        await restore_marks.mark_done(self._marks, _mark(own.id))
        return report

    async def _warn_of_wider_access(self) -> None:
        users = self._index[records.USER].items()
        before = {name.decode(): Grants.decode(values[0]) for name, values in users}
        now = await UserAdmin(self._keys.cluster, self._keys.timeout).list()
        for text in wider_access(self._saved, before, self.wanted, now):
            self._source.warn(text)

    # ------------------------------------------------------------------------------- the keyspace

    async def _own_keyspace(self) -> Keyspace | None:
        """The keyspace of an earlier attempt. Raises `AlreadyExists` if another is in the way."""
        wanted = self.wanted
        for found in await self._keys.find_keyspaces(wanted.prefix):
            job, _, backup = (await self._read_mark(_mark(found.id, b"job"))).partition(b" ")
            if job == self._job and found.state == ACTIVE:
                return found
            if not job and await self._may_have_created(found):
                if found.state != ACTIVE:
                    await self._keys.drop_keyspace(found.prefix)
                    continue
                if found.type == STRICT or not await _has_keys(self._keys, found.prefix):
                    return await self._assign_to_job(found)
            step = f"name another prefix, or delete its keys with `dfs kv drop {found.name}`"
            if job and not await restore_marks.is_done(self._marks, _mark(found.id)):
                step += f"; to continue its interrupted restore, add --at {backup.decode()}"
            raise AlreadyExists(f"keyspace {found.name} exists, and is never overwritten: {step}")
        return None

    async def _may_have_created(self, found: Keyspace) -> bool:
        """Whether an attempt may have died between creating this keyspace and marking it."""
        wanted = self.wanted
        same = all(
            getattr(found, name) == getattr(wanted, name)
            for name in ("prefix", "type", "separator", "volume")
        )
        return same and await self._read_mark(self._creating) == restore_marks.BEGUN

    async def _create(self) -> Keyspace:
        wanted = self.wanted
        if await _has_keys(self._keys, wanted.prefix):
            raise AlreadyExists(
                f"plain keys begin with {wanted.name}, and are never overwritten: name another"
                f" prefix, or stop their writers and run `dfs kv delete --prefix {wanted.name}`"
            )
        if wanted.type == STRICT:
            await self._prepare_volume()
        elif len(wanted.prefix) > len(self._saved.prefix):
            async for part in self._reader():
                self._entries(part)  # This refuses a key that would be too long.
        await self._marks.put(restore_marks.PREFIX + self._creating, restore_marks.BEGUN)
        return await self._assign_to_job(await self._admin.create(wanted))

    async def _assign_to_job(self, keyspace: Keyspace) -> Keyspace:
        value = self._job + b" " + self._source.backup.name.encode()
        await self._marks.put(restore_marks.PREFIX + _mark(keyspace.id, b"job"), value)
        await restore_marks.mark_done(self._marks, self._creating)
        return keyspace

    @property
    def _creating(self) -> bytes:
        return _mark(self.wanted.id, b"creating")

    async def _read_mark(self, name: bytes) -> bytes:
        return (await self._marks.get(restore_marks.PREFIX + name)).value or b""

    # ----------------------------------------------------------------------------------- its keys

    def _reader(self) -> RecordReader:
        return RecordReader(self._source.store, self._source.backup, self._source.identities)

    def _entries(self, part: list[ClusterRecord]) -> list[SavedEntry]:
        """The keyspace's keys in a part, with the new prefix. Raises `InvalidArgument`."""
        old = self._saved.prefix
        new = self.wanted.prefix
        return [
            saved_entry(record)._replace(key=strict_prefix.with_prefix(record.key, old, new))
            for record in part
            if record.kind == records.TYPED_DATA and record.key.startswith(old)
        ]

    async def _fill(self, own: Keyspace) -> None:
        """Write each part once, so that keys that programs have deleted since stay deleted."""
        outcomes = self._report.outcomes
        kept = list[bytes]()
        pinned = PinnedKeyClient(self._keys, [own])

        async def write(saved: SavedEntry) -> None:
            try:
                outcome = await write_saved(pinned, saved, replace=False)
            except (TooManySiblings, InvalidArgument) as e:  # Merges can exceed a writer's limits.
                outcome = _REFUSED
                if outcomes[_REFUSED] < NAMED_REFUSALS:
                    self._report.errors.append(f"key {saved.key!r:.100}: {e}")
            if outcome == KEPT and len(kept) < NAMED_REFUSALS:
                kept.append(saved.key)
            outcomes[outcome] += 1

        # The listing gives the store the time, which `write_saved` needs for expiries.
        await self._keys.find_keyspaces(own.prefix)
        reader = self._reader()
        async for part in reader:
            entries = self._entries(part)
            mark = _mark(own.id, b"%d" % reader.number)
            if not entries or await restore_marks.is_done(self._marks, mark):
                continue
            reported = outcomes[_REFUSED], outcomes[KEPT]
            await in_parallel(write, entries)
            # A part with refused or kept keys stays unmarked, so that a repeat reports them again.
            if reported == (outcomes[_REFUSED], outcomes[KEPT]):
                await restore_marks.mark_done(self._marks, mark)
        if kept:
            self._source.warn(
                f"programs have written {count(outcomes[KEPT], 'key')} during the restore, such as"
                f" {', '.join(f'{key!r:.100}' for key in kept)}: these keep their new values, so"
                " restore under another prefix to get the saved ones"
            )

    # --------------------------------------------------------------------------------- its volume

    async def _prepare_volume(self) -> None:
        volumes = self._source.volumes
        name = self.wanted.volume
        if all(info.name != name for info in await volumes.list()):
            await self._restore_volume(self._saved_volume())
        for snapshot in await list_snapshots(volumes, name):  # It would block `dfs kv drop`.
            await delete_snapshot(volumes, name, snapshot.name)
        if self.wanted.prefix == self._saved.prefix:
            return
        changed = _mark((await volumes.find(name)).volume_id, b"changed")
        opening = open_volume(self._keys.cluster, name, timeout=self._keys.timeout, delegate=False)
        try:
            async with opening as volume:
                if not await restore_marks.is_done(self._marks, changed):
                    old = self._saved.prefix
                    new = self.wanted.prefix
                    await strict_prefix.change_keys(volume.fs, old, new)
                    await restore_marks.mark_done(self._marks, changed)
                await strict_prefix.name_files(volume.fs)
        except InvalidArgument:  # No repeat can succeed.
            await volumes.delete(name, force=True, by="dfs backup restore")
            raise

    def _saved_volume(self) -> IncludedVolume:
        saved = self._saved
        backup = self._source.backup
        names = {old_id.hex(): v[0].decode() for old_id, v in self._index[records.VOLUME].items()}
        for volume in volumes_of(backup, self._index):
            if names.get(volume.volume_id) == saved.volume:
                return volume
        raise Corrupt(
            f"backup {backup.name} lacks the volume {saved.volume} of keyspace {saved.name}: choose"
            " another backup with --at"
        )

    async def _restore_volume(self, volume: IncludedVolume) -> None:
        source = self._source
        folder, chain = await volume_chain(source.store, volume, source.identities)
        if volume.error and not volume.is_partial:
            source.warn(f"the keys have the state of backup {chain[-1].name}: {volume.error}")
        try:
            await restore_chain(
                source.volumes,
                self.wanted.volume,
                folder,
                chain,
                source.make_chunks,
                source.identities,
                by=make_session_name("dfs backup restore", self._keys.cluster.clock.time_ns()),
                progress=source.progress,
                warn=source.warn,
                note_losses=self._note_losses,
            )
        except BackupDamaged as e:
            self._report.errors += [*(f"{self.wanted.volume}:{loss}" for loss in e.losses), str(e)]

    async def _note_losses(self, losses: list[FileLoss]) -> None:
        """A repeat takes the volume as it is, so the mark must exist before the volume does."""
        mark = restore_marks.PREFIX + _mark(self.wanted.id, b"lost")
        await self._marks.put(mark, b"%d" % len(losses))

    async def _earlier_losses(self) -> list[str]:
        if not (lost := int(await self._read_mark(_mark(self.wanted.id, b"lost")) or 0)):
            return []
        return [
            f"keyspace {self.wanted.name} has only what an earlier attempt found intact in backup"
            f" {self._source.backup.name}, without {count(lost, 'file')} of its volume: restore"
            " another backup with --at under another prefix, or drop the keyspace and try again"
        ]


def _mark(owner: bytes, *names: bytes) -> bytes:
    return b"/".join((b"keyspace", owner.hex().encode(), *names))


async def _has_keys(keys: KeyStore, prefix: bytes) -> bool:
    async with aclosing(keys.scan(prefix, level="all")) as entries:
        return await anext(entries, None) is not None
