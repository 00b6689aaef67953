"""Rebuilds a lost or damaged catalog from the folders of the backups.

The names of the parts give their order. The header of a part, or of its spare, gives the rest, and
needs the key if the backup is encrypted. Without it, a backup gets a name from its ID and no time,
and joins the chain before it: a restore finds the full backup by itself. No backup gets a checksum.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from itertools import groupby
from random import Random

from dfs.admin.backups import documents
from dfs.admin.backups.age import UNKNOWN_RECIPIENTS, AgeIdentities
from dfs.admin.backups.catalog import (
    DATA,
    GENERATION,
    MAX_PARTS,
    UNKNOWN_ROOT,
    VOLUME_FOLDER,
    BackupCatalog,
    CatalogDamaged,
    CatalogWriter,
    Chain,
    IncludedVolume,
    PartRun,
    StoredBackup,
    find_catalog,
    read_catalog,
)
from dfs.admin.backups.cluster.folders import VOLUMES, VolumeFolder
from dfs.admin.backups.salvage.reading import DamagedParts
from dfs.client.backup.format import StreamHead
from dfs.client.backup.stores import ObjectStore
from dfs.client.cluster.format_check import accepts_format_6
from dfs.client.connect import Cluster
from dfs.errors import Corrupt, NotFound, StoreFailed

_PART = re.compile(rf"(\d{{8}})\.({GENERATION.pattern})\.(dfs|dfs\.age|spare)")
_UNKNOWN = "(unknown)"
_NOT_LISTED = "the catalog was lost: restore the volume with --volume and --at"


async def load_catalog(
    store: ObjectStore,
    identities: AgeIdentities | None = None,
    warn: Callable[[str], None] = lambda _: None,
) -> BackupCatalog:
    """Read the catalog, or else rebuild it in memory. Raises as `read_catalog` without backups."""
    try:
        return await read_catalog(store)
    except Corrupt, NotFound, StoreFailed:
        rebuilt = await _rebuild(store, identities or AgeIdentities(), None)
        if not rebuilt.chains:
            raise
    warn(f"the catalog in {store.location} is lost, so only backups that have a folder are known")
    return rebuilt


async def replace_damaged_catalog(
    store: ObjectStore,
    owner: BackupCatalog,
    random: Random,
    warn: Callable[[str], None],
    cluster: Cluster | None = None,
) -> None:
    """Give a folder that is known to belong to `owner` a new catalog, if its own is lost.

    A runner does this only if its policy has already made a backup in that folder. The rebuilt
    entries have no checksum, so nothing builds on them, and they expire nothing. A runner cannot
    look into encrypted parts, so all entries count as `paged` if the owner's `cluster` allows that.
    """
    if not await _is_lost(store):
        return
    paged = cluster is not None and not owner.whole_cluster and await accepts_format_6(cluster)
    writer = await CatalogWriter.begin(store, random)
    if await _is_lost(store):  # Another runner may have been faster.
        rebuilt = await _rebuild(store, AgeIdentities(), owner.whole_cluster)
        chains = tuple(tuple(replace(b, paged=paged) for b in chain) for chain in rebuilt.chains)
        await writer.commit(replace(owner, chains=chains))
        warn(
            f"the catalog in {store.location} was lost, and is rebuilt: check the target's storage"
        )


async def _is_lost(store: ObjectStore) -> bool:
    try:
        return await find_catalog(store) is None and bool((await store.list(DATA)).folders)
    except CatalogDamaged:
        return True


async def _rebuild(
    store: ObjectStore, identities: AgeIdentities, whole_cluster: bool | None
) -> BackupCatalog:
    """If `whole_cluster` is None, the presence of volume folders shows the kind of policy."""
    ids = sorted(filter(GENERATION.fullmatch, (await store.list(DATA)).folders))
    listed = [backup for backup_id in ids if (backup := await _from_listing(store, backup_id))]
    folders = sorted(filter(VOLUME_FOLDER.fullmatch, (await store.list(VOLUMES)).folders))
    if bool(folders) if whole_cluster is None else whole_cluster:
        chains = await _cluster_chains(store, listed, folders, identities)
        return BackupCatalog(_UNKNOWN, _UNKNOWN, documents.ALL_VOLUMES, chains)
    return BackupCatalog(_UNKNOWN, _UNKNOWN, _UNKNOWN, await _chains(store, listed, identities))


async def _from_listing(store: ObjectStore, backup_id: str) -> StoredBackup | None:
    """Describe a backup by the names of its objects. Return None if it has no part or spare."""
    generations: dict[int, str] = {}  # by part; a resumed upload has replaced earlier attempts
    sizes: dict[tuple[int, str], int] = {}
    encrypted = False

    async def visit(page: dict[str, int]) -> None:
        nonlocal encrypted
        for match in filter(None, map(_PART.fullmatch, page)):
            if 0 < (number := int(match[1])) <= MAX_PARTS:
                generations[number] = max(match[2], generations.get(number, ""))
                encrypted |= match[3].endswith(".age")
                if match[3] != "spare":
                    sizes[number, match[2]] = page[match[0]]

    await store.scan(f"{DATA}/{backup_id}", visit)
    if not generations:
        return None
    # A lost part keeps its place in the list, under the generation that began the backup.
    each = (generations.get(number, backup_id) for number in range(1, max(generations) + 1))
    return StoredBackup(
        backup_id,
        f"recovered-{backup_id}",
        0,
        UNKNOWN_ROOT,
        recipients=UNKNOWN_RECIPIENTS if encrypted else (),
        parts=tuple(PartRun(generation, len([*run])) for generation, run in groupby(each)),
        size=sum(sizes.get(part, 0) for part in generations.items()),
    )


async def _chains(
    store: ObjectStore, listed: list[StoredBackup], identities: AgeIdentities
) -> tuple[Chain, ...]:
    chains: list[Chain] = []
    for found in listed:
        head = await _head(DamagedParts(store, identities), found, identities)
        backup = _described(found, head)
        if chains and (head is None or head.base is not None):
            chains[-1] += (replace(backup, base=chains[-1][-1].id),)
        else:
            chains.append((backup,))
    return tuple(chains)


async def identify(
    store: ObjectStore, backup: StoredBackup, identities: AgeIdentities
) -> StoredBackup:
    """Add the name, time and root that a catalog lacks because it was rebuilt without the key."""
    if backup.root != UNKNOWN_ROOT:
        return backup
    return _described(backup, await _head(DamagedParts(store, identities), backup, identities))


def _described(backup: StoredBackup, head: StreamHead | None) -> StoredBackup:
    if head is None:
        return backup
    return replace(backup, name=head.snapshot, time=head.time, root=head.root.hex())


async def _head(
    parts: DamagedParts, backup: StoredBackup, identities: AgeIdentities
) -> StreamHead | None:
    """Return the first readable stream header, or None if there is none or the key is missing."""
    if backup.recipients and not identities:
        return None
    for number in range(1, backup.part_count + 1):
        first, *_ = await parts.events(backup, number, await parts.read(backup, number))
        if isinstance(first, StreamHead) and first.snapshot:
            return first
    return None


async def _cluster_chains(
    store: ObjectStore, listed: list[StoredBackup], folders: list[str], identities: AgeIdentities
) -> tuple[Chain, ...]:
    """The newest backup of the cluster gets the newest one of each volume.

    A restore prefers the list of volumes in the records, which may need the key.
    """
    newest = []
    time = 0
    for folder in folders:
        name, _, volume_id = folder.rpartition(".")
        try:
            backups = (await load_catalog(VolumeFolder(store, folder), identities)).backups
        except Corrupt, NotFound:  # It has no backups.
            continue
        except StoreFailed:
            await store.list(VOLUMES)  # The failure of the whole store is no damage.
            newest.append(IncludedVolume(name, volume_id, error="its folder is unreadable"))
            continue
        if backups:
            newest.append(IncludedVolume(name, volume_id, backups[-1].id))
            time = max(time, backups[-1].time)
    unknown = tuple(replace(volume, backup="", error=_NOT_LISTED) for volume in newest)
    # The empty root identifies a backup of the cluster.
    older = [replace(backup, root="", volumes=unknown) for backup in listed[:-1]]
    last = [replace(backup, root="", time=time, volumes=tuple(newest)) for backup in listed[-1:]]
    return tuple((backup,) for backup in (*older, *last))
