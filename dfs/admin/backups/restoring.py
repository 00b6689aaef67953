"""Restores a chain of backups as a new volume.

The chain is received into a staging volume, which gets the requested name at the end. A volume with
that name therefore never holds an intermediate state, and an existing volume is never changed.
"""

from typing import Any

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import Chain, read_catalog
from dfs.admin.backups.contents import SILENT, BackupReader, ByteProgress, missing_data
from dfs.admin.backups.locking import locked
from dfs.client.backup.following import ReceiveRecord
from dfs.client.backup.increment import discard_staging, staging_name
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks, receive
from dfs.client.registry import CREATED, Registry, VolumeInfo, check_name
from dfs.client.snapshots import delete_snapshot, list_snapshots
from dfs.errors import AlreadyExists, Corrupt, NotFound

SUFFIX = ".restoring"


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
    params: dict[str, Any] | None = None,
) -> None:
    """Create the volume `name` from the last backup of `chain`, or resume doing so.

    The volume gets the registry parameters `params` together with its name.
    Raises `AlreadyExists`, `Corrupt`, `Forbidden` without the key, `NotFound` if the chain
    expires in the meantime, and the errors of `receive`.
    """
    check_name(name)
    for index, backup in enumerate(chain):
        identities.check(backup.recipients, f"backup {backup.name}")
        if problem := await missing_data(store, backup):
            raise Corrupt(f"backup {backup.name} is damaged: {problem}; {_advice(chain, index)}")
    staging = staging_name(name, SUFFIX)
    async with locked(volumes, f"volume {name}"):
        existing = {info.name: info for info in await volumes.list()}
        if name in existing:
            raise AlreadyExists(f"volume {name} exists: restore the backup under another name")
        first = _resume_at(existing.get(staging), chain)
        progress.expect(sum(backup.size for backup in chain[first:]))
        for index, backup in enumerate(chain[first:], first):
            reader = BackupReader(store, backup, progress)
            try:
                stream = reader.stream(identities)
                got = await receive(volumes, staging, stream, make_chunks, by=by, final_name=name)
                reader.check_root(got.root)
            except Corrupt as e:
                if backup not in (await read_catalog(store)).backups:
                    raise NotFound(
                        f"backup {backup.name} expired during the restore: raise the policy's"
                        " --keep, and restore a newer backup"
                    ) from e
                raise Corrupt(f"{e}; {_advice(chain, index)}") from e
            if backup.base and got.history is not None:
                await volumes.update_params(staging, {"history": got.history})
        await discard_staging(volumes, staging)  # of a later increment that could not be read
        for state in await list_snapshots(volumes, staging):
            if state.name != chain[-1].name:
                await delete_snapshot(volumes, staging, state.name)
        await volumes.rename(staging, name, params or {})


def _resume_at(staging: VolumeInfo | None, chain: Chain) -> int:
    """Return the index of the first backup to receive."""
    if staging is None or staging.state != CREATED:
        return 0
    record = ReceiveRecord.of(staging.params)
    for index, backup in enumerate(chain):
        if (backup.name, backup.root) == (record.snapshot, record.root.hex()):
            return max(index, 1)  # An increment may have arrived without being applied.
    raise AlreadyExists(
        f"volume {staging.name} exists, and is not an interrupted restore of this backup: restore"
        f" under another name, or run `dfs volume delete --force {staging.name}`"
    )


def _advice(chain: Chain, damaged: int) -> str:
    if damaged:
        return f"restore the backup before it with --at {chain[damaged - 1].name}"
    return "find an intact backup with `dfs backup check`, and restore it with --at"
