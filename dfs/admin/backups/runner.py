"""Adds, removes and runs the backup policies of a cluster.

A policy stores its backups in a folder of its *target*, which is a directory or a bucket. A policy
without a target only makes snapshots. The lock of a policy merely avoids wasted work: a runner
protects the folder by *fencing* all earlier runners with a new generation (`catalog.py`).
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import trio

from dfs.admin.backups import targets
from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import (
    BackupCatalog,
    CatalogWriter,
    StoredBackup,
    read_catalog,
)
from dfs.admin.backups.checking import check_and_mark, describe_damage, stored_damage
from dfs.admin.backups.cluster.capture import origin_id
from dfs.admin.backups.cluster.job import BackupIncomplete, ClusterBackupJob
from dfs.admin.backups.contents import SILENT, ByteProgress
from dfs.admin.backups.documents import ALL_VOLUMES
from dfs.admin.backups.inspection import BackupVerdict
from dfs.admin.backups.job import (
    BEHIND,
    RunOutcome,
    back_up,
    begin_generation,
    describe_error,
    owned_catalog,
)
from dfs.admin.backups.locking import locked
from dfs.admin.backups.own_storage import check_target
from dfs.admin.backups.policies import (
    DAY,
    KEEP,
    SECOND,
    BackupPolicy,
    PolicySettings,
    PolicyStatus,
    PolicyTable,
    RunRecord,
)
from dfs.admin.backups.rebuilding import load_catalog, replace_damaged_catalog
from dfs.admin.backups.snapshots import PolicySnapshots, delete_own_snapshots
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.registry import Registry
from dfs.errors import AlreadyExists, Corrupt, DfsError, InUse, InvalidArgument

log = logging.getLogger("dfs.backup")  # Commands always print the log of `dfs.admin`.


class _RunOptions(NamedTuple):
    force: bool
    full: bool
    jobs: int
    only_to_repair: bool = False  # The period has its backup, which may be partial.


_Step = Callable[[BackupPolicy, RunRecord, RunOutcome], Awaitable[bool]]  # False: nothing to do


def _has_work(policy: BackupPolicy, record: RunRecord, now: int) -> bool:
    return policy.is_due(record, now) or policy.is_check_due(record, now)


class BackupRunner:
    """Works on policies, each under its lock. Any number of runners may run on any machines."""

    def __init__(
        self,
        volumes: Registry,
        make_chunks: MakeChunks,
        *,
        open_store: Callable[[str, str], ObjectStore] = targets.open_store,
        progress: ByteProgress = SILENT,
        machine: str = "",
    ) -> None:
        """`machine` is this host's name, and becomes responsible for the policies that it adds."""
        self._machine = machine
        self._volumes = volumes
        self._cluster = volumes.cluster
        self._table = PolicyTable(volumes.cluster, timeout=volumes.session.deadline)
        self._make_chunks = make_chunks
        self._open_store = open_store
        self._progress = progress

    async def add(
        self,
        policy: BackupPolicy,
        *,
        overwrite: bool = False,
        adopt: bool = False,
        warn: Callable[[str], None] = log.warning,
    ) -> None:
        """Prepare the target and store a policy.

        Raises `AlreadyExists` for a known name unless `overwrite` is set, and `WrongCluster` for a
        target that belongs to another volume unless `adopt` is set. Raises `InvalidArgument` for a
        target in the volume itself.
        """
        async with locked(self._volumes, f"policy {policy.name}"):
            status = await self._replaceable(policy.name, overwrite=overwrite)
            await self._store(policy, status.policy if status else None, warn, adopt=adopt)

    async def define(
        self,
        name: str,
        volume: str | None,
        settings: PolicySettings,
        *,
        overwrite: bool = False,
        adopt: bool = False,
        warn: Callable[[str], None] = log.warning,
    ) -> BackupPolicy:
        """Like `add`, for a volume or, with None, the cluster. Returns the stored policy.

        What `settings` leaves out keeps the value of the replaced policy, or else has its default.
        Raises `InvalidArgument` if unencrypted backups would follow encrypted ones unasked.
        """
        async with locked(self._volumes, f"policy {name}"):
            status = await self._replaceable(name, overwrite=overwrite)
            if status and status.policy is None:
                raise Corrupt(
                    f"{status.error}, so its settings cannot be kept: run `dfs backup remove"
                    f" {name}`, and add the policy with all its options"
                )
            old = status.policy if status else None
            now = await cluster_now(self._cluster)
            if volume is None:
                volume, volume_id = ALL_VOLUMES, await origin_id(self._volumes)
            else:
                volume_id = (await self._volumes.find(volume)).volume_id.hex()
            if old is None:
                defaults: PolicySettings = {"start": now - now % SECOND, "every": DAY, "keep": KEEP}
                policy = BackupPolicy(name, volume, volume_id, now, **(defaults | settings))
            else:
                policy = replace(old, volume=volume, volume_id=volume_id, created=now, **settings)
            is_new_folder = policy.target and (old is None or old.target != policy.target)
            if is_new_folder and not policy.recipients and "recipients" not in settings:
                await self._refuse_after_encrypted(policy, adopt=adopt)
            if old and old.volume_id == volume_id and not (adopt or "target" in settings):
                # The target is not named. Its disk may be unmounted, or on another machine.
                await self._table.put(policy)
            else:
                await self._store(policy, old, warn, adopt=adopt)
            if old is None or is_new_folder:
                await self._table.assign(name, self._machine)
            return policy

    async def _replaceable(self, name: str, *, overwrite: bool) -> PolicyStatus | None:
        status = await self._table.get(name)
        if status is not None and not overwrite:
            raise AlreadyExists(
                f"backup policy {name} exists: change it with --replace, or add a second policy"
                " with --name"
            )
        return status

    async def _refuse_after_encrypted(self, policy: BackupPolicy, *, adopt: bool) -> None:
        store = self._open_store(policy.target, policy.name)
        cluster_id = self._cluster.get_map().cluster_id.hex()
        backups = (await owned_catalog(store, cluster_id, policy, adopt=adopt)).backups
        if backups and backups[-1].recipients:
            raise InvalidArgument(
                f"the backups in {store.location} are encrypted, and the new ones would not be: add"
                f" --encrypt-to {backups[-1].recipients[0]}, or --no-encrypt"
            )
        for other in filter(None, (status.policy for status in await self._table.all())):
            is_twin = (other.volume_id, other.target) == (policy.volume_id, policy.target)
            if is_twin and other.recipients:
                raise InvalidArgument(
                    f"policy {other.name} encrypts the same data in this target, and policy"
                    f" {policy.name} would not: use --name {other.name} --replace to change that"
                    f" one, or add --encrypt-to {other.recipients[0]}, or --no-encrypt"
                )

    async def _store(
        self,
        policy: BackupPolicy,
        old: BackupPolicy | None,
        warn: Callable[[str], None],
        *,
        adopt: bool,
    ) -> None:
        keeps_record = await self._prepare(policy, warn, adopt=adopt) if policy.target else True
        if old and (old.volume_id, old.target) != (policy.volume_id, policy.target):
            await self._release(old)
            keeps_record = False
        if not (old and keeps_record):
            await self._table.record(policy.name, RunRecord())
        await self._table.put(policy)

    async def _prepare(
        self, policy: BackupPolicy, warn: Callable[[str], None], *, adopt: bool
    ) -> bool:
        """Make the policy the owner of its folder. Return whether the folder has backups."""
        store = self._open_store(policy.target, policy.name)
        cluster_id = self._cluster.get_map().cluster_id.hex()
        owned = partial(owned_catalog, store, cluster_id, policy, adopt=adopt)
        await owned()  # A refused command must not fence the owner's runner.
        await check_target(self._volumes, policy, store, warn)
        await store.create()
        writer = await CatalogWriter.begin(store, self._cluster.random)
        await writer.commit(catalog := await owned())
        return bool(catalog.chains)

    async def adopt(self, name: str, warn: Callable[[str], None] = log.warning) -> BackupPolicy:
        """Let a restored policy take over its folder, and make it due. Raises `NotFound`."""
        async with locked(self._volumes, f"policy {name}"):
            policy = (await self._table.find(name)).readable()
            if policy.target:
                await read_catalog(self._open_store(policy.target, name))  # Is its disk mounted?
                await self._prepare(policy, warn, adopt=True)
                policy = replace(policy, created=await cluster_now(self._cluster))
                await self._table.put(policy)
                await self._table.record(name, RunRecord())
            await self._table.assign(name, self._machine)
            return policy

    async def remove(self, name: str) -> None:
        """Remove a policy. Its backups or scheduled snapshots stay. Raises `NotFound`, `InUse`."""
        async with locked(self._volumes, f"policy {name}"):
            if policy := (await self._table.find(name)).policy:
                await self._release(policy)
            await self._table.delete(name)

    async def _release(self, policy: BackupPolicy) -> None:
        """Delete the snapshots that exist only for the sake of the next backup."""
        if policy.whole_cluster:
            for info in await self._volumes.list():
                await self._release(policy.for_volume(info.name, info.volume_id.hex()))
        elif policy.target:
            await delete_own_snapshots(self._volumes, policy)

    async def report_check(self, name: str, verdicts: Sequence[BackupVerdict]) -> None:
        """Record the result of a check of some or all backups, which health then shows.

        Damage in the newest chain also fails the policy until it has made a full backup. Raises
        `InUse` if there is something to record while the policy is running.
        """
        if not (describe_damage(verdicts) or (await self._table.find(name)).record.damage):
            return
        async with locked(self._volumes, f"policy {name}"):
            status = await self._table.find(name)
            if (policy := status.readable()).target:
                damage = await stored_damage(self._open_store(policy.target, name), verdicts)
                record = replace(status.record, damage=damage)
                await self._table.record(name, await self._end_chain(policy, record, verdicts))

    async def _end_chain(
        self, policy: BackupPolicy, record: RunRecord, verdicts: Sequence[BackupVerdict]
    ) -> RunRecord:
        """Make the next run begin a new chain if a check has found damage in the newest one."""
        catalog = await load_catalog(self._open_store(policy.target, policy.name))
        newest = {backup.id for chain in catalog.chains[-1:] for backup in chain}
        damaged = next((b for b, problem in verdicts if problem and b.id in newest), None)
        if damaged is None:
            return record
        if not policy.whole_cluster:
            # The chain ends without its base, even if the target has refused the marker.
            pending = [catalog.pending.name] if catalog.pending else []
            await delete_own_snapshots(self._volumes, policy, keep=pending)
        error = f"backup {damaged.name} failed a check, so the next run makes a full backup"
        return replace(record, error=error)

    async def run(
        self,
        names: Sequence[str] = (),
        *,
        force: bool = False,
        full: bool = False,
        jobs: int = 1,
        report: Callable[[RunOutcome], None] = lambda _: None,
    ) -> list[RunOutcome]:
        """Run those of the named policies, or of all, that are due; `jobs` of them at a time.

        A policy first makes its backup, and then checks the stored ones if that is due too.
        `force` ignores the schedule, and `full` begins new chains. The failure of a policy is part
        of its outcome. `report` receives each outcome as soon as it is known.
        """
        chosen = [await self._table.find(name) for name in dict.fromkeys(names)]
        now = await cluster_now(self._cluster)
        due = [
            status
            for status in chosen or await self._table.all()
            if force or status.policy is None or _has_work(status.policy, status.record, now)
        ]
        if not (names or force):
            due = [status for status in due if not await self._is_left_to_others(status)]
        # A policy that gets its runner killed goes last, so that it cannot starve the others.
        queue = iter(sorted(due, key=lambda status: status.record.attempted))
        outcomes: list[RunOutcome] = []

        def note(outcome: RunOutcome) -> None:
            outcomes.append(outcome)
            report(outcome)

        async def back_up_until_current(name: str, how: _RunOptions) -> None:
            while outcome := await self._locked_step(name, partial(self._run_one, how=how)):
                note(outcome)
                # A resumed backup holds an old snapshot, so a new one may still be wanted.
                if outcome.error or not outcome.resumed:
                    break

        async def work() -> None:
            for status in queue:
                await back_up_until_current(status.name, _RunOptions(force, full, jobs))
                if not (status.policy and status.policy.is_check_due(status.record, now)):
                    continue
                if checked := await self._locked_step(status.name, self._check_one):
                    note(checked)
                    if checked.result == "check" and checked.error:  # Replace what is damaged.
                        await back_up_until_current(status.name, _RunOptions(False, False, jobs))

        async with trio.open_nursery() as nursery:
            for _ in range(jobs):
                nursery.start_soon(work)
        return outcomes

    async def _is_left_to_others(self, status: PolicyStatus) -> bool:
        """Whether another machine runs the policy, and this one could only make it fail."""
        if not status.target or await self._table.machine(status.name) in ("", self._machine):
            return False
        return not await targets.is_available(status.target, status.name)

    async def _locked_step(self, name: str, step: _Step) -> RunOutcome | None:
        """Run a step under the policy's lock. Return None if it finds nothing to do."""
        outcome = RunOutcome(name)
        try:
            async with locked(self._volumes, f"policy {name}"):
                # Another command may have run, changed or removed the policy in the meantime.
                status = await self._table.get(name)
                if status is None or not await step(status.readable(), status.record, outcome):
                    return None
        except InUse as e:
            outcome.result, outcome.error = "busy", str(e)
        except DfsError as e:
            outcome.result, outcome.error = "failed", outcome.error or describe_error(e)
        return outcome

    async def _run_one(
        self, policy: BackupPolicy, record: RunRecord, outcome: RunOutcome, how: _RunOptions
    ) -> bool:
        """Execute a policy if it is due, and record the attempt and its result."""
        now = await cluster_now(self._cluster)
        if not (how.force or policy.is_due(record, now)):
            return False
        # A run that is due only because of the last run's error is a retry within the period.
        scheduled = how.force or policy.is_due(replace(record, error=""), now)
        await self._table.record(policy.name, record := replace(record, attempted=now))
        try:
            if policy.target and record.has_stored:
                await self._replace_damaged_catalog(policy, outcome)
            execute = self._back_up_cluster if policy.whole_cluster else self._execute
            await execute(policy, outcome, how._replace(only_to_repair=not scheduled))
        except InUse:  # The runner that has taken over records its own result.
            raise
        except Exception as e:  # Even a bug must show as a failure, and not stop other policies.
            log.exception("backup policy %s failed", policy.name)
            outcome.result, outcome.error = "failed", describe_error(e)
            # An incomplete backup is stored too, so `has_stored` must become true.
            if isinstance(e, BackupIncomplete) and not record.finished:
                record = replace(record, started=now)
        else:
            finished = await cluster_now(self._cluster)
            # A resumed backup counts for the period of its snapshot, which may be an earlier one.
            record = replace(record, started=min(outcome.time, now), finished=finished)
        if policy.target and (outcome.name or record.damage):
            try:  # The run may have found damage, or expired the damaged backups.
                damage = await stored_damage(self._open_store(policy.target, policy.name))
                record = replace(record, damage=damage)
            except DfsError as e:
                outcome.warn(f"the stored backups cannot be listed: {e}")
        await self._table.record(policy.name, replace(record, error=outcome.error))
        return True

    async def _check_one(
        self, policy: BackupPolicy, record: RunRecord, outcome: RunOutcome
    ) -> bool:
        """Read the stored backups if that is due, and record the result."""
        now = await cluster_now(self._cluster)
        if not policy.is_check_due(record, now):
            return False
        store = self._open_store(policy.target, policy.name)

        def unverified(_: StoredBackup) -> None:
            outcome.warn(
                "encrypted backups whose catalog was lost are not verified: run `dfs backup check"
                f" {policy.name} --identity FILE`"
            )

        try:
            catalog = await read_catalog(store)
            verdicts = await check_and_mark(
                store,
                catalog,
                catalog.chains,
                AgeIdentities(),
                outcome.warn,
                self._progress,
                unverified,
            )
        except DfsError as e:
            # The check stays due. `record.error` would not do, because it makes a backup due too.
            damage = record.damage or f"the backups cannot be checked: {describe_error(e)}"
            await self._table.record(policy.name, replace(record, damage=damage))
            raise
        outcome.result, outcome.error = "check", describe_damage(verdicts)
        outcome.bytes_stored = sum(verdict.backup.size for verdict in verdicts)
        record = replace(record, checked=now, damage=outcome.error)
        await self._table.record(policy.name, await self._end_chain(policy, record, verdicts))
        return True

    async def _replace_damaged_catalog(self, policy: BackupPolicy, outcome: RunOutcome) -> None:
        store = self._open_store(policy.target, policy.name)
        cluster = self._cluster
        owner = BackupCatalog(cluster.get_map().cluster_id.hex(), policy.volume_id, policy.volume)
        await replace_damaged_catalog(store, owner, cluster.random, outcome.warn, cluster)

    async def _back_up_cluster(
        self, policy: BackupPolicy, outcome: RunOutcome, how: _RunOptions
    ) -> None:
        store = self._open_store(policy.target, policy.name)
        cluster_id = self._cluster.get_map().cluster_id.hex()
        await check_target(self._volumes, policy, store, outcome.warnings.append)
        writer, catalog = await begin_generation(store, cluster_id, policy, self._cluster.random)
        await ClusterBackupJob(
            self._volumes,
            policy,
            writer,
            catalog,
            self._make_chunks,
            outcome,
            self._progress,
            force=how.force,
            full=how.full,
        ).run(how.jobs)

    async def _execute(self, policy: BackupPolicy, outcome: RunOutcome, how: _RunOptions) -> None:
        """Run the policy of one volume: make a backup, or only a snapshot if it has no target."""
        progress = self._progress
        store = self._open_store(policy.target, policy.name) if policy.target else None
        source = PolicySnapshots(
            self._volumes, policy, self._make_chunks, progress, outcome.warnings.append, store
        )
        await source.check_volume()
        if store is not None:
            random = self._cluster.random
            await check_target(self._volumes, policy, store, outcome.warnings.append)
            await back_up(
                policy,
                source,
                store,
                outcome,
                random=random,
                progress=progress,
                full=how.full,
                only_to_repair=how.only_to_repair,
            )
            return
        older = [state.name for state in await source.existing()]
        new = await source.create(())
        names = [*older, new.name]
        # Snapshots that lack changes from other clusters must not expire the complete ones.
        current = [name for name in names if not name.endswith(BEHIND)]
        outcome.expired = await source.keep_only({*names[-policy.keep :], *current[-policy.keep :]})
        outcome.result = "snapshot"
        outcome.name, outcome.root, outcome.time = new.name, new.root.hex(), new.time
