"""Restores a backup of a whole cluster. Every step can be repeated, and none replaces anything.

All records are verified before anything is restored. If they are damaged, only the volumes are
restored.

An earlier attempt may have used another backup. A restore detects that by the root that a volume
has received, and by the digest of each restored user and access key in `restore/source/ORIGIN/KEY`.

The *records* are everything but the contents of volumes (`records.py`). An `index` has their values
by kind and key. The *origin ID* is a random value that identifies a cluster, and that no restore
copies. A backup without a `checksum` comes from a rebuilt catalog (`../rebuilding.py`).
"""

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import replace

from dfs.admin import restore_marks
from dfs.admin.access.access_keys import AccessKeyStore
from dfs.admin.access.users import UserAdmin
from dfs.admin.backups import documents
from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import UNKNOWN_ROOT, IncludedVolume, StoredBackup
from dfs.admin.backups.cluster import records
from dfs.admin.backups.cluster.capture import origin_id
from dfs.admin.backups.cluster.inspection import volume_chain
from dfs.admin.backups.cluster.key_data import KeyDataRestore
from dfs.admin.backups.cluster.records import (
    RecordIndex,
    RecordReader,
    included_volumes,
    read_index,
)
from dfs.admin.backups.cluster.report import ClusterRestoreReport
from dfs.admin.backups.contents import SILENT, ByteProgress
from dfs.admin.backups.job import BEHIND, describe_error
from dfs.admin.backups.locking import locked
from dfs.admin.backups.policies import POLICY, BackupPolicy, PolicyTable
from dfs.admin.backups.rebuilding import identify, load_catalog
from dfs.admin.backups.restoring import BackupDamaged, restore_chain
from dfs.admin.backups.room import LocatedChain, require_room
from dfs.auth import access_keys, grants
from dfs.base.codec import pack, unpack
from dfs.base.formatting import count, local_time
from dfs.base.hashing import digest
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.backup.following import ReceiveRecord
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.keys.store import open_store
from dfs.client.kv import KV
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.states import CLUSTER_BACKUP
from dfs.client.volumes import links
from dfs.cluster import settings
from dfs.errors import AlreadyExists, Corrupt, DfsError, Forbidden, WrongCluster
from dfs.volume.lineage import VolumeLineage

_USE_OLDER_RECORDS = (
    "restore an older backup with --at and --old-access, and then revoke the access that has ended"
    " since"
)


class ClusterRestore:
    """One attempt to restore a backup of the cluster policy `policy`, whose folder is `store`."""

    def __init__(
        self,
        volumes: Registry,
        policy: str,
        store: ObjectStore,
        make_chunks: MakeChunks,
        identities: AgeIdentities,
        progress: ByteProgress = SILENT,
    ) -> None:
        self._volumes = volumes
        self._policy = policy
        self._store = store
        self._make_chunks = make_chunks
        self._identities = identities
        self._progress = progress
        self._cluster = volumes.cluster
        self._timeout = volumes.session.deadline
        self._kv = KV(self._cluster, space=CLUSTER_SPACE, timeout=self._timeout)
        self._report = ClusterRestoreReport()

    async def run(self, backup: StoredBackup, access: StoredBackup) -> ClusterRestoreReport:
        """Restore `backup`, with the users, grants and access keys of the backup `access`.

        Raises `Corrupt`, `DiskFull`, `Forbidden`, `InUse` or `WrongCluster` before it restores
        anything. The failure of one item does not stop the others, and is part of the report.
        """
        try:
            index = rights = await read_index(self._store, backup, self._identities)
        except Corrupt as e:
            await self._restore_without_records(backup)
            self._report.errors.append(
                f"the key-value data, users, settings and policies: {e}; for these,"
                f" {_USE_OLDER_RECORDS}"
            )
            return self._report
        if backup != access:
            try:
                rights = await read_index(self._store, access, self._identities)
            except Corrupt as e:
                raise Corrupt(f"{e}; {_USE_OLDER_RECORDS}") from e
        async with locked(self._volumes, "the restore of this cluster"):
            makers = index[records.ORIGIN] | rights[records.ORIGIN]
            origin = await self._own_origin(maker.hex() for maker in makers)
            await self._restore_volumes(backup, index)
            with self._item("the key-value data"):
                await self._restore_data(backup, index)
            with self._item("the cluster's settings"):
                await self._restore_settings(index)
            new_ids = await self._new_ids(rights)
            with self._item("users and access keys"):
                await self._restore_access(access, rights, new_ids)
            for name, (document,) in index[records.POLICY].items():
                with self._item(what := f"policy {name.decode()}"):
                    policy = documents.decode(POLICY, BackupPolicy, document, what)
                    await self._restore_policy(policy, origin, new_ids)
        return self._report

    async def _own_origin(self, makers: Iterable[str]) -> str:
        """Return this cluster's origin ID. Raises `WrongCluster` if that is among `makers`."""
        if (origin := await origin_id(self._volumes)) in makers:
            raise WrongCluster(
                "this cluster has made the backups, so a restore would bring back deleted users"
                " and keys: restore on a new cluster, or restore one volume with --volume"
            )
        return origin

    async def _restore_without_records(self, backup: StoredBackup) -> None:
        """Restore the volumes that the catalog names, with the parameters of another backup."""
        catalog = await load_catalog(self._store, self._identities)
        index: RecordIndex = {records.ORIGIN: {}, records.VOLUME: {}}
        others = (other for other in catalog.backups if other.id != backup.id)
        for other in sorted(others, key=lambda other: abs(other.time - backup.time)):
            with contextlib.suppress(Corrupt, Forbidden):
                index = await read_index(self._store, other, self._identities)
                break
        known = index[records.VOLUME]
        wanted = {}
        for volume in backup.volumes:
            old_id = bytes.fromhex(volume.volume_id)
            wanted[old_id] = known.get(old_id, (volume.name.encode(), pack({})))
            if old_id not in known:
                self._report.warnings.append(
                    f"volume {volume.name} has lost any links and Kubernetes claim that it had"
                )
        async with locked(self._volumes, "the restore of this cluster"):
            # In the catalog of a cluster policy, `volume_id` is the origin ID.
            await self._own_origin([catalog.volume_id, *(o.hex() for o in index[records.ORIGIN])])
            await self._restore_volumes(backup, {records.ORIGIN: {}, records.VOLUME: wanted})

    @contextlib.contextmanager
    def _item(self, what: str) -> Iterator[None]:
        """Report a `DfsError` of the block as the failure of `what`, and let the restore go on."""
        try:
            yield
        except* DfsError as e:
            self._report.errors.append(f"{what}: {describe_error(e)}")

    async def _new_ids(self, index: RecordIndex) -> dict[bytes, bytes]:
        """Map every ID that a restored volume has had to its ID here. Names prove nothing."""
        found = {
            old: info.volume_id
            for info in await self._volumes.list()
            for old in VolumeLineage.of(info.name, info.params).former_ids
        }
        # The newest backup may be of a cluster that was itself restored from the chosen one.
        for later, (name, params) in index[records.VOLUME].items():
            for old in VolumeLineage.of(name.decode(), unpack(params)).former_ids:
                if old in found:
                    found.setdefault(later, found[old])
        return found

    async def _restore_volumes(self, backup: StoredBackup, index: RecordIndex) -> None:
        # If neither the catalog nor the records say which backup of each volume belongs to this
        # one, the newest that is found is used.
        guessed = not backup.checksum and included_volumes(index) is None
        included = {bytes.fromhex(v.volume_id): v for v in volumes_of(backup, index)}
        new_ids = await self._new_ids(index)
        present = {info.volume_id: info for info in await self._volumes.list()}
        absent = (old for old in index[records.VOLUME] if new_ids.get(old) not in present)
        await self._require_room([included[old] for old in absent if old in included])
        cause = (
            "was deleted before the backup ended" if backup.checksum else "is not in the records"
        )
        for old_id in sorted(included.keys() - index[records.VOLUME].keys()):
            self._report.warnings.append(
                f"volume {included[old_id].name} with the ID {old_id.hex()} is not restored: it"
                f" {cause}; restore it with --volume if you need it"
            )
        for old_id, (name, params) in index[records.VOLUME].items():
            if (volume := included.get(old_id)) is None:
                missing = f"volume {name.decode()} is not restored"
                if guessed:
                    self._report.errors.append(f"{missing}: no backup of it is found")
                else:
                    self._report.warnings.append(
                        f"{missing}: it was created after the backup began"
                    )
                continue
            with self._item(f"volume {volume.name}"):
                if (info := present.get(new_ids.get(old_id, b""))) is None:
                    await self._restore_volume(volume, params, guessed=guessed)
                elif volume.backup:
                    await self._check_restored(volume, info)
                self._report.volumes.append(volume.name)

    async def _require_room(self, volumes: Iterable[IncludedVolume]) -> None:
        """Raise `DiskFull` if these volumes cannot fit together."""
        taken = {info.name for info in await self._volumes.list()}
        chains = []
        for volume in (volume for volume in volumes if volume.name not in taken):
            with contextlib.suppress(DfsError):  # The restore of that volume reports it.
                found = await volume_chain(self._store, volume, self._identities)
                chains.append(LocatedChain(*found))
        await require_room(
            self._cluster,
            chains,
            self._make_chunks,
            self._identities,
            self._progress,
            alternative="restore single volumes with --volume",
        )

    async def _check_restored(self, volume: IncludedVolume, info: VolumeInfo) -> None:
        """Raise `AlreadyExists` if an earlier restore took an older or a damaged state."""
        folder, chain = await volume_chain(self._store, volume, self._identities)
        wanted = await identify(folder, chain[-1], self._identities)
        received = ReceiveRecord.of(info.params)
        if received.root.hex() == wanted.root:
            return
        if received.snapshot == wanted.name or wanted.root == UNKNOWN_ROOT:
            raise AlreadyExists(
                "it keeps what an earlier restore took from a damaged backup; to replace it, delete"
                " the volume and repeat the command"
            )
        state = (
            f"state of {local_time(received.time)} from an earlier restore; to replace it, delete"
            " the volume and repeat the command"
        )
        if received.time < wanted.time:
            raise AlreadyExists(f"it keeps the older {state}")
        self._report.warnings.append(f"volume {volume.name} keeps the newer {state}")

    async def _restore_volume(
        self, volume: IncludedVolume, packed: bytes, *, guessed: bool
    ) -> None:
        name = volume.name
        old_id = bytes.fromhex(volume.volume_id)
        params = unpack(packed)
        if any(info.name == name for info in await self._volumes.list()):
            raise AlreadyExists(
                "a different volume has this name: delete it, or restore the backup under another"
                " name with --volume"
            )
        folder, chain = await volume_chain(self._store, volume, self._identities)
        kept = {k: v for k, v in params.items() if k not in ("created", links.PARAMETER)}
        try:
            await restore_chain(
                self._volumes,
                name,
                folder,
                chain,
                self._make_chunks,
                self._identities,
                by=CLUSTER_BACKUP + self._policy,
                progress=self._progress,
                params=kept | VolumeLineage.of(name, params).after_restore(name, old_id),
                warn=lambda text: self._report.warnings.append(f"volume {name}: {text}"),
                has_room=True,
            )
        except BackupDamaged as e:
            self._report.errors += [f"{name}:{loss}" for loss in e.losses]
        restored = await identify(folder, chain[-1], self._identities)
        time = local_time(restored.time) if restored.time else "an unknown time"
        if guessed:
            self._report.warnings.append(
                f"volume {name} may have an older state than the rest, because the catalog is lost:"
                f" the newest backup that is found is of {time}"
            )
        elif volume.error and not volume.is_partial:
            self._report.warnings.append(
                f"volume {name} has the older state of {time}: {volume.error}"
            )
        if restored.name.endswith(BEHIND):
            self._report.warnings.append(f"volume {name} may lack changes from other clusters")
        if linked := links.VolumeLinks.of(old_id, params):
            peers = [f"{role} {peer}" for peer, (role, _) in linked.peers.items()]
            rules = [f"conflict rule {' '.join(rule)}" for rule in linked.policy[1]]
            self._report.warnings.append(
                f"volume {name} is unlinked; it had: {', '.join(peers + rules) or 'no peer'}"
            )

    async def _restore_data(self, backup: StoredBackup, index: RecordIndex) -> None:
        async with open_store(self._cluster, timeout=self._timeout) as data:
            restore = KeyDataRestore(data, self._kv, index, self._report)
            await restore.run(backup, RecordReader(self._store, backup, self._identities))

    async def _restore_settings(self, index: RecordIndex) -> None:
        for values in index[records.SETTINGS].values():
            encoded = settings.decode(values).encode()
            await restore_marks.restore_once(self._kv, settings.KEY, encoded)
            if (await self._kv.get(settings.KEY)).value != encoded:
                self._report.warnings.append(
                    "this cluster keeps the settings that it already has: see `dfs cluster set`"
                )

    async def _restore_access(
        self, backup: StoredBackup, index: RecordIndex, new_ids: dict[bytes, bytes]
    ) -> None:
        report = self._report
        if newest := await self._is_newest_access(backup, index):
            await self._restore_users(index)
            await self._restore_keys(index)
        else:
            report.warnings.append("users and access keys are left as a newer backup restored them")
        # A grant keeps its old volume ID, which opens nothing, until that volume is restored.
        users = UserAdmin(self._cluster, self._timeout)
        for name, found in (await users.list()).items():
            if found.volumes.keys() & new_ids.keys():
                await users.move_grants(name, new_ids)
            if not await restore_marks.is_done(self._kv, grants.PREFIX + name.encode()):
                continue
            if newest and await self._is_outdated(name, found, index, new_ids):
                report.errors.append(
                    f"user {name}: an earlier restore gave it other rights than it has in backup"
                    f" {backup.name}: correct them with `dfs user`, or restore on a new cluster"
                )
            else:
                report.users.append(name)
        for key, state in (await AccessKeyStore(self._cluster, self._timeout).list()).items():
            if state == "revoked":
                continue
            if key.id.encode() in index[records.ACCESS_KEY]:
                report.access_keys.append(key.id)
            elif newest and key.user in report.users:
                source = _source_key(index, access_keys.PREFIX + key.id.encode())
                if (await self._kv.get(source)).values:
                    report.errors.append(
                        f"access key {key.id}: an earlier restore created it, but it was revoked"
                        f" before backup {backup.name}: run `dfs user key remove {key.id}`"
                    )

    async def _is_outdated(
        self, name: str, found: grants.Grants, index: RecordIndex, new_ids: dict[bytes, bytes]
    ) -> bool:
        """Whether a user was restored from another record, and does not agree with `index`."""
        sources = (await self._kv.get(_source_key(index, grants.PREFIX + name.encode()))).values
        if not (values := index[records.USER].get(name.encode())):
            return bool(sources)
        wanted = grants.Grants.decode(values[0])
        current, saved = (
            replace(rights, volumes={new_ids.get(v, v): g for v, g in rights.volumes.items()})
            for rights in (found, wanted)
        )
        return current != saved and digest(wanted.encode()) not in sources

    async def _restore_right(self, index: RecordIndex, key: bytes, value: bytes) -> bool:
        """Like `restore_once`, and remember the record so that other backups can be compared."""
        if not ((await self._kv.get(key)).values or await restore_marks.is_done(self._kv, key)):
            source = await self._kv.get(_source_key(index, key))
            await self._kv.put(source.key, digest(value), context=source.context)
        return await restore_marks.restore_once(self._kv, key, value)

    async def _is_newest_access(self, backup: StoredBackup, index: RecordIndex) -> bool:
        """Record the time of these access rights, unless later ones have been restored."""
        (origin,) = index[records.ORIGIN]
        entry = await self._kv.get(restore_marks.PREFIX + f"access/{origin.hex()}".encode())
        if any(int(value) > backup.time for value in entry.values):
            return False
        await self._kv.put(entry.key, b"%d" % backup.time, context=entry.context)
        return True

    async def _restore_users(self, index: RecordIndex) -> None:
        for name, (value,) in index[records.USER].items():
            encoded = grants.Grants.decode(value).encode()
            if not await self._restore_right(index, grants.PREFIX + name, encoded):
                self._report.errors.append(
                    f"user {name.decode()}: a different user has this name: delete it with `dfs"
                    " user revoke`"
                )

    async def _restore_keys(self, index: RecordIndex) -> None:
        keys = AccessKeyStore(self._cluster, self._timeout)
        found = index[records.ACCESS_KEY]
        for key in (access_keys.AccessKey.decode(values[0]) for values in found.values() if values):
            if key.state(await keys.grants(key.user), 0) != "revoked":
                name = access_keys.PREFIX + key.id.encode()
                await self._restore_right(index, name, key.encode())
        if omitted := sum(not values for values in found.values()):
            self._report.warnings.append(
                f"the backup is not encrypted, so it lacks {count(omitted, 'S3 access key')}:"
                " create new ones with `dfs user key add`"
            )

    async def _restore_policy(
        self, policy: BackupPolicy, origin: str, new_ids: dict[bytes, bytes]
    ) -> None:
        """The new ID differs from that in the policy's catalog, which keeps its runs out."""
        new_id = new_ids.get(bytes.fromhex(policy.volume_id), b"").hex()
        table = PolicyTable(self._cluster, timeout=self._timeout)
        now = await cluster_now(self._cluster)
        policy = replace(policy, volume_id=origin if policy.whole_cluster else new_id, created=now)
        if policy.volume_id and await table.restore(policy):
            found = await table.get(policy.name)
            if found and replace(found.readable(), created=now) == policy:
                self._report.policies.append(policy.name)
            elif found:
                self._report.warnings.append(
                    f"policy {policy.name} differs from that in the backup, and is left as it is:"
                    " check its volume, target, retention and encryption, and correct them with"
                    " `dfs backup add --replace`"
                )
        else:
            cause = "its name is taken" if policy.volume_id else "its volume is missing"
            self._report.warnings.append(f"policy {policy.name} is not restored: {cause}")


def volumes_of(backup: StoredBackup, index: RecordIndex) -> Iterable[IncludedVolume]:
    """Return the volumes of a backup.

    A rebuilt catalog has only the newest backup that is left of each volume. The records tell what
    is missing or outdated, but the catalog wins with a later backup, whose records may be lost.
    """
    if backup.checksum or (recorded := included_volumes(index)) is None:
        return backup.volumes
    found = {volume.folder: volume for volume in recorded}
    for volume in (v for v in backup.volumes if v.backup):
        if volume.folder not in found or volume.backup > found[volume.folder].backup:
            found[volume.folder] = volume
    return found.values()


def _source_key(index: RecordIndex, key: bytes) -> bytes:
    """Return the key of the digest of the record that `key` got from the cluster of `index`."""
    (origin,) = index[records.ORIGIN]
    return restore_marks.PREFIX + f"source/{origin.hex()}/".encode() + key
