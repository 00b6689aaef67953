"""Finds the backups of a claim in the folder of a cluster policy.

Only the records of a backup, which may be encrypted, say which claim a volume belongs to. The
catalog lists the volumes of each backup, so records are read only where an unknown volume appears.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import BackupCatalog, Chain, IncludedVolume, StoredBackup
from dfs.admin.backups.cluster import records
from dfs.admin.backups.cluster.folders import VolumeFolder
from dfs.admin.backups.cluster.inspection import volume_chain
from dfs.admin.backups.inspection import select_chain
from dfs.admin.backups.rebuilding import load_catalog
from dfs.base.codec import unpack
from dfs.client.backup.stores import ObjectStore
from dfs.client.history import timespec
from dfs.client.registry import VolumeInfo
from dfs.csi.names import CsiRecord, own_record, owning_claim
from dfs.csi.restores.annotations import BACKUP, NO_BACKUP
from dfs.errors import Corrupt, InvalidArgument, NotFound
from dfs.volume.lineage import VolumeLineage
from dfs.volume.records.params import VolumeParams


class BackedUpVolume(NamedTuple):
    """A volume that backups of a cluster know."""

    volume: IncludedVolume
    record: CsiRecord
    age: int  # the number of later backups, all of which lack the volume
    created: int  # ns
    is_lost: bool  # whether another cluster still had it in its last backup


class VolumeBackup(NamedTuple):
    """What restores one state of a volume."""

    store: ObjectStore
    chain: Chain


class ClaimBackups:
    """The backups of one cluster policy, by claim. Use `read`."""

    def __init__(self, store: ObjectStore, catalog: BackupCatalog, keys: AgeIdentities) -> None:
        self._store = store
        self._catalog = catalog
        self._keys = keys
        self._volumes: dict[str, BackedUpVolume] = {}  # by ID

    @classmethod
    async def read(
        cls, store: ObjectStore, keys: AgeIdentities, origin: str, present: Iterable[VolumeInfo]
    ) -> "ClaimBackups":
        """Read a folder for the cluster with this origin ID and these volumes.

        Raises `NotFound` without a catalog, `Forbidden` without the key, and `Corrupt` if damage
        hides the claim of any volume.
        """
        catalog = await load_catalog(store, keys)
        if not catalog.whole_cluster:
            raise InvalidArgument(
                f"{store.location} has the backups of one volume, which do not name its claim: use"
                " a policy with --all"
            )
        backups = cls(store, catalog, keys)
        await backups._identify(origin, {info.volume_id.hex(): info for info in present})
        return backups

    async def _identify(self, origin: str, present: dict[str, VolumeInfo]) -> None:
        seen_origins = {origin}
        hidden: dict[str, Corrupt] = {}  # by the ID of a volume
        for age, backup in enumerate(reversed(self._catalog.backups)):
            listed = [volume.volume_id for volume in backup.volumes]
            for info in filter(None, map(present.get, listed)):
                self._add(info.volume_id, info.name, info.params, age, is_lost=False)
            if all(volume_id in self._volumes for volume_id in listed):
                continue
            try:
                maker, volumes = await _read_volumes(self._store, backup, self._keys)
            except Corrupt as e:
                hidden = dict.fromkeys(listed, e) | hidden
                continue
            is_lost = maker not in seen_origins
            for key, (name, params) in volumes.items():
                self._add(key, name.decode(), unpack(params), age, is_lost=is_lost)
            seen_origins.add(maker)
        for volume_id, error in hidden.items():
            if volume_id not in self._volumes:
                raise Corrupt(
                    f"{error}, so it is not known which claims it has: restore the volumes with"
                    " `dfs backup restore --volume`"
                )

    def _add(
        self, volume_id: bytes, name: str, params: VolumeParams, age: int, *, is_lost: bool
    ) -> None:
        volume = IncludedVolume(name, volume_id.hex())
        created = VolumeLineage.of(name, params).created
        found = BackedUpVolume(volume, own_record(name, params), age, created, is_lost)
        self._volumes.setdefault(volume.volume_id, found)

    def volumes_of(self, claim: str) -> list[BackedUpVolume]:
        """Return the volumes that the claim NAMESPACE/NAME has had, the newest first.

        A retained volume stays in the backups after its claim was deleted and created again.
        """
        found = [v for v in self._volumes.values() if owning_claim(v.record) == claim]
        return sorted(found, key=lambda volume: (volume.age, -volume.created))

    async def newest(self, volume: BackedUpVolume) -> VolumeBackup:
        """Return the newest backup of a volume. Raises `Corrupt` or `NotFound`."""
        listed = [v for b in self._catalog.backups if (v := _included(b, volume))]
        if listed:  # The volume's own catalog would hide that this backup is gone, if rebuilt.
            await volume_chain(self._store, listed[-1], self._keys)
        folder, catalog = await self._folder_of(volume)
        if not catalog.backups:
            raise NotFound(
                f"the volume {volume.volume.name} of the claim has no complete backup in"
                f" {self._store.location}: for an empty volume, set {BACKUP} to {NO_BACKUP}"
            )
        return VolumeBackup(folder, catalog.chains[-1])

    async def named(self, claim: str, name: str) -> VolumeBackup | None:
        """Return what the backup of the cluster with this name has of a claim."""
        for backup in (b for b in self._catalog.backups if b.name == name):
            for volume in self.volumes_of(claim):
                if included := _included(backup, volume):
                    return VolumeBackup(*await volume_chain(self._store, included, self._keys))
        return None

    async def at(self, claim: str, moment: int, now: int) -> VolumeBackup | None:
        """Return the last backup until `moment` of the volume that the claim had then."""
        for volume in self.volumes_of(claim):
            folder, catalog = await self._folder_of(volume)
            if any(0 < backup.time <= moment for backup in catalog.backups):
                chain = select_chain(catalog, timespec.exact_name(moment), now)
                return VolumeBackup(folder, chain)
        return None

    async def _folder_of(self, volume: BackedUpVolume) -> tuple[VolumeFolder, BackupCatalog]:
        folder = VolumeFolder(self._store, volume.volume.folder)
        try:
            return folder, await load_catalog(folder, self._keys)
        except NotFound:
            if any(_included(backup, volume) for backup in self._catalog.backups):
                raise Corrupt(f"the backups in {folder.location} are missing") from None
            return folder, BackupCatalog("", volume.volume.volume_id, volume.volume.name)


def _included(backup: StoredBackup, volume: BackedUpVolume) -> IncludedVolume | None:
    """Return the entry of a volume in a backup of the cluster, if that has data of it."""
    return next((v for v in backup.volumes if v.backup and v.folder == volume.volume.folder), None)


async def _read_volumes(
    store: ObjectStore, backup: StoredBackup, keys: AgeIdentities
) -> tuple[str, dict[bytes, tuple[bytes, ...]]]:
    """Return the origin ID and the volumes, which precede all other records of a backup."""
    origin = ""
    volumes = {}
    async for part in records.RecordReader(store, backup, keys):
        for kind, key, values in part:
            if kind == records.ORIGIN:
                origin = key.hex()
            elif kind == records.VOLUME:
                volumes[key] = values
            else:
                return origin, volumes
    return origin, volumes
