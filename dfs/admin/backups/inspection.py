"""Lists, selects and checks stored backups. This needs no cluster.

A *chain* is a full backup and the increments that build on it. `identities` are the secret age keys
that decrypt backups. A backup in a rebuilt catalog (`rebuilding.py`) has no checksum.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import CATALOG, DATA, GENERATION, BackupCatalog, Chain, StoredBackup
from dfs.admin.backups.contents import (
    SILENT,
    BackupReader,
    ByteProgress,
    known_damage,
    record_check,
)
from dfs.admin.backups.policies import NAME, subject_of
from dfs.base.formatting import local_time
from dfs.client.backup.stores import ObjectStore
from dfs.client.history import timespec
from dfs.errors import Corrupt, DfsError, InvalidArgument, NotFound
from dfs.volume.dates import contradicts_earlier


class BackupVerdict(NamedTuple):
    """A backup, and why it cannot be restored, or ""."""

    backup: StoredBackup
    problem: str


async def stored_policies(target: ObjectStore) -> list[str]:
    """Return the names of the folders of a target that have backups. Raises `NotFound`."""
    folders = sorted(filter(NAME.fullmatch, (await target.list("")).folders))
    found = [name for name in folders if await _has_backups(target, name)]
    if not found:
        raise NotFound(
            f"{target.location} has no backups: give the target as in `dfs backup add --to`,"
            " without the name of the policy, and check that its disk is mounted"
        )
    return found


async def _has_backups(target: ObjectStore, name: str) -> bool:
    if (await target.list(f"{name}/{CATALOG}")).objects:
        return True
    return any(map(GENERATION.fullmatch, (await target.list(f"{name}/{DATA}")).folders))


def select_chain(catalog: BackupCatalog, at: str | None, now: int) -> Chain:
    """Return the backups that are needed to restore `at`. Raises `NotFound`.

    `at` is the name of a backup, a time, or None for the newest backup.
    """
    found = backups = catalog.backups
    if not backups:
        raise NotFound(
            f"{subject_of(catalog.volume)} has no complete backup yet: run `dfs backup run`"
        )
    if at is not None:
        found = [backup for backup in backups if backup.name == at.strip()]
        if not found and (moment := timespec.parse(at, now)) is not None:
            found = _not_later(backups, moment, now)
    if not found:
        raise NotFound(
            f"no backup matches {at!r}: give a name that `dfs backup list POLICY` shows, or a time"
            f" since {local_time(min(backup.time for backup in backups))}"
        )
    chain = next(chain for chain in catalog.chains if found[-1] in chain)
    return chain[: chain.index(found[-1]) + 1]


def _not_later(backups: list[StoredBackup], moment: int, now: int) -> list[StoredBackup]:
    dated = [backup for backup in backups if backup.time]  # A rebuilt catalog may lack times.
    found = [backup for backup in dated if backup.time <= moment]
    if found and contradicts_earlier([b.time for b in dated], dated.index(found[-1]), now):
        raise InvalidArgument(
            f"it is not known which backup was the newest at {local_time(moment)}, because a clock"
            " was wrong: give a name that `dfs backup list POLICY` shows"
        )
    return found


async def list_backups(store: ObjectStore, chains: Sequence[Chain]) -> list[BackupVerdict]:
    """Judge backups by the names and sizes of their parts, and by their last check."""
    backups = [backup for chain in chains for backup in chain]
    return _with_dependents([BackupVerdict(b, await known_damage(store, b)) for b in backups])


async def check_backups(
    store: ObjectStore,
    chains: Sequence[Chain],
    identities: AgeIdentities,
    progress: ByteProgress = SILENT,
) -> list[BackupVerdict]:
    """Judge backups by all their data. Without keys, encrypted ones are judged by checksum.

    A backup that `needs_key` is judged as in `list_backups`.
    """
    backups = [backup for chain in chains for backup in chain]
    progress.expect(sum(backup.size for backup in backups))
    verdicts = []
    for backup in backups:
        reader = BackupReader(store, backup, progress)
        problem = ""
        try:
            if needs_key(backup, identities):
                problem = await known_damage(store, backup)
            elif backup.lacks_items or (backup.recipients and not identities):
                await reader.verify_checksum()
            elif (await reader.verify_stream(identities)).base is None:
                backup = replace(backup, base="")  # A rebuilt catalog may have guessed a base.
            await reader.verify_spares()
        except Corrupt as e:
            problem = str(e)
        verdicts.append(BackupVerdict(backup, problem))
    return _with_dependents(verdicts)


def needs_key(backup: StoredBackup, identities: AgeIdentities) -> bool:
    """Whether a backup cannot be verified: it is encrypted, and has lost its checksum."""
    return bool(backup.recipients and not backup.checksum and not identities)


async def record_verified(
    store: ObjectStore,
    verdicts: Sequence[BackupVerdict],
    identities: AgeIdentities,
    warn: Callable[[str], None],
    unverified: Callable[[StoredBackup], None],
) -> None:
    """Record the verdicts of a check, and pass each backup that `needs_key` to `unverified`."""
    for backup, _ in verdicts:
        if needs_key(backup, identities):
            unverified(backup)
    await record_verdicts(store, [v for v in verdicts if not needs_key(v.backup, identities)], warn)


async def record_verdicts(
    store: ObjectStore, verdicts: Sequence[BackupVerdict], warn: Callable[[str], None]
) -> None:
    """Mark the damaged backups in the target, which may be read-only, and unmark the others."""
    try:
        for backup, problem in verdicts:
            await record_check(store, backup, damaged=bool(problem))
    except DfsError as e:
        warn(f"cannot record the result in the target: {e}")


def _with_dependents(verdicts: list[BackupVerdict]) -> list[BackupVerdict]:
    """Extend the problem of a backup to the rest of its chain."""
    found = []
    inherited = ""
    for backup, problem in verdicts:
        if not backup.base:
            inherited = ""
        found.append(BackupVerdict(backup, problem or inherited))
        if problem and not inherited:
            inherited = f"it needs the damaged backup {backup.name}"
    return found
