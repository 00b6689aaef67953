"""Lists, selects and checks the backups of a cluster policy. This needs no cluster."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import (
    CATALOG,
    BackupCatalog,
    Chain,
    IncludedVolume,
    StoredBackup,
)
from dfs.admin.backups.cluster.folders import VOLUMES, VolumeFolder
from dfs.admin.backups.cluster.records import read_index
from dfs.admin.backups.contents import SILENT, BackupReader, ByteProgress, known_damage
from dfs.admin.backups.inspection import (
    BackupVerdict,
    check_backups,
    list_backups,
    needs_key,
    record_verified,
    select_chain,
)
from dfs.admin.backups.rebuilding import load_catalog
from dfs.client.backup.stores import ObjectStore
from dfs.errors import Corrupt, NotFound, StoreFailed, WrongVersion

_Judge = Callable[[ObjectStore, Sequence[Chain]], Awaitable[list[BackupVerdict]]]


async def list_cluster_backups(store: ObjectStore, chains: Sequence[Chain]) -> list[BackupVerdict]:
    """Like `list_backups`. The size and the problem of a backup include those of its volumes."""
    return await _with_volumes(store, await list_backups(store, chains), list_backups)


async def check_cluster_backups(
    store: ObjectStore,
    chains: Sequence[Chain],
    identities: AgeIdentities,
    warn: Callable[[str], None],
    progress: ByteProgress = SILENT,
    unverified: Callable[[StoredBackup], None] = lambda _: None,
) -> list[BackupVerdict]:
    """Read all that these backups need, and mark the damaged records and volume backups."""

    async def judge(folder: ObjectStore, needed: Sequence[Chain]) -> list[BackupVerdict]:
        verdicts = await check_backups(folder, needed, identities, progress)
        await record_verified(folder, verdicts, identities, warn, unverified)
        return verdicts

    own = [BackupVerdict(c[0], await _check_records(store, c[0], identities)) for c in chains]
    await record_verified(store, own, identities, warn, unverified)
    return await _with_volumes(store, own, judge, identities)


async def _check_records(store: ObjectStore, backup: StoredBackup, keys: AgeIdentities) -> str:
    if needs_key(backup, keys):
        return await known_damage(store, backup)
    try:
        reader = BackupReader(store, backup, SILENT)
        if backup.checksum or not keys:
            await reader.verify_checksum()
        await reader.verify_spares()
        if keys or not backup.recipients:
            await read_index(store, backup, keys)
    except Corrupt as e:
        return str(e)
    return ""


async def _with_volumes(
    store: ObjectStore,
    own: list[BackupVerdict],
    judge: _Judge,
    identities: AgeIdentities | None = None,
) -> list[BackupVerdict]:
    needed = defaultdict(set)
    for volume in (v for verdict in own for v in verdict.backup.volumes if v.backup):
        needed[volume.folder].add(volume.backup)
    judged = {}
    for folder, ids in needed.items():
        try:
            judged[folder] = await _judge_folder(
                VolumeFolder(store, folder), ids, judge, identities
            )
        except (Corrupt, StoreFailed, WrongVersion) as e:
            await store.list(CATALOG)  # The failure of the whole store is no damage.
            judged[folder] = dict.fromkeys(ids, (0, str(e)))
    verdicts = []
    for backup, problem in own:
        found = [(v.name, *judged[v.folder][v.backup]) for v in backup.volumes if v.backup]
        problems = [problem, *(f"volume {name}: {text}" for name, _, text in found if text)]
        whole = replace(backup, size=backup.size + sum(size for _, size, _ in found))
        verdicts.append(BackupVerdict(whole, "; ".join(filter(None, problems))))
    return verdicts


async def _judge_folder(
    folder: VolumeFolder, ids: set[str], judge: _Judge, identities: AgeIdentities | None
) -> dict[str, tuple[int, str]]:
    """Return the size and the problem of each of these backups."""
    chains = [
        chain[: max((n for n, backup in enumerate(chain, 1) if backup.id in ids), default=0)]
        for chain in await _chains_in(folder, identities)
    ]
    missing = dict.fromkeys(ids, (0, f"its backup is missing from {folder.location}"))
    return missing | {b.id: (b.size, problem) for b, problem in await judge(folder, chains)}


async def select_volume(
    store: ObjectStore,
    catalog: BackupCatalog,
    name: str,
    at: str | None,
    now: int,
    identities: AgeIdentities | None = None,
) -> tuple[ObjectStore, Chain]:
    """Select a backup of one volume. Raises `NotFound` or `Corrupt`.

    `at` names a backup of the cluster, or is as in `select_chain`. The volume's own catalog then
    decides, because it also has the backups of runs that failed later.
    """
    found: list[tuple[ObjectStore, Chain]] = []
    if named := [backup for backup in catalog.backups if backup.name == at]:
        found += [
            await volume_chain(store, v, identities) for v in named[0].volumes if v.name == name
        ]
    else:
        folders = (await store.list(VOLUMES)).folders
        for folder in (VolumeFolder(store, f) for f in folders if f.rpartition(".")[0] == name):
            with suppress(NotFound):  # Another volume may have had the name at that time.
                found.append(
                    (folder, select_chain(await load_catalog(folder, identities), at, now))
                )
    if not found:
        raise NotFound(
            f"{store.location} has no such backup of volume {name!r}: `dfs backup list POLICY"
            " --json` shows the volumes of each backup"
        )
    for backup in catalog.backups[-1:] if at is None else ():
        for volume in (v for v in backup.volumes if v.name == name and v.backup):
            # A rebuilt catalog would hide that it is gone.
            await volume_chain(store, volume, identities)
    return max(found, key=lambda choice: choice[1][-1].time)


async def volume_chain(
    store: ObjectStore, volume: IncludedVolume, identities: AgeIdentities | None = None
) -> tuple[VolumeFolder, Chain]:
    """Return the backups that restore a volume of a cluster backup. Raises `Corrupt`."""
    if not volume.backup:
        raise Corrupt(f"the volume has no backup: {volume.error}")
    folder = VolumeFolder(store, volume.folder)
    for chain in await _chains_in(folder, identities):
        for length, backup in enumerate(chain, 1):
            if backup.id == volume.backup:
                return folder, chain[:length]
    raise Corrupt(f"a backup is missing from {folder.location}: choose another one with --at")


async def _chains_in(folder: VolumeFolder, identities: AgeIdentities | None) -> tuple[Chain, ...]:
    try:
        return (await load_catalog(folder, identities)).chains
    except NotFound:
        return ()
