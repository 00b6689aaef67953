"""Makes one backup and applies retention. A job may be killed or superseded at any point.

A job first checks that the catalog exists and belongs to this cluster and volume; an unmounted disk
has no catalog. It begins a generation and reads the catalog again. It then chooses the base,
decides whether the pending backup can be resumed, commits that, and sweeps what a crash has left.

While it uploads a snapshot, the job commits its progress after the first part and then every
`CHECKPOINT_INTERVAL`. It reads all parts back and compares their checksum. Only then does it commit
a catalog with the new backup and without the expired chains. Their data and the old snapshot are
deleted last.

`catalog.py` defines generations, parts, chains, and pending and partial backups. The *base* is the
backup that an increment continues. A snapshot is identified by its name and its root hash together.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from random import Random
from typing import Protocol

import trio

from dfs.admin.backups.catalog import (
    DATA,
    MAX_LOST,
    BackupCatalog,
    CatalogWriter,
    Chain,
    StoredBackup,
    find_catalog,
    read_catalog,
)
from dfs.admin.backups.contents import (
    BackupReader,
    ByteProgress,
    append_part,
    known_damage,
    missing_data,
    record_check,
    usable_length,
)
from dfs.admin.backups.policies import BackupPolicy, subject_of
from dfs.base.formatting import printable
from dfs.client.backup.stores import ObjectStore
from dfs.client.states import State
from dfs.errors import Corrupt, DfsError, NotFound, WrongCluster, leaves
from dfs.volume.dates import MARGIN, TOLERANCE, lowered, next_date

CHECKPOINT_INTERVAL = 30.0  # seconds of uploading that a crash may lose
MAX_ERROR = 1000  # characters in a run record
BEHIND = "-behind"  # ends the name of a backup of a mirror or site that lacked changes

NAMED = 10  # files in the error of a partial backup


class StorePart(Protocol):
    """Receives a part, the number of items up to its end, and whether it is the last part."""

    async def __call__(
        self,
        part: bytes,
        items: int,
        last: bool,
        /,
        *,
        spare: bytes = b"",
        lost: Sequence[str] = (),
        paged: bool = False,
    ) -> None:
        """`lost` and `paged` add to the fields of `StoredBackup`."""
        ...


class SnapshotSource(Protocol):
    """The snapshots that one policy makes of its volume."""

    cluster_id: str

    async def existing(self) -> list[State]:
        """Return the snapshots, oldest first."""
        ...

    async def create(self, taken: Collection[str]) -> State:
        """Make a snapshot whose name is not in `taken`."""
        ...

    async def keep_only(self, names: Collection[str]) -> list[str]:
        """Delete all other snapshots of the policy, and return their names."""
        ...

    async def send(self, backup: StoredBackup, base: str, store: StorePart) -> None:
        """Produce the parts that `backup` lacks. `base` names a snapshot, or is ""."""
        ...

    async def still_lacks(self, backup: StoredBackup) -> bool:
        """Whether the volume still has a partial backup's lost extents, and cannot read them."""
        ...

    async def rescue(self, backup: StoredBackup, lost: Collection[str]) -> bool:
        """Save the readable bytes of these extents. Return whether a new backup would have more."""
        ...

    async def name_files(self, backup: StoredBackup, lost: Collection[str]) -> list[str]:
        """Return the paths of the files with these extents in the snapshot of a backup."""
        ...


@dataclass(slots=True)
class RunOutcome:
    """What a run did for one policy. It is filled in step by step, so an error loses nothing."""

    policy: str
    result: str = "failed"  # or "full", "incremental", "snapshot", "cluster", "check" or "busy"
    name: str = ""  # of the new backup or snapshot
    root: str = ""
    time: int = 0  # ns, of the snapshot
    bytes_stored: int = 0
    resumed: bool = False
    expired: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    error: str = ""
    unreadable: list[str] = field(default_factory=list)  # the files that a partial backup lacks

    def warn(self, text: str) -> None:
        """Add a warning, unless the run has already given it."""
        if text not in self.warnings:
            self.warnings.append(text)


def describe_error(error: Exception) -> str:
    """Return the text under which a failure is recorded."""
    causes = (str(e) if isinstance(e, DfsError) else f"unexpected {e!r}" for e in leaves(error))
    return printable("; ".join(dict.fromkeys(causes)))[:MAX_ERROR]


def check_owner(catalog: BackupCatalog, cluster_id: str, policy: BackupPolicy) -> None:
    """Raise `WrongCluster` if retention would expire the backups of some other volume."""
    if (catalog.cluster_id, catalog.volume_id) != (cluster_id, policy.volume_id):
        cluster = "this" if catalog.cluster_id == cluster_id else "another"
        owner = f"a different volume, {catalog.volume} of {cluster} cluster"
        raise WrongCluster(
            f"{policy.target}/{policy.name} belongs to"
            f" {'another cluster' if catalog.whole_cluster else owner}: choose another target or"
            f" --name, or take it over with `dfs backup adopt {policy.name}` (for a new policy,"
            " `dfs backup add --adopt`), after which retention expires its backups"
        )


async def owned_catalog(
    store: ObjectStore, cluster_id: str, policy: BackupPolicy, *, adopt: bool = False
) -> BackupCatalog:
    """Return the catalog that makes a policy own a folder. Raises `Corrupt` or `WrongCluster`."""
    empty = BackupCatalog(cluster_id, policy.volume_id, policy.volume)
    if (found := await find_catalog(store)) is None:
        if (await store.list(DATA)).folders:
            raise Corrupt(
                f"{store.location} has data but no backup catalog: move it away, or choose"
                " another target or --name"
            )
        return empty
    if found.whole_cluster != policy.whole_cluster:
        raise WrongCluster(
            f"{store.location} has backups of {subject_of(found.volume)}: choose another target or"
            " --name"
        )
    if not adopt:
        check_owner(found, cluster_id, policy)
    return replace(empty, chains=found.chains, pending=found.pending)


async def begin_generation(
    store: ObjectStore, cluster_id: str, policy: BackupPolicy, random: Random
) -> tuple[CatalogWriter, BackupCatalog]:
    """Begin a generation in the policy's own folder. Raises `WrongCluster` for any other."""
    # The first check keeps a former owner from fencing the runners of the current one.
    check_owner(await read_catalog(store), cluster_id, policy)
    writer = await CatalogWriter.begin(store, random)
    catalog = await read_catalog(store)
    check_owner(catalog, cluster_id, policy)
    return writer, catalog


async def retained(
    store: ObjectStore, chains: tuple[Chain, ...], keep: int, damaged: Collection[str] = ()
) -> tuple[Chain, ...]:
    """Return the fewest newest chains that have `keep` backups without known damage.

    Backups that lack files expire only each other: those that are partial or incomplete, or of a
    volume that was behind. Those from a rebuilt catalog expire none, nor do those whose IDs are in
    `damaged`.
    """
    # Nothing can expire if even the oldest chain is needed to reach `keep`.
    if sum(map(len, chains[1:])) < keep:
        return chains
    kept: list[Chain] = []
    usable: list[StoredBackup] = []
    for chain in reversed(chains):
        complete = sum(map(_may_be_complete, usable))
        if len(usable) < keep or (complete < keep and any(map(_may_be_complete, chain))):
            kept.append(chain)
            if chain is not chains[0]:  # No older chain depends on the count of the oldest one.
                intact = chain[: await usable_length(store, chain)]
                usable += [b for b in intact if b.checksum and b.id not in damaged]
    return tuple(reversed(kept))


def _may_be_complete(backup: StoredBackup) -> bool:
    return not (backup.name.endswith(BEHIND) or backup.lost or backup.failed_volumes)


def with_ascending_times(chains: tuple[Chain, ...]) -> tuple[Chain, ...]:
    """Lower the dates that the newest backup shows to be too late; see `dfs.volume.dates`."""
    dates = [backup.time for chain in chains for backup in chain]
    latest = dates[-1]
    if len(dates) < 2 or not latest <= dates[-2] <= latest + 2 * MARGIN:
        return chains
    if dates[-2] > latest + TOLERANCE:
        dates[:-1] = lowered(dates[:-1], latest - 1, latest)
    dates[-1] = next_date(dates[:-1], latest)
    each = iter(dates)
    return tuple(tuple(replace(backup, time=next(each)) for backup in chain) for chain in chains)


async def back_up(
    policy: BackupPolicy,
    source: SnapshotSource,
    store: ObjectStore,
    outcome: RunOutcome,
    *,
    random: Random,
    progress: ByteProgress,
    full: bool = False,
    pinned: Callable[[BackupCatalog], Awaitable[Collection[str]]] | None = None,
    only_to_repair: bool = False,
) -> StoredBackup:
    """Complete an interrupted backup or make a new one, and expire old ones.

    `pinned` is called after fencing, and returns the IDs of backups that must not expire. If the
    backup is partial, `outcome.error` says so. With `only_to_repair`, a partial backup is replaced
    only if the new one would be better.
    Raises `RunnerSuperseded`, `WrongCluster`, and the errors of the source and the store.
    """

    async def begin() -> _Job:
        writer, catalog = await begin_generation(store, source.cluster_id, policy, random)
        pins = await pinned(catalog) if pinned else ()
        return _Job(policy, source, writer, catalog, outcome, progress, pins)

    job = await begin()
    backup = await job.run(full=full, only_to_repair=only_to_repair)
    if backup.lost and await source.rescue(backup, job.lost.union(backup.lost)):
        outcome.error, outcome.unreadable = "", []
        backup = await (await begin()).run(full=False, only_to_repair=False)
    return backup


@dataclass(slots=True)
class _Job:
    policy: BackupPolicy
    source: SnapshotSource
    writer: CatalogWriter
    catalog: BackupCatalog
    outcome: RunOutcome
    progress: ByteProgress
    pinned: Collection[str]
    lost: set[str] = field(default_factory=set)  # extents of the new backup, without a limit
    verified: set[str] = field(default_factory=set)  # IDs of the backups that this job has read

    async def run(self, *, full: bool, only_to_repair: bool) -> StoredBackup:
        snapshots = {(state.name, state.root.hex()) for state in await self.source.existing()}
        last = self.catalog.backups[-1] if self.catalog.chains else None
        if last is not None and last.lost and not full:
            # An increment would not send the missing chunks, and could not tell that they are gone.
            unchanged = (last.name, last.root) in snapshots and await self.source.still_lacks(last)
            chain = self.catalog.chains[-1]
            if (
                unchanged
                and only_to_repair
                and await usable_length(self.writer.store, chain) == len(chain)
            ):
                return await self._report(last)
            # A longer list was truncated, so `still_lacks` has not seen all the losses.
            may_continue = unchanged and len(last.lost) <= MAX_LOST
        else:
            may_continue = not full
        base = await self._base(snapshots) if may_continue else None
        backup = None if full else await self._resumable(snapshots, base)
        self.outcome.resumed = backup is not None
        await self._settle(self.catalog.chains, backup)  # frees space before more is needed
        if backup is None:
            backup = await self._begin(base)
        elif backup.name.endswith(BEHIND):
            self.outcome.warnings.append(
                f"the volume was behind when backup {backup.name} began, so changes from other"
                " clusters may be missing"
            )
        try:
            backup = await self._upload(backup, base.name if base and backup.base else "")
            self.progress.expect(backup.size)
            reader = BackupReader(self.writer.store, backup, self.progress)
            await reader.verify_checksum()
            await reader.verify_spares()
        except Corrupt, NotFound:  # Resuming would fail in the same way for ever.
            await self._settle(self.catalog.chains, None)
            raise
        self.verified.add(backup.id)
        chains = self.catalog.chains
        chains = (*chains[:-1], (*chains[-1], backup)) if backup.base else (*chains, (backup,))
        await self._settle(with_ascending_times(chains), None)
        self.outcome.bytes_stored = backup.size
        return await self._report(self.catalog.backups[-1])

    async def _report(self, backup: StoredBackup) -> StoredBackup:
        outcome = self.outcome
        outcome.result = "incremental" if backup.base else "full"
        outcome.name, outcome.root, outcome.time = backup.name, backup.root, backup.time
        if backup.lost:
            files = await self.source.name_files(backup, self.lost.union(backup.lost))
            shown = ", ".join(files[:NAMED]) + (", ..." if len(files) > NAMED else "")
            outcome.unreadable = files
            outcome.error = printable(
                f"backup {backup.name} is partial: it has all files but {shown}, which cannot be"
                " read; start the nodes that are down, or restore or delete what"
                f" `dfs fsck --lost {self.policy.volume}` lists"
            )[:MAX_ERROR]
        return backup

    async def _base(self, snapshots: set[tuple[str, str]]) -> StoredBackup | None:
        """Return the backup that an increment can continue, or None to begin a new chain."""
        chain = self.catalog.chains[-1] if self.catalog.chains else ()
        if not 0 < len(chain) < self.policy.full_every:
            return None
        last = chain[-1]
        # One key must open a whole chain.
        if last.recipients != self.policy.recipients or not last.checksum:
            return None
        if (usable := await usable_length(self.writer.store, chain)) < len(chain):
            problem = f"data of backup {chain[usable].name} is missing or damaged"
        elif (last.name, last.root) not in snapshots:
            problem = f"the policy no longer has the base snapshot {last.name}"
        else:
            return last
        self.outcome.warnings.append(f"{problem}, so a full backup is needed")
        return None

    async def _resumable(
        self, snapshots: set[tuple[str, str]], base: StoredBackup | None
    ) -> StoredBackup | None:
        """Return the pending backup if its upload can continue, or else None."""
        pending = self.catalog.pending
        if (
            pending is not None
            and (pending.name, pending.root) in snapshots
            and pending.base in ("", base and base.id)
            and not pending.lacks_items  # The number of its items does not lead to a key.
            and pending.recipients == self.policy.recipients
            and not await missing_data(self.writer.store, pending)
        ):
            return pending
        return None

    async def _begin(self, base: StoredBackup | None) -> StoredBackup:
        state = await self.source.create({backup.name for backup in self.catalog.backups})
        return StoredBackup(
            id=self.writer.generation,
            name=state.name,
            time=state.time,
            root=state.root.hex(),
            base=base.id if base else "",
            recipients=self.policy.recipients,
            lost=base.lost if base else (),
        )

    async def _upload(self, backup: StoredBackup, base: str) -> StoredBackup:
        checkpoint_at = trio.current_time()

        async def store(
            part: bytes,
            items: int,
            last: bool,
            /,
            *,
            spare: bytes = b"",
            lost: Sequence[str] = (),
            paged: bool = False,
        ) -> None:
            nonlocal backup, checkpoint_at
            self.lost.update(lost)
            listed = tuple(dict.fromkeys((*backup.lost, *lost)))[: MAX_LOST + 1]
            backup = await append_part(self.writer, backup, part, spare)
            backup = replace(backup, items=items, lost=listed, paged=backup.paged or paged)
            if not last and trio.current_time() >= checkpoint_at:
                await self.writer.commit(replace(self.catalog, pending=backup))
                checkpoint_at = trio.current_time() + CHECKPOINT_INTERVAL

        await self.source.send(backup, base, store)
        return backup

    async def _settle(self, chains: tuple[Chain, ...], pending: StoredBackup | None) -> None:
        """Commit what retention keeps of these chains, and delete all other data and snapshots."""
        kept = await retained(self.writer.store, chains, self.policy.keep)
        # This precedes the pins, because the cluster backups that hold them are about to expire.
        while kept != chains and await self._finds_decay(kept):
            kept = await retained(self.writer.store, chains, self.policy.keep)
        kept = tuple(c for c in chains if c in kept or any(b.id in self.pinned for b in c))
        self.catalog = replace(self.catalog, chains=kept, pending=pending)
        await self.writer.commit_and_sweep(self.catalog, self.outcome.warn)
        self.outcome.expired += [b.name for chain in chains if chain not in kept for b in chain]
        await self.source.keep_only({b.name for b in (*self.catalog.backups[-1:], pending) if b})

    async def _finds_decay(self, kept: tuple[Chain, ...]) -> bool:
        """Read the newest complete full backup, before older ones expire in reliance on it.

        Return True if it turns out to be damaged. It is then marked, so `retained` skips it.
        """
        store = self.writer.store
        for full, *_ in reversed(kept):
            if not (full.checksum and _may_be_complete(full)) or await known_damage(store, full):
                continue
            if full.id in self.verified:
                return False
            self.verified.add(full.id)
            self.progress.expect(full.size)
            try:
                await BackupReader(store, full, self.progress).verify_checksum()
            except Corrupt as e:
                await record_check(store, full, damaged=True)
                self.outcome.error = f"{e}, so the next run makes a full backup"[:MAX_ERROR]
                return True
            return False
        return False
