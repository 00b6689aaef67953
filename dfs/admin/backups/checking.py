"""Judges the stored backups of a policy, whether it covers a volume or the whole cluster."""

from collections.abc import Callable, Sequence

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import BackupCatalog, Chain, StoredBackup, read_catalog
from dfs.admin.backups.cluster.inspection import check_cluster_backups, list_cluster_backups
from dfs.admin.backups.contents import ByteProgress
from dfs.admin.backups.inspection import BackupVerdict, check_backups, list_backups, record_verified
from dfs.admin.backups.job import MAX_ERROR
from dfs.admin.backups.rebuilding import load_catalog
from dfs.base.formatting import count, printable
from dfs.client.backup.stores import ObjectStore


async def list_all(store: ObjectStore, catalog: BackupCatalog | None = None) -> list[BackupVerdict]:
    """Judge all backups by what is known without reading them."""
    catalog = catalog or await read_catalog(store)
    judge = list_cluster_backups if catalog.whole_cluster else list_backups
    return await judge(store, catalog.chains)


async def check_and_mark(
    store: ObjectStore,
    catalog: BackupCatalog,
    chains: Sequence[Chain],
    identities: AgeIdentities,
    warn: Callable[[str], None],
    progress: ByteProgress,
    unverified: Callable[[StoredBackup], None] = lambda _: None,
) -> list[BackupVerdict]:
    """Read these chains, and mark their damaged backups in the target.

    `unverified` receives each backup that only its secret key can verify. Its mark stays as it is.
    """
    if catalog.whole_cluster:
        return await check_cluster_backups(store, chains, identities, warn, progress, unverified)
    verdicts = await check_backups(store, chains, identities, progress)
    await record_verified(store, verdicts, identities, warn, unverified)
    return verdicts


async def stored_damage(store: ObjectStore, checked: Sequence[BackupVerdict] = ()) -> str:
    """Summarize the known damage of all backups. `checked` overrides the marks in the target."""
    fresh = {verdict.backup.id: verdict for verdict in checked}
    listed = await list_all(store, await load_catalog(store))
    return describe_damage([fresh.get(verdict.backup.id, verdict) for verdict in listed])


def describe_damage(verdicts: Sequence[BackupVerdict]) -> str:
    """Summarize the damaged backups, or return ""."""
    if not (damaged := [verdict for verdict in verdicts if verdict.problem]):
        return ""
    first = damaged[0]
    total = count(len(verdicts), "backup")
    text = f"damage in {len(damaged)} of {total}, first in {first.backup.name}: {first.problem}"
    return printable(text)[:MAX_ERROR]
