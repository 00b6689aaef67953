"""Restores a chain of backups as a new volume.

The chain is received into a staging volume, which gets the requested name at the end. A volume with
that name therefore never holds an intermediate state, and an existing volume is never changed.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import Chain, StoredBackup
from dfs.admin.backups.contents import SILENT, BackupReader, ByteProgress, missing_data
from dfs.admin.backups.locking import locked
from dfs.admin.backups.rebuilding import load_catalog
from dfs.admin.backups.salvage.state import FileLoss
from dfs.admin.backups.salvage.writing import salvage_chain
from dfs.base.formatting import count
from dfs.client.backup.following import ReceiveRecord
from dfs.client.backup.increment import discard_staging, staging_name
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks, receive
from dfs.client.registry import CREATED, RECEIVING, Registry, VolumeInfo, check_name
from dfs.client.snapshots import delete_snapshot, list_snapshots
from dfs.errors import AlreadyExists, Corrupt, NotFound, VolumeNotFound, WrongVersion
from dfs.volume.history_budget import BUDGET
from dfs.volume.retention import MINIMUM

log = logging.getLogger("dfs.backup")

SUFFIX = ".restoring"


class BackupDamaged(Corrupt):
    """A volume was restored, but `losses` are not as they were."""

    def __init__(self, volume: str, backup: StoredBackup, losses: list[FileLoss]) -> None:
        super().__init__(
            f"volume {volume} has all that is intact of backup {backup.name}, but"
            f" {count(len(losses), 'file')} could not be restored as before: take these from"
            " another backup with --at"
        )
        self.losses = losses


async def restore_chain(
    volumes: Registry,
    name: str,
    store: ObjectStore,
    chain: Chain,
    make_chunks: MakeChunks,
    identities: AgeIdentities,
    *,
    by: str = "",
    progress: ByteProgress = SILENT,
    params: Mapping[str, object] | None = None,
    warn: Callable[[str], None] = log.warning,
    note_losses: Callable[[list[FileLoss]], Awaitable[None]] | None = None,
) -> None:
    """Create the volume `name` from the last backup of `chain`, or resume doing so.

    The volume gets the registry parameters `params` together with its name. If a backup is damaged
    or partial, the volume gets all that is intact, and `BackupDamaged` then names the rest.
    `note_losses` gets that list, even an empty one, before the volume gets its name.
    Raises `AlreadyExists`, `Corrupt` if nothing is left, `Forbidden` without the key, `NotFound` if
    the chain expires in the meantime, and the errors of `receive`.
    """
    check_name(name)
    for backup in chain:
        identities.check(backup.recipients, f"backup {backup.name}")
    restore = _ChainRestore(volumes, name, store, chain, make_chunks, identities, by, progress)
    async with locked(volumes, f"volume {name}"):
        existing = {info.name: info for info in await volumes.list()}
        if name in existing:
            raise AlreadyExists(f"volume {name} exists: restore the backup under another name")
        losses = []
        if damage := await restore.receive_all(existing.get(restore.staging)):
            warn(f"{damage}; restoring all that is intact")
            losses = await restore.salvage(warn)
        if note_losses is not None:
            await note_losses(losses)
        await volumes.rename(restore.staging, name, params or {})
    if losses:
        raise BackupDamaged(name, chain[-1], losses)


@dataclass(slots=True)
class _ChainRestore:
    volumes: Registry
    name: str
    store: ObjectStore
    chain: Chain
    make_chunks: MakeChunks
    identities: AgeIdentities
    by: str
    progress: ByteProgress

    @property
    def staging(self) -> str:
        return staging_name(self.name, SUFFIX)

    async def receive_all(self, begun: VolumeInfo | None) -> str:
        """Fill the staging volume from intact backups, or return what is wrong with one."""
        volumes = self.volumes
        staging = self.staging
        chain = self.chain
        first = _resume_at(begun, chain)
        for backup in chain:
            if problem := await missing_data(self.store, backup):
                return f"backup {backup.name} is damaged: {problem}"
            if backup.lost or not backup.checksum:
                return f"backup {backup.name} {'is partial' if backup.lost else 'has no checksum'}"
        self.progress.expect(sum(backup.size for backup in chain[first:]))
        for backup in chain[first:]:
            reader = BackupReader(self.store, backup, self.progress)
            try:
                stream = reader.stream(self.identities)
                got = await receive(
                    volumes, staging, stream, self.make_chunks, by=self.by, final_name=self.name
                )
                reader.check_root(got.root)
            except (Corrupt, WrongVersion) as e:  # The catalog's version covers that of streams.
                return str(e).partition("; ")[0]
            if backup.base and got.history is not None:
                await volumes.update_params(staging, {"history": got.history})
            if backup.base and got.history_minimum is not None:
                await volumes.update_params(staging, {MINIMUM: got.history_minimum})
            if backup.base and got.history_budget is not None:
                await volumes.update_params(staging, {BUDGET: got.history_budget})
        await discard_staging(volumes, staging)  # of a later increment that could not be read
        for state in await list_snapshots(volumes, staging):
            if state.name != chain[-1].name:
                await delete_snapshot(volumes, staging, state.name)
        return ""

    async def salvage(self, warn: Callable[[str], None]) -> list[FileLoss]:
        """Replace the staging volume by one with all that is intact."""
        await self._check_listed()
        await discard_staging(self.volumes, self.staging)
        with suppress(VolumeNotFound):
            await self.volumes.delete(self.staging, force=True, by=self.by)
        losses = await salvage_chain(
            self.volumes,
            self.staging,
            self.store,
            self.chain,
            self.make_chunks,
            self.identities,
            by=self.by,
            final_name=self.name,
            progress=self.progress,
            warn=warn,
        )
        if losses:
            await self._check_listed()
        return losses

    async def _check_listed(self) -> None:
        newest = self.chain[-1]
        if all(backup.id != newest.id for backup in (await load_catalog(self.store)).backups):
            raise NotFound(
                f"backup {newest.name} expired during the restore: raise the policy's --keep, and"
                " restore a newer backup"
            )


def _resume_at(staging: VolumeInfo | None, chain: Chain) -> int:
    """Return the index of the first backup to receive."""
    if staging is None or (staging.state != CREATED and RECEIVING in staging.params):
        return 0
    record = ReceiveRecord.of(staging.params)
    for index, backup in enumerate(chain):
        if (backup.name, backup.root) == (record.snapshot, record.root.hex()):
            return max(index, 1)  # An increment may have arrived without being applied.
    raise AlreadyExists(
        f"volume {staging.name} exists, and is not an interrupted restore of this backup: restore"
        f" under another name, or run `dfs volume delete --force {staging.name}`"
    )
