"""Backup policies and the records of their last runs, which the cluster's KV store holds.

The key `backup/NAME/policy` has a `BackupPolicy`, and `backup/NAME/run` has a `RunRecord`, both in
the envelope of `documents.py`. Neither contains a secret. Runners write only the second key, so
they cannot undo a change to a policy. After each write, `backup-version` gets a new random value.
`backup/NAME/machine` has the host name of the machine whose timer runs the policy, in UTF-8.
"""

import re
from dataclasses import asdict, dataclass, replace
from math import inf
from typing import TypedDict

import trio

from dfs.admin.backups import documents
from dfs.admin.restore_marks import is_done, restore_once
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.cluster import entry_keys
from dfs.errors import Corrupt, InvalidArgument, NotFound, WrongVersion

SECOND = 10**9
DAY, KEEP = 86400, 30  # the default period in seconds, and the default number of backups
MIN_GRACE = 15 * 60  # seconds: three periods of the timers in deploy/
MAX_KEEP = 5000  # half of the snapshots that a volume can have
PREFIX = entry_keys.BACKUP_POLICIES
VERSION_KEY = b"backup-version"
RESCAN = 300.0  # seconds; a writer may have died before it changed the version
POLICY, RUN, MACHINE = "policy", "run", "machine"
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def subject_of(volume: str) -> str:
    """Describe the `volume` of a policy or a catalog."""
    return "the whole cluster" if volume == documents.ALL_VOLUMES else f"volume {volume}"


def check_policy_name(name: str) -> None:
    """Raise `InvalidArgument` for an invalid policy name."""
    if not NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} is not a valid name for a backup policy: use 1 to 63 letters, digits, dots,"
            " dashes and underscores, beginning with a letter or digit"
        )


@dataclass(frozen=True, slots=True)
class RunRecord:
    """What the runs of a policy have achieved. Times are in ns, and 0 means never."""

    attempted: int = 0  # when the last run began
    started: int = 0  # when the last successful backup began; until then, an incomplete one
    finished: int = 0  # when that backup was complete
    error: str = ""  # why the last run failed, or which files its backup lacks
    checked: int = 0  # when the stored backups were last read
    damage: str = ""  # which of them are damaged, or why they could not be checked

    @property
    def has_stored(self) -> bool:
        """Whether a run has stored a backup, which proves that the folder is the policy's own."""
        return bool(self.started or self.finished)


@dataclass(frozen=True, slots=True)
class BackupPolicy:
    """What to back up, where to and how often. Invalid values raise `InvalidArgument`."""

    name: str
    volume: str  # or `ALL_VOLUMES`, and then `volume_id` is the cluster's origin ID
    volume_id: str  # hex; a new volume of the same name is not backed up
    created: int  # ns
    start: int  # ns; periods begin at this time plus any multiple of `every`
    every: int  # seconds
    keep: int  # the number of backups, or of snapshots if there is no target
    target: str = ""  # a directory or an s3:// URL; "" makes snapshots only
    full_every: int = 7  # the number of backups in a chain
    recipients: tuple[str, ...] = ()  # age public keys
    grace: int | None = None  # seconds that a due backup may take; None is half a period
    check_every: int = documents.CHECK_EVERY  # seconds between checks of all backups; 0: never

    def __post_init__(self) -> None:
        check_policy_name(self.name)
        if self.every < 1:
            raise InvalidArgument("--every must be at least one second")
        for option, value in (("--keep", self.keep), ("--full-every", self.full_every)):
            if not 1 <= value <= MAX_KEEP:
                raise InvalidArgument(f"{option} must be between 1 and {MAX_KEEP}, not {value}")
        if self.recipients and not self.target:
            raise InvalidArgument(
                "--encrypt-to needs --to, because only backups are encrypted; to end the encryption"
                " of a policy, add --no-encrypt"
            )
        if self.whole_cluster and not self.target:
            raise InvalidArgument("--all needs --to, because snapshots are lost with the cluster")

    @property
    def whole_cluster(self) -> bool:
        """Whether the policy covers all volumes and the cluster's own records."""
        return self.volume == documents.ALL_VOLUMES

    def for_volume(self, name: str, volume_id: str) -> DerivedPolicy:
        """Apply a cluster policy to one volume."""
        return replace(DerivedPolicy(**asdict(self)), volume=name, volume_id=volume_id)

    def due_at(self, record: RunRecord) -> int:
        """Return the start of the first period that has no backup yet, in ns."""
        if not record.finished:
            return self.created
        period = self.every * SECOND
        return record.started + period - (record.started - self.start) % period

    def is_due(self, record: RunRecord, now: int) -> bool:
        """Whether a runner should make a backup now."""
        # A run under a clock that was far ahead must not suspend backups until that date.
        from_future = record.started > now + max(self.every, MIN_GRACE) * SECOND
        failed = bool(record.error) or not record.finished
        return failed or from_future or now >= self.due_at(record)

    def is_check_due(self, record: RunRecord, now: int) -> bool:
        """Whether a runner should read the stored backups now."""
        if not (self.target and self.check_every and record.has_stored):
            return False
        return abs(now - (record.checked or self.created)) >= self.check_every * SECOND

    def late_at(self, record: RunRecord) -> int:
        """Return the time from which the next backup counts as late, in ns."""
        grace = max(self.every // 2, MIN_GRACE) if self.grace is None else self.grace
        if not record.attempted:  # Nothing may be running the policy at all.
            grace = min(grace, MIN_GRACE)
        return self.due_at(record) + grace * SECOND


class PolicySettings(TypedDict, total=False):
    """The fields of a `BackupPolicy` that a command names. All others keep their values."""

    start: int
    every: int
    keep: int
    target: str
    full_every: int
    recipients: tuple[str, ...]
    grace: int | None
    check_every: int


class DerivedPolicy(BackupPolicy):
    """The share of one volume in a cluster policy. It is never stored."""


@dataclass(frozen=True, slots=True)
class PolicyStatus:
    """A policy and its run record. `policy` is None if it is unreadable, and `error` says why."""

    name: str
    policy: BackupPolicy | None
    record: RunRecord

    @property
    def volume(self) -> str:
        """The name of the volume."""
        return self.policy.volume if self.policy else ""

    @property
    def target(self) -> str:
        """The target, or "" if the policy only makes snapshots."""
        return self.policy.target if self.policy else ""

    @property
    def last_success(self) -> float | None:
        """The Unix time at which the last backup was complete."""
        return self.record.finished / SECOND or None

    @property
    def late_at(self) -> float:
        """The Unix time from which the next backup counts as late."""
        return self.policy.late_at(self.record) / SECOND if self.policy else 0.0

    @property
    def error(self) -> str:
        """Why the last run failed, or ""."""
        return self.record.error

    def readable(self) -> BackupPolicy:
        """Return the policy. Raises `Corrupt` if it is unreadable."""
        if self.policy is None:
            raise Corrupt(self.error)
        return self.policy


class PolicyTable:
    """The policies of a cluster. It needs operator access, and raises the errors of `KV`."""

    def __init__(self, cluster: Cluster, *, timeout: float) -> None:
        self._kv = KV(cluster, space=CLUSTER_SPACE, timeout=timeout)
        self._random = cluster.random
        self._versioning = trio.Lock()  # parallel jobs would otherwise pile up siblings

    async def version(self) -> tuple[bytes, ...]:
        """Return a value that changes after each write; empty if there has never been one."""
        return (await self._kv.get_or_stale(VERSION_KEY)).values

    async def all(self, *, stale: bool = False) -> list[PolicyStatus]:
        """Return all policies, by name. With `stale`, a partition needs only one live replica."""
        kv = self._kv
        entries = await kv.scan_or_stale(PREFIX) if stale else [x async for x in kv.scan(PREFIX)]
        stored = {entry.key: entry.value for entry in entries}
        return [
            _status(name, policy, stored.get(_key(name, RUN)))
            for name in sorted({key.split(b"/")[1].decode() for key in stored})
            if (policy := stored.get(_key(name, POLICY))) is not None
        ]

    async def get(self, name: str) -> PolicyStatus | None:
        """Return the policy with this name, if it exists."""
        check_policy_name(name)
        if (policy := (await self._kv.get(_key(name, POLICY))).value) is None:
            return None
        return _status(name, policy, (await self._kv.get(_key(name, RUN))).value)

    async def find(self, name: str) -> PolicyStatus:
        """Return the policy with this name. Raises `NotFound`."""
        if (status := await self.get(name)) is None:
            raise NotFound(
                f"no backup policy is named {name!r}; `dfs backup list` shows the policies, and"
                " `dfs backup list --from TARGET` shows the backups in a target"
            )
        return status

    async def put(self, policy: BackupPolicy) -> None:
        """Store a policy."""
        await self._replace(_key(policy.name, POLICY), documents.encode(POLICY, policy))
        await self._changed()

    async def restore(self, policy: BackupPolicy) -> bool:
        """Store the policy of a lost cluster, once. Return False if its name is taken."""
        name = policy.name
        key = _key(policy.name, POLICY)
        if policy.target and not (await self.get(name) or await is_done(self._kv, key)):
            error = f"it is restored, and makes no backups until you run `dfs backup adopt {name}`"
            await self.record(name, RunRecord(error=error))
        restored = await restore_once(self._kv, key, documents.encode(POLICY, policy))
        await self._changed()
        return restored

    async def record(self, name: str, record: RunRecord) -> None:
        """Store the run record of a policy."""
        await self._replace(_key(name, RUN), documents.encode(RUN, record))
        await self._changed()

    async def machine(self, name: str) -> str:
        """Return the machine whose timer runs a policy, or "" if that is unknown."""
        return ((await self._kv.get(_key(name, MACHINE))).value or b"").decode()

    async def assign(self, name: str, machine: str) -> None:
        """Store the machine whose timer runs a policy, or "" if that is unknown."""
        if machine != await self.machine(name):
            await self._replace(_key(name, MACHINE), machine.encode())

    async def delete(self, name: str) -> None:
        """Delete a policy and its run record."""
        for key in (_key(name, POLICY), _key(name, RUN), _key(name, MACHINE)):
            await self._kv.delete(key, context=(await self._kv.get(key)).context)
        await self._changed()

    async def _changed(self) -> None:
        async with self._versioning:
            await self._replace(VERSION_KEY, self._random.randbytes(8))

    async def _replace(self, key: bytes, value: bytes) -> None:
        await self._kv.put(key, value, context=(await self._kv.get(key)).context)


class PolicyWatcher:
    """Reads all policies repeatedly. A scan visits every partition, so it follows only a change."""

    def __init__(self, cluster: Cluster, *, timeout: float) -> None:
        self._table = PolicyTable(cluster, timeout=timeout)
        self._now = cluster.clock.monotonic
        self._version: tuple[bytes, ...] = ()
        self._scanned_at = -inf
        self._policies: list[PolicyStatus] = []

    async def read(self) -> list[PolicyStatus]:
        """Return all policies by name, without opening a session. Raises the errors of `KV`."""
        version = await self._table.version()
        age = self._now() - self._scanned_at
        if version != self._version or (version and age > RESCAN):
            self._policies = await self._table.all(stale=True)
            self._version, self._scanned_at = version, self._now()
        return self._policies


def _key(name: str, kind: str) -> bytes:
    return PREFIX + f"{name}/{kind}".encode()


def _status(name: str, policy: bytes, run: bytes | None) -> PolicyStatus:
    what = f"backup policy {name}"
    try:
        record = RunRecord() if run is None else documents.decode(RUN, RunRecord, run, what)
        return PolicyStatus(name, documents.decode(POLICY, BackupPolicy, policy, what), record)
    except (Corrupt, WrongVersion) as e:
        return PolicyStatus(name, None, RunRecord(error=str(e)))
