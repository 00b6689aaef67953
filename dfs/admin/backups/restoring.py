"""Restores a chain of backups as a new volume.

The final state of the chain is written into a staging volume, which gets the requested name at the
end. A volume with that name is therefore always complete, and an existing one is never changed.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import Chain, StoredBackup
from dfs.admin.backups.contents import SILENT, BackupReader, ByteProgress, missing_data
from dfs.admin.backups.final_state import write_final_state
from dfs.admin.backups.locking import locked
from dfs.admin.backups.rebuilding import load_catalog
from dfs.admin.backups.salvage.state import FileLoss
from dfs.admin.backups.salvage.writing import salvage_chain
from dfs.base.formatting import count
from dfs.client.backup.following import ReceiveRecord
from dfs.client.backup.increment import discard_staging, staging_name
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks
from dfs.client.registry import CREATED, PENDING, RECEIVING, Registry, VolumeInfo, check_name
from dfs.client.snapshots import delete_snapshot, list_snapshots
from dfs.errors import AlreadyExists, Corrupt, NotFound, VolumeNotFound, WrongVersion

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
    the chain expires in the meantime, and the errors of the store and the cluster.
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


async def stage_chain(
    volumes: Registry,
    name: str,
    store: ObjectStore,
    chain: Chain,
    make_chunks: MakeChunks,
    identities: AgeIdentities,
    *,
    by: str,
    progress: ByteProgress,
) -> str:
    """Like `restore_chain`, but only fill the staging volume, and return any damage instead.

    The caller holds the lock of the volume `name`.
    """
    for backup in chain:
        identities.check(backup.recipients, f"backup {backup.name}")
    restore = _ChainRestore(volumes, name, store, chain, make_chunks, identities, by, progress)
    existing = {info.name: info for info in await volumes.list()}
    return await restore.receive_all(existing.get(restore.staging))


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
        chain = self.chain
        progress = _progress_of(begun, chain)
        if progress is _Staging.COMPLETE:
            for state in await list_snapshots(self.volumes, self.staging):  # COMPAT(0.6)
                if state.name != chain[-1].name:
                    await delete_snapshot(self.volumes, self.staging, state.name)
            await discard_staging(self.volumes, self.staging)
            return ""
        for backup in chain:
            if problem := await missing_data(self.store, backup):
                return f"backup {backup.name} is damaged: {problem}"
            if backup.lost or not backup.checksum:
                return f"backup {backup.name} {'is partial' if backup.lost else 'has no checksum'}"
        self.progress.expect(sum(backup.size for backup in chain))
        try:
            if begun is not None and progress is _Staging.OTHER_STATE:
                await self._require_same_source(begun)
                await self._discard()
            await write_final_state(
                self.volumes,
                self.staging,
                self.store,
                chain,
                self.make_chunks,
                self.identities,
                by=self.by,
                final_name=self.name,
                progress=self.progress,
            )
        except (Corrupt, WrongVersion) as e:  # The catalog's version covers that of streams.
            return str(e).partition("; ")[0]
        return ""

    async def _require_same_source(self, begun: VolumeInfo) -> None:
        """Raise `AlreadyExists` unless the staging volume is a copy of the backed-up volume."""
        head = await BackupReader(self.store, self.chain[-1], SILENT).stream(self.identities).head()
        if begun.params["salt"] != head.salt:
            raise _not_ours(begun)

    async def _discard(self) -> None:
        await discard_staging(self.volumes, self.staging)  # COMPAT(0.6): its unfinished increment
        with suppress(VolumeNotFound):
            await self.volumes.delete(self.staging, force=True, by=self.by)

    async def salvage(self, warn: Callable[[str], None]) -> list[FileLoss]:
        """Replace the staging volume by one with all that is intact."""
        await self._check_listed()
        await self._discard()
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


class _Staging(Enum):
    """What an interrupted restore has left in the staging volume."""

    SAME_STATE = auto()  # nothing, or a part of the state that is wanted
    COMPLETE = auto()
    OTHER_STATE = auto()


def _progress_of(staging: VolumeInfo | None, chain: Chain) -> _Staging:
    """Raises `AlreadyExists` for a volume that no restore of this chain has left."""
    if staging is None:
        return _Staging.SAME_STATE
    if staging.state != CREATED and RECEIVING in staging.params:
        is_same = staging.params[RECEIVING].hex() == chain[-1].root
        return _Staging.SAME_STATE if is_same else _Staging.OTHER_STATE
    record = ReceiveRecord.of(staging.params)
    for backup in chain:
        if (backup.name, backup.root) == (record.snapshot, record.root.hex()):
            # COMPAT(0.6): it listed each increment before it applied it.
            is_complete = backup is chain[-1] and PENDING not in staging.params
            return _Staging.COMPLETE if is_complete else _Staging.OTHER_STATE
    raise _not_ours(staging)


def _not_ours(staging: VolumeInfo) -> AlreadyExists:
    return AlreadyExists(
        f"volume {staging.name} exists, and is not an interrupted restore of this backup: restore"
        f" under another name, or run `dfs volume delete --force {staging.name}`"
    )
