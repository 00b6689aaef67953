"""Decides which backup a task gets."""

from collections.abc import Callable

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.contents import SILENT, BackupReader
from dfs.admin.backups.policies import PolicyTable
from dfs.client.backup.following import SourceSettings
from dfs.client.backup.stores import ObjectStore
from dfs.client.registry import Registry
from dfs.csi.names import RESTORE, describe_kind
from dfs.csi.restores.annotations import BACKUP, LATEST, moment_of
from dfs.csi.restores.lookup import ClaimBackups, VolumeBackup
from dfs.csi.restores.orders import RestoreTask
from dfs.errors import DfsError, InvalidArgument, NotFound
from dfs.volume.block import fs_type_of

OpenFolder = Callable[[str], ObjectStore]


class BackupSelector:
    """Selects the backup for one task. An error never means that the claim may start empty."""

    def __init__(
        self, volumes: Registry, task: RestoreTask, open_folder: OpenFolder, keys: AgeIdentities
    ) -> None:
        self._volumes = volumes
        self._task = task
        self._open_folder = open_folder
        self._keys = keys
        self._source = task.annotations.source_claim(task.claim)

    async def select(self) -> VolumeBackup | None:
        """Return the backup, or None if the claim needs none. Raises `DfsError`."""
        found = await self._of_lost_cluster() if self._task.folder else None
        if found is None and self._task.annotations.names_backup:
            found = await self._requested()
        if found is not None:
            await self._check_kind(found)
        return found

    async def _of_lost_cluster(self) -> VolumeBackup | None:
        """Return what the claim last had, unless it now asks for something else.

        A source that the lost claim had too named its first contents, which are outdated.
        """
        task = self._task
        backups = await self._read(task.folder)
        if backups.is_empty:
            raise NotFound(f"{task.folder} has no complete backup of a cluster")
        if backups.cluster_names and task.cluster not in backups.cluster_names:
            raise NotFound(
                f"{task.folder} has no claims of a Kubernetes cluster with the name"
                f" {task.cluster!r}: set the Helm value clusterName as it was in the lost cluster"
            )
        had = backups.records_of(task.claim)
        asked = task.annotations.as_record()
        if asked and not any(record.get(RESTORE) == asked for record in had):
            return None
        if task.has_data_source and not any(record.get("source") for record in had):
            return None
        return await backups.until(task.claim, None)

    async def _requested(self) -> VolumeBackup:
        folders = await self._folders()
        found = []
        errors = []
        for folder in folders:
            try:
                if (backup := await self._requested_in(await self._read(folder))) is not None:
                    found.append(backup)
            except DfsError as e:
                errors.append(e)
        # The folder that has failed may have a later backup, unless the claim names one.
        if errors and not (found and self._is_name()):
            raise errors[0]
        if not found:
            raise NotFound(
                f"claim {self._source} has no backup for {self._task.annotations.backup!r} in"
                f" {' or '.join(folders)}: set {BACKUP} to {LATEST}, a time, or a name that `dfs"
                " backup list POLICY` shows"
            )
        return max(found, key=lambda backup: backup.chain[-1].time)

    def _is_name(self) -> bool:
        text = self._task.annotations.backup
        return text != LATEST and moment_of(text, self._task.claim_created) is None

    async def _requested_in(self, backups: ClaimBackups) -> VolumeBackup | None:
        text = self._task.annotations.backup
        if self._is_name():
            return await backups.named(self._source, text)
        moment = None if text == LATEST else moment_of(text, self._task.claim_created)
        return await backups.until(self._source, moment)

    async def _folders(self) -> list[str]:
        table = PolicyTable(self._volumes.cluster, timeout=self._volumes.session.deadline)
        policies = (status.policy for status in await table.all())
        own = [f"{p.target}/{p.name}" for p in policies if p is not None and p.whole_cluster]
        if not (folders := [*dict.fromkeys(filter(None, (*own, self._task.folder)))]):
            raise NotFound(
                "no backups of claims are known: run `dfs backup add --all`, or set the Helm value"
                " backup.restoreFrom"
            )
        return folders

    async def _read(self, folder: str) -> ClaimBackups:
        store = self._open_folder(folder)
        return await ClaimBackups.read(
            store, self._keys, await self._volumes.list(), self._task.cluster
        )

    async def _check_kind(self, found: VolumeBackup) -> None:
        """Raise `InvalidArgument` if the claim could not use the restored volume."""
        backup = found.chain[-1]
        self._keys.check(backup.recipients, f"backup {backup.name}")
        head = await BackupReader(found.store, backup, SILENT).stream(self._keys).head()
        if (block := fs_type_of(head.params)) != self._task.block:
            raise InvalidArgument(f"backup {backup.name} is of {describe_kind(block)}")
        offer = SourceSettings.of(head)
        if self._task.is_encrypted and not (offer and offer.settings.secret):
            raise InvalidArgument(
                f"backup {backup.name} is of a volume that is not encrypted: use a class without"
                " the parameter encrypt"
            )
