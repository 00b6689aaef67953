"""Restores a chain of backups as a new volume.

The final state of the chain is written into a staging volume, which gets the requested name at the
end. A volume with that name is therefore always complete, and an existing one is never changed.
If the user asks for the snapshots, the full backup is written, and each increment is received.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import Chain, StoredBackup
from dfs.admin.backups.contents import SILENT, BackupReader, ByteProgress, missing_data
from dfs.admin.backups.final_state import write_final_state
from dfs.admin.backups.locking import locked
from dfs.admin.backups.rebuilding import load_catalog
from dfs.admin.backups.room import LocatedChain, require_room
from dfs.admin.backups.salvage.state import FileLoss
from dfs.admin.backups.salvage.writing import salvage_chain
from dfs.base.formatting import count
from dfs.client.backup.following import ReceiveRecord
from dfs.client.backup.format import StreamHead
from dfs.client.backup.increment import discard_staging, staging_name
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks, receive
from dfs.client.registry import CREATED, PENDING, RECEIVING, Registry, VolumeInfo, check_name
from dfs.client.snapshots import delete_snapshot, list_snapshots
from dfs.errors import AlreadyExists, Corrupt, NotFound, VolumeNotFound, WrongVersion
from dfs.volume.parameters import HISTORY_PARAMS, sent_params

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
    snapshots: bool = False,
    has_room: bool = False,
) -> None:
    """Create the volume `name` from the last backup of `chain`, or resume doing so.

    The volume gets the registry parameters `params` together with its name. If a backup is damaged
    or partial, the volume gets all that is intact, and `BackupDamaged` then names the rest.
    `note_losses` gets that list, even an empty one, before the volume gets its name. With
    `snapshots`, each backup of an intact chain becomes a snapshot. `has_room` says that the caller
    has called `require_room`.
    Raises `AlreadyExists`, `Corrupt` if nothing is left, `DiskFull`, `Forbidden` without the key,
    `NotFound` if the chain expires in the meantime, and the errors of the store and the cluster.
    """
    check_name(name)
    for backup in chain:
        identities.check(backup.recipients, f"backup {backup.name}")
    restore = _ChainRestore(
        volumes, name, store, chain, make_chunks, identities, by, progress, snapshots, has_room
    )
    async with locked(volumes, f"volume {name}"):
        existing = {info.name: info for info in await volumes.list()}
        if name in existing:
            raise AlreadyExists(f"volume {name} exists: restore the backup under another name")
        losses = []
        if damage := await restore.receive_all(existing.get(restore.staging)):
            omitted = ", without the earlier snapshots" if snapshots else ""
            warn(f"{damage}; restoring all that is intact{omitted}")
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
    """Like `restore_chain`, but only fill the staging volume.

    Returns the damage if it has cost anything. The caller holds the lock of the volume `name`.
    """
    for backup in chain:
        identities.check(backup.recipients, f"backup {backup.name}")
    restore = _ChainRestore(volumes, name, store, chain, make_chunks, identities, by, progress)
    existing = {info.name: info for info in await volumes.list()}
    damage = await restore.receive_all(existing.get(restore.staging))
    try:
        return damage if damage and await restore.salvage(log.warning) else ""
    except Corrupt:  # Nothing is left.
        return damage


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
    snapshots: bool = False
    has_room: bool = False

    @property
    def staging(self) -> str:
        return staging_name(self.name, SUFFIX)

    async def receive_all(self, begun: VolumeInfo | None) -> str:
        """Fill the staging volume from intact backups, or return what is wrong with one."""
        chain = self.chain
        # These backups are merged into the first state of the volume, and the others follow it.
        merged = chain[:1] if self.snapshots else chain
        done = await self._backups_in(begun, merged)
        if done == len(chain):
            await self._drop_other_states()
            return ""
        for backup in chain:
            if problem := await missing_data(self.store, backup):
                return f"backup {backup.name} is damaged: {problem}"
            if backup.lost or not backup.checksum:
                return f"backup {backup.name} {'is partial' if backup.lost else 'has no checksum'}"
        try:
            if begun is not None and done is None:
                await self._require_same_source(begun)
                await self._discard()
            await self._require_room()
            self.progress.expect(sum(backup.size for backup in chain[done or 0 :]))
            if not done:
                await write_final_state(
                    self.volumes,
                    self.staging,
                    self.store,
                    merged,
                    self.make_chunks,
                    self.identities,
                    by=self.by,
                    final_name=self.name,
                    progress=self.progress,
                )
            if increments := chain[done or len(merged) :]:
                await self._take_history_policy()
            for backup in increments:
                await self._receive_increment(backup)
        except (Corrupt, WrongVersion) as e:  # The catalog's version covers that of streams.
            return str(e).partition("; ")[0]
        await self._drop_other_states()
        return ""

    async def _backups_in(self, staging: VolumeInfo | None, merged: Chain) -> int | None:
        """Count the backups that an interrupted restore has finished; None if it is of no use.

        Raises `AlreadyExists` for a volume that no restore of this chain has left.
        """
        if staging is None:
            return 0
        if staging.state != CREATED and RECEIVING in staging.params:
            return 0 if staging.params[RECEIVING].hex() == merged[-1].root else None
        record = ReceiveRecord.of(staging.params)
        states = [(backup.name, backup.root) for backup in self.chain]
        if (newest := (record.snapshot, record.root.hex())) not in states:
            raise _not_ours(staging)
        listed = states.index(newest) + 1
        done = listed - (PENDING in staging.params)  # An increment is listed before it is applied.
        present = {state.name for state in await list_snapshots(self.volumes, self.staging)}
        wanted = {backup.name for backup in self.chain[len(merged) - 1 : listed]}
        return done if done >= len(merged) and wanted <= present else None

    async def _require_room(self) -> None:
        if not self.has_room:
            await require_room(
                self.volumes.cluster,
                [LocatedChain(self.store, self.chain)],
                self.make_chunks,
                self.identities,
                self.progress,
                snapshots=self.snapshots,
                alternative="restore without --snapshots" if self.snapshots else "",
            )

    async def _receive_increment(self, backup: StoredBackup) -> None:
        reader = BackupReader(self.store, backup, self.progress)
        stream = reader.stream(self.identities)
        received = await receive(self.volumes, self.staging, stream, self.make_chunks, by=self.by)
        reader.check_root(received.root)

    async def _newest_head(self) -> StreamHead:
        return await BackupReader(self.store, self.chain[-1], SILENT).stream(self.identities).head()

    async def _take_history_policy(self) -> None:
        """Set the options of the newest backup that an increment does not carry over."""
        sent = sent_params((await self._newest_head()).params)
        policy = {key: sent[key] for key in HISTORY_PARAMS if key in sent}
        await self.volumes.update_params(self.staging, policy)

    async def _drop_other_states(self) -> None:
        """Delete what a restore with other options has left, or one of release 0.6."""
        wanted = {backup.name for backup in (self.chain if self.snapshots else self.chain[-1:])}
        for state in await list_snapshots(self.volumes, self.staging):
            if state.name not in wanted:
                await delete_snapshot(self.volumes, self.staging, state.name)
        await discard_staging(self.volumes, self.staging)

    async def _require_same_source(self, begun: VolumeInfo) -> None:
        """Raise `AlreadyExists` unless the staging volume is a copy of the backed-up volume."""
        if begun.params["salt"] != (await self._newest_head()).salt:
            raise _not_ours(begun)

    async def _discard(self) -> None:
        await discard_staging(self.volumes, self.staging)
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


def _not_ours(staging: VolumeInfo) -> AlreadyExists:
    return AlreadyExists(
        f"volume {staging.name} exists, and is not an interrupted restore of this backup: restore"
        f" under another name, or run `dfs volume delete --force {staging.name}`"
    )
