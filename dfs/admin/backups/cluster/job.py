"""Makes one backup of the cluster: first of each volume, and then of the cluster's records.

A volume's job keeps every backup that the policy's catalog names, and its newest one, which a
successor may reuse. It checks the policy's generation after it has begun the volume's, so it
never acts on an outdated list. A backup of the cluster reuses that of a volume only if no earlier
one names it. A folder is erased only after a commit that does not name it, and only if its volume
no longer exists.

The *records* are everything but the contents of volumes (`records.py`). Each volume has a folder
with its own catalog. In the policy's catalog, every chain is a single backup of the cluster, which
names a backup in each such folder. A *generation* is one runner's right to change a catalog
(`../catalog.py`), and a *successor* is a runner that has begun a later one.
"""

import logging
from collections.abc import Collection
from dataclasses import dataclass, replace

import trio

from dfs.admin.backups.catalog import (
    PARTIAL,
    VOLUME_FOLDER,
    BackupCatalog,
    CatalogWriter,
    Chain,
    IncludedVolume,
    StoredBackup,
    find_catalog,
)
from dfs.admin.backups.cluster.capture import capture, is_covered
from dfs.admin.backups.cluster.folders import VOLUMES, VolumeFolder
from dfs.admin.backups.cluster.inspection import list_cluster_backups
from dfs.admin.backups.cluster.records import RecordWriter
from dfs.admin.backups.contents import (
    SILENT,
    BackupReader,
    ByteProgress,
    known_damage,
    usable_length,
)
from dfs.admin.backups.job import (
    RunOutcome,
    back_up,
    describe_error,
    owned_catalog,
    retained,
    with_ascending_times,
)
from dfs.admin.backups.policies import BackupPolicy, RunRecord
from dfs.admin.backups.rebuilding import replace_damaged_catalog
from dfs.admin.backups.snapshots import PolicySnapshots, backup_name, delete_own_snapshots
from dfs.base.formatting import count
from dfs.client.backup.target import MakeChunks
from dfs.client.cluster.agreed_time import cluster_now, date_now
from dfs.client.registry import Registry
from dfs.errors import DfsError

log = logging.getLogger("dfs.backup")


class BackupIncomplete(DfsError):
    """A backup of the cluster was stored, but it lacks the current state of some volumes."""


@dataclass(slots=True)
class ClusterBackupJob:
    """One run of a cluster policy. `force` and `full` are as in `BackupRunner.run`."""

    volumes: Registry
    policy: BackupPolicy
    writer: CatalogWriter
    catalog: BackupCatalog
    make_chunks: MakeChunks
    outcome: RunOutcome
    progress: ByteProgress
    force: bool
    full: bool
    now: int = 0  # the cluster's time when the run began
    amends: bool = False  # whether it retries the failed volumes of this period's backup

    async def run(self, jobs: int) -> None:
        """Back up `jobs` volumes at a time. Raises `BackupIncomplete` at the end if any failed."""
        self.now = await cluster_now(self.volumes.cluster)
        await self._settle(self.catalog.chains)
        last = self.catalog.backups[-1] if self.catalog.chains else None
        before = {volume.folder: volume for volume in last.volumes} if last else {}
        # A failed policy runs every few minutes. Its retries amend the backup of the period,
        # because new backups would soon expire all older ones.
        amends = last is not None and bool(last.failed_volumes) and self._is_current(last)
        self.amends, existing = amends, await self._existing()
        wanted = {f: v for f, v in (existing | before).items() if amends or f in existing}
        included = await self._back_up_volumes(wanted.values(), jobs)
        failed = [volume for volume in included if volume.error]
        unchanged = amends and failed and _results(included) == _results(before.values())
        if not unchanged or await known_damage(self.writer.store, self.catalog.backups[-1]):
            backup = await self._store_records(included)
            # An amended backup takes the place of the last one.
            chains = *self.catalog.chains[: -1 if amends else None], (backup,)
            await self._settle(with_ascending_times(chains))
        if failed:
            causes = "; ".join(f"{volume.name}: {volume.error}" for volume in failed)
            raise BackupIncomplete(
                f"{len(failed)} of {count(len(included), 'volume')} could not be backed up:"
                f" {causes}"
            )
        self.outcome.result = "cluster"

    def _is_current(self, backup: StoredBackup) -> bool:
        """Whether this cluster has made the backup in the present period, with the present keys."""
        record = RunRecord(started=backup.time, finished=backup.time)
        return not (
            self.force
            or backup.time < self.policy.created
            or backup.recipients != self.policy.recipients
            or self.policy.is_due(record, self.now)
        )

    def _is_of_this_run(self, backup: StoredBackup) -> bool:
        """Whether an earlier attempt at this backup of the cluster has made that of a volume."""
        finished = self.catalog.backups[: -1 if self.amends else None]
        used = any(volume.backup == backup.id for other in finished for volume in other.volumes)
        return not used and self._is_current(backup)

    async def _existing(self) -> dict[str, IncludedVolume]:
        infos = filter(is_covered, await self.volumes.list())
        return {v.folder: v for v in (IncludedVolume(i.name, i.volume_id.hex()) for i in infos)}

    async def _back_up_volumes(
        self, wanted: Collection[IncludedVolume], jobs: int
    ) -> tuple[IncludedVolume, ...]:
        # Volumes that failed before go last, because each of them may wait for a timeout.
        queue = iter(sorted(wanted, key=lambda volume: bool(volume.error)))
        done: list[IncludedVolume] = []

        async def work() -> None:
            for volume in queue:
                try:
                    done.append(await self._back_up(volume))
                except Exception as e:  # Even a bug must not stop the other volumes.
                    log.exception("the backup of volume %s failed", volume.name)
                    done.append(replace(volume, error=describe_error(e)))

        async with trio.open_nursery() as nursery:
            for _ in range(jobs):
                nursery.start_soon(work)
        existing = await self._existing()  # A volume that was deleted meanwhile has not failed.
        kept = [v for v in done if v.folder in existing]
        kept += [replace(v, error="") for v in done if v.folder not in existing and v.backup]
        return tuple(sorted(kept, key=lambda volume: volume.name))

    async def _back_up(self, volume: IncludedVolume) -> IncludedVolume:
        """Give a volume an undamaged backup of this period."""
        policy = self.policy.for_volume(volume.name, volume.volume_id)
        store = VolumeFolder(self.writer.store, volume.folder)
        random = self.volumes.cluster.random

        def warn(text: str) -> None:
            self.outcome.warnings.append(f"volume {volume.name}: {text}")

        async def pinned(catalog: BackupCatalog) -> set[str]:
            await self.writer.check_current()  # A successor may need other backups.
            named = (v for backup in self.catalog.backups for v in backup.volumes)
            newest = {backup.id for backup in catalog.backups[-1:]}
            return newest | {v.backup for v in named if v.volume_id == volume.volume_id}

        source = PolicySnapshots(self.volumes, policy, self.make_chunks, self.progress, warn, store)
        await source.check_volume()
        await self.writer.check_current()
        owner = BackupCatalog(source.cluster_id, policy.volume_id, policy.volume)
        await replace_damaged_catalog(store, owner, random, warn, self.volumes.cluster)
        if (catalog := await find_catalog(store)) is None:
            writer = await CatalogWriter.begin(store, random)
            await writer.commit(await owned_catalog(store, source.cluster_id, policy))
        elif catalog.chains and not volume.error:
            chain = catalog.chains[-1]
            reusable = self._is_of_this_run(chain[-1]) and not chain[-1].lost
            if reusable and await usable_length(store, chain) == len(chain):
                return replace(volume, backup=chain[-1].id)
        has_current = any(map(self._is_current, catalog.backups[-1:] if catalog else ()))
        # A resumed backup may have a snapshot of an earlier period, and then a new one follows.
        while True:
            outcome = RunOutcome(policy.name)
            backup = await back_up(
                policy,
                source,
                store,
                outcome,
                random=random,
                progress=self.progress,
                full=self.full,
                pinned=pinned,
                only_to_repair=self.amends and has_current,
            )
            for warning in outcome.warnings:
                warn(warning)
            self.outcome.bytes_stored += outcome.bytes_stored
            if not outcome.resumed or self._is_current(backup):
                self.outcome.unreadable += [f"{volume.name}:{path}" for path in outcome.unreadable]
                error = outcome.error
                if backup.lost:
                    error = f"{PARTIAL}: {error.partition(': ')[2]}"
                return replace(volume, backup=backup.id, error=error)

    async def _store_records(self, included: tuple[IncludedVolume, ...]) -> StoredBackup:
        policy = self.policy
        outcome = self.outcome
        now = await date_now(self.volumes.cluster)
        if policy.recipients:  # The catalog is not encrypted, and an error can name a file.
            included = tuple(replace(v, error=_without_names(v)) for v in included)
        name = backup_name(policy, self.now, {backup.name for backup in self.catalog.backups})
        # The empty root identifies a backup of the cluster.
        backup = StoredBackup(
            self.writer.generation, name, now, "", recipients=policy.recipients, volumes=included
        )
        out = RecordWriter(self.writer, backup)
        await capture(self.volumes, policy, out, outcome.warnings.append, included)
        backup = await out.finish()
        await BackupReader(self.writer.store, backup, SILENT).verify_checksum()
        outcome.name = name
        outcome.time = now
        outcome.bytes_stored += backup.size
        return backup

    async def _settle(self, chains: tuple[Chain, ...]) -> None:
        """Commit what retention keeps, and erase the deleted volumes that no backup includes."""
        store = self.writer.store
        # The folders are listed first, so that a new volume cannot look like a deleted one.
        folders = {*filter(VOLUME_FOLDER.fullmatch, (await store.list(VOLUMES)).folders)}
        deleted = folders - (await self._existing()).keys()
        kept = await retained(store, chains, self.policy.keep)
        if kept != chains:
            kept = await retained(store, chains, self.policy.keep, await self._doubtful(chains))
        needed = _last_backups_of_predecessors(chains)
        kept = tuple(chain for chain in chains if chain in kept or chain[0].id in needed)
        self.catalog = replace(self.catalog, chains=kept)
        await self.writer.commit_and_sweep(self.catalog, self.outcome.warn)
        self.outcome.expired += [chain[0].name for chain in chains if chain not in kept]
        for folder in sorted(deleted - {v.folder for b in self.catalog.backups for v in b.volumes}):
            name, _, volume_id = folder.rpartition(".")
            try:
                await delete_own_snapshots(self.volumes, self.policy.for_volume(name, volume_id))
                await VolumeFolder(store, folder).erase()
            except DfsError as e:  # Each later run tries again.
                self.outcome.warn(f"the backups of the deleted volume {name} cannot be erased: {e}")

    async def _doubtful(self, chains: tuple[Chain, ...]) -> set[str]:
        """Return the IDs of the backups that may be damaged, and thus must expire no others."""
        try:
            verdicts = await list_cluster_backups(self.writer.store, chains)
        except DfsError as e:  # The folder of one volume may hang, or refuse access.
            self.outcome.warn(f"no backup expires, because not all can be listed: {e}")
            return {chain[0].id for chain in chains}
        return {verdict.backup.id for verdict in verdicts if verdict.problem}


def _last_backups_of_predecessors(chains: tuple[Chain, ...]) -> set[str]:
    """For each volume that has no backup yet, find the newest backup with a volume of its name.

    A restored volume has a new ID, so its only backups are those of the volume that it replaces.
    """
    newest = {v.name: chain[0].id for chain in chains for v in chain[0].volumes if v.backup}
    lacking = {v.name for chain in chains[-1:] for v in chain[0].volumes if not v.backup}
    return {newest[name] for name in lacking & newest.keys()}


def _without_names(volume: IncludedVolume) -> str:
    """Return the volume's error without any file names, or "" if it has no error."""
    return PARTIAL if volume.is_partial else volume.error and "its backup failed"


def _results(volumes: Collection[IncludedVolume]) -> set[tuple[str, str, bool]]:
    return {(volume.folder, volume.backup, bool(volume.error)) for volume in volumes}
