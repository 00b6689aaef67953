"""Finds the backups of a claim in the folder of a cluster policy.

Only the records of a backup, which may be encrypted, say which claims a volume has had. The catalog
lists the volumes of each backup, so records are read only where an unknown volume appears.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import BackupCatalog, Chain, IncludedVolume, StoredBackup
from dfs.admin.backups.cluster import records
from dfs.admin.backups.cluster.folders import VolumeFolder
from dfs.admin.backups.cluster.inspection import volume_chain
from dfs.admin.backups.rebuilding import load_catalog
from dfs.base.codec import unpack
from dfs.client.backup.stores import ObjectStore
from dfs.client.registry import VolumeInfo
from dfs.csi.names import CsiRecord, own_record
from dfs.csi.restores.tenures import Tenure, is_state_of, newest_first, tenures_of
from dfs.errors import Corrupt, DfsError, Forbidden, InvalidArgument, NotFound
from dfs.volume.records.params import VolumeParams


class VolumeBackup(NamedTuple):
    """What restores one state of a volume."""

    store: ObjectStore
    chain: Chain


class _KnownVolume(NamedTuple):
    volume: IncludedVolume
    record: CsiRecord
    tenures: list[Tenure]
    age: int  # the number of later backups, all of which lack the volume


class _HiddenVolume(NamedTuple):
    """A volume that only unreadable records describe."""

    age: int
    cause: DfsError


class ClaimBackups:
    """The backups of one cluster policy, by claim. Use `read`."""

    def __init__(self, store: ObjectStore, catalog: BackupCatalog, keys: AgeIdentities) -> None:
        self._store = store
        self._catalog = catalog
        self._keys = keys
        self._known: dict[str, _KnownVolume] = {}  # by ID
        self._hidden: dict[str, _HiddenVolume] = {}  # by ID

    @classmethod
    async def read(
        cls, store: ObjectStore, keys: AgeIdentities, present: Iterable[VolumeInfo]
    ) -> "ClaimBackups":
        """Read a folder for the cluster with these volumes. Raises `NotFound` if it is empty."""
        catalog = await load_catalog(store, keys)
        if not catalog.whole_cluster:
            raise InvalidArgument(
                f"{store.location} has the backups of one volume, which do not name its claim: use"
                " a policy with --all"
            )
        if not catalog.backups:
            raise NotFound(f"{store.location} has no complete backup of a cluster yet")
        backups = cls(store, catalog, keys)
        await backups._identify({info.volume_id.hex(): info for info in present})
        return backups

    async def _identify(self, present: dict[str, VolumeInfo]) -> None:
        for age, backup in enumerate(reversed(self._catalog.backups)):
            listed = [volume.volume_id for volume in backup.volumes]
            for info in filter(None, map(present.get, listed)):
                self._add(info.volume_id, info.name, info.params, age)
            if not (unknown := set(listed) - self._known.keys()):
                continue
            try:
                volumes = await _read_volumes(self._store, backup, self._keys)
            except (Corrupt, Forbidden) as e:
                self._hidden = dict.fromkeys(unknown, _HiddenVolume(age, e)) | self._hidden
                continue
            for key, (name, params) in volumes.items():
                self._add(key, name.decode(), unpack(params), age)

    def _add(self, volume_id: bytes, name: str, params: VolumeParams, age: int) -> None:
        volume = IncludedVolume(name, volume_id.hex())
        hidden = self._hidden.pop(volume.volume_id, None)
        record = own_record(name, params)
        found = _KnownVolume(
            volume, record, tenures_of(name, params), hidden.age if hidden else age
        )
        self._known.setdefault(volume.volume_id, found)

    def last_record(self, claim: str) -> CsiRecord:
        """Return the record of the last volume that a claim is known to have had, or {}."""
        return next((known.record for known in self._volumes_of(claim, None)), CsiRecord())

    async def until(self, claim: str, moment: int | None) -> VolumeBackup | None:
        """Return the last backup of a claim until a time, or of all. Raises `DfsError`."""
        for known in self._volumes_of(claim, moment):
            self._require_none_hidden(known.age)
            folder, chains = await self._chains_of(known)
            for chain in reversed(chains):
                is_early = moment is None or 0 < chain[-1].time <= moment
                if is_early and is_state_of(known.tenures, claim, chain[-1].time):
                    return VolumeBackup(folder, chain)
        self._require_none_hidden(len(self._catalog.backups))
        return None

    async def named(self, claim: str, name: str) -> VolumeBackup | None:
        """Return the backup of a claim that has this name, or is part of the cluster's that has."""
        whole = [backup for backup in self._catalog.backups if backup.name == name]
        for known in self._volumes_of(claim, None):
            folder, chains = await self._chains_of(known)
            ids = {included.backup for backup in whole if (included := _included(backup, known))}
            for chain in chains:
                is_named = chain[-1].id in ids if whole else chain[-1].name == name
                if is_named and is_state_of(known.tenures, claim, chain[-1].time):
                    return VolumeBackup(folder, chain)
        self._require_none_hidden(len(self._catalog.backups))
        return None

    def _volumes_of(self, claim: str, moment: int | None) -> list[_KnownVolume]:
        tenures = {key: known.tenures for key, known in self._known.items()}
        return [self._known[key] for key in newest_first(tenures, claim, moment)]

    def _require_none_hidden(self, age: int) -> None:
        """Raise if this or a later backup has a volume that may be the claim's."""
        for hidden in (hidden for hidden in self._hidden.values() if hidden.age <= age):
            if isinstance(hidden.cause, Forbidden):
                raise hidden.cause
            raise Corrupt(
                f"{hidden.cause}, so it is not known which claims it has: restore the volumes with"
                " `dfs backup restore --volume`"
            )

    async def _chains_of(self, known: _KnownVolume) -> tuple[VolumeFolder, list[Chain]]:
        """Return a chain for each backup of a volume, oldest first. Raises `Corrupt`."""
        folder = VolumeFolder(self._store, known.volume.folder)
        listed = [v for backup in self._catalog.backups if (v := _included(backup, known))]
        try:
            catalog = await load_catalog(folder, self._keys)
        except NotFound:
            if not listed:
                return folder, []
            raise Corrupt(f"the folder {folder.location} is missing") from None
        if listed:  # A rebuilt catalog would hide that the newest backup is gone.
            await volume_chain(self._store, listed[-1], self._keys)
        chains = [chain[: end + 1] for chain in catalog.chains for end in range(len(chain))]
        return folder, chains


def _included(backup: StoredBackup, known: _KnownVolume) -> IncludedVolume | None:
    """Return the entry of a volume in a backup of the cluster, if that has data of it."""
    return next((v for v in backup.volumes if v.backup and v.folder == known.volume.folder), None)


async def _read_volumes(
    store: ObjectStore, backup: StoredBackup, keys: AgeIdentities
) -> dict[bytes, tuple[bytes, ...]]:
    """Return the records of the volumes, which precede all others but that of the origin."""
    volumes = {}
    async for part in records.RecordReader(store, backup, keys):
        for kind, key, values in part:
            if kind == records.VOLUME:
                volumes[key] = values
            elif kind != records.ORIGIN:
                return volumes
    return volumes
