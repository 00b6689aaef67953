"""Finds the backups of a claim in the folder of a cluster policy.

Only the records of a backup, which may be encrypted, say which claims a volume has had. The catalog
lists the volumes of each backup, so records are read only where an unknown volume appears.
"""

from collections.abc import Iterable
from math import inf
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
from dfs.csi.restores.annotations import USE_OLDER
from dfs.csi.restores.tenures import Tenure, all_tenures, is_state_of, newest_first, tenures_of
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
    described_at: float  # ns; a later backup of it may have the data of an unknown claim

    def has_state_of(self, claim: str, backup: StoredBackup) -> bool:
        return backup.time <= self.described_at and is_state_of(self.tenures, claim, backup.time)


class ClaimBackups:
    """The backups of one cluster policy, by claim. Use `read`."""

    def __init__(
        self, store: ObjectStore, catalog: BackupCatalog, keys: AgeIdentities, cluster: str
    ) -> None:
        self._store = store
        self._catalog = catalog
        self._keys = keys
        self._cluster = cluster
        self._known: dict[str, _KnownVolume] = {}  # by ID
        self.cluster_names: set[str] = set()  # of the Kubernetes clusters whose claims it has
        self._unreadable: dict[StoredBackup, DfsError] = {}  # whose records were needed

    @classmethod
    async def read(
        cls, store: ObjectStore, keys: AgeIdentities, present: Iterable[VolumeInfo], cluster: str
    ) -> ClaimBackups:
        """Read a folder for the dfs with these volumes, and the Kubernetes with this name."""
        catalog = await load_catalog(store, keys)
        if not catalog.whole_cluster:
            raise InvalidArgument(
                f"{store.location} has the backups of one volume, which do not name its claim: use"
                " a policy with --all"
            )
        backups = cls(store, catalog, keys, cluster)
        await backups._identify({info.volume_id.hex(): info for info in present})
        return backups

    @property
    def is_empty(self) -> bool:
        """Whether the policy has yet to complete a backup."""
        return not self._catalog.backups

    async def _identify(self, present: dict[str, VolumeInfo]) -> None:
        for backup in reversed(self._catalog.backups):
            for volume in (v for v in backup.volumes if v.volume_id in present):
                self._add(volume, present[volume.volume_id].params, inf)
            if all(volume.volume_id in self._known for volume in backup.volumes):
                continue
            try:
                volumes = await _read_volumes(self._store, backup, self._keys)
            except (Corrupt, Forbidden) as e:
                self._unreadable[backup] = e
                continue
            for key, (name, params) in volumes.items():
                # A rebuilt catalog may lack the time.
                self._add(
                    IncludedVolume(name.decode(), key.hex()), unpack(params), backup.time or inf
                )

    def _add(self, volume: IncludedVolume, params: VolumeParams, described_at: float) -> None:
        self.cluster_names |= {tenure.cluster for tenure in all_tenures(volume.name, params)}
        record = own_record(volume.name, params)
        tenures = tenures_of(volume.name, params, self._cluster)
        found = _KnownVolume(volume, record, tenures, described_at)
        self._known.setdefault(volume.volume_id, found)

    def records_of(self, claim: str) -> list[CsiRecord]:
        """Return the records of the volumes that a claim is known to have had."""
        return [known.record for known in self._volumes_of(claim, None)]

    async def until(self, claim: str, moment: int | None) -> VolumeBackup | None:
        """Return the last backup of a claim until a time, or of all. Raises `DfsError`."""
        for known in self._volumes_of(claim, moment):
            folder, chains = await self._chains_of(known)
            for chain in reversed(chains):
                is_early = moment is None or 0 < chain[-1].time <= moment
                if is_early and known.has_state_of(claim, chain[-1]):
                    self._require_readable(chain[-1].time, moment)
                    return VolumeBackup(folder, chain)
            if not chains and moment is None:
                self._require_no_failure(known)
        self._require_readable(-1, moment)
        return None

    async def named(self, claim: str, name: str) -> VolumeBackup | None:
        """Return the backup of a claim that has this name, or is part of the cluster's that has."""
        whole = [backup for backup in self._catalog.backups if backup.name == name]
        for known in self._volumes_of(claim, None):
            folder, chains = await self._chains_of(known)
            ids = {included.backup for backup in whole if (included := _included(backup, known))}
            for chain in chains:
                is_named = chain[-1].id in ids if whole else chain[-1].name == name
                if is_named and known.has_state_of(claim, chain[-1]):
                    return VolumeBackup(folder, chain)
        self._require_readable(-1, None)
        return None

    def _volumes_of(self, claim: str, moment: int | None) -> list[_KnownVolume]:
        tenures = {key: known.tenures for key, known in self._known.items()}
        return [self._known[key] for key in newest_first(tenures, claim, moment)]

    def _require_readable(self, after: int, until: int | None) -> None:
        """Raise if a backup of this period may have data of the claim that cannot be found."""
        for backup, cause in self._unreadable.items():
            if after < backup.time and (until is None or backup.time <= until):
                if isinstance(cause, Forbidden):
                    raise cause
                raise Corrupt(f"{cause}, so it is not known which claims it has: {USE_OLDER}")

    def _require_no_failure(self, known: _KnownVolume) -> None:
        for backup in self._catalog.backups:
            if any(volume.folder == known.volume.folder for volume in backup.failed_volumes):
                raise NotFound(
                    f"all backups of the claim's last volume, {known.volume.name}, have failed:"
                    f" {USE_OLDER}"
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
