"""Opens the volumes of strict keyspaces on demand, and gives their errors the meaning of keys."""

import contextlib
import errno
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

import trio

from dfs.client.caches.cache_budget import OpenVolumeBudget
from dfs.client.connect import Cluster
from dfs.client.keys.conditions import WriteCondition
from dfs.client.keys.strict import PAGE_STEP, StrictKeys
from dfs.client.kv import Entry
from dfs.client.opening import granted_volumes, list_volumes, open_volume
from dfs.client.pool import IdlePool
from dfs.client.session.naming import make_session_name
from dfs.client.volumes.usage import VolumeUsage, usages
from dfs.cluster.keyspaces import Keyspace
from dfs.errors import (
    ConfigError,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    Fenced,
    Forbidden,
    FsError,
    NoQuorum,
    QuotaExceeded,
    Unreachable,
    VolumeDeleted,
    VolumeNotFound,
    caused_by,
    leaves,
)
from dfs.rpc.flow.slow_requests import slow_requests_of

MAX_SESSIONS = 32
_UNCERTAIN = (NoQuorum, DeadlineExceeded, Unreachable, Fenced)


class _SessionPool(IdlePool[StrictKeys]):
    def _failure(self, key: object, error: Exception, *, opened: bool) -> Exception:
        return next((leaf for leaf in leaves(error) if isinstance(leaf, DfsError)), error)


class StrictVolumes:
    """One session for each strict keyspace in use. `now` is the time by which values expire."""

    def __init__(
        self, cluster: Cluster, nursery: trio.Nursery, timeout: float, now: Callable[[], int]
    ) -> None:
        self._cluster = cluster
        self._timeout = timeout
        self._now = now
        self._name = make_session_name("dfs kv", cluster.clock.time_ns())
        self._pool = _SessionPool(nursery, MAX_SESSIONS)
        self._budget = OpenVolumeBudget()
        self._budgeting = trio.CancelScope()
        nursery.start_soon(self._keep_budget)

    async def _keep_budget(self) -> None:
        with self._budgeting:
            await self._budget.run()

    def close(self) -> None:
        """Close each session as soon as its calls have ended."""
        self._pool.retire_all()
        self._budgeting.cancel()

    async def get(self, keyspace: Keyspace, key: bytes) -> Entry:
        """See `StrictKeys.get`."""
        async with self._use(keyspace) as keys:
            return await keys.get(key)

    async def page(
        self, keyspace: Keyspace, prefix: bytes, after: bytes, limit: int
    ) -> tuple[list[Entry], bytes]:
        """See `StrictKeys.page`."""
        async with self._use(keyspace) as keys:
            return await keys.page(prefix, after, limit)

    async def write(
        self,
        keyspace: Keyspace,
        key: bytes,
        value: bytes | None,
        ttl: float | None,
        condition: WriteCondition | None,
    ) -> Entry:
        """See `StrictKeys.write`."""
        lifetime = keyspace.lifetime(ttl)
        begun = False
        try:
            async with self._use(keyspace) as keys:
                expires = 0 if lifetime == math.inf else self._now() + math.ceil(lifetime * 1e6)
                begun = True
                return await keys.write(key, value, expires, condition)
        except DfsError as e:
            e.outcome_unknown = begun and isinstance(e, _UNCERTAIN)
            raise

    async def remove_expired(
        self, keyspace: Keyspace, refresh: Callable[[], Awaitable[object]]
    ) -> int:
        """Remove all expired keys, and return their number. `refresh` updates the time."""
        total = 0
        cursor = b""
        while True:
            await refresh()
            async with self._use(keyspace) as keys:
                removed, cursor = await keys.remove_expired(cursor, PAGE_STEP)
            total += removed
            if not cursor:
                return total

    async def usage(self, keyspaces: list[Keyspace]) -> dict[bytes, VolumeUsage]:
        """The usage of each keyspace whose volume answers, by the keyspace's ID."""
        try:
            volumes = await list_volumes(self._cluster, timeout=self._timeout)
        except NoQuorum, FsError:  # The other keyspaces can be listed without a quorum.
            return {}
        ids = {info.name: info.volume_id for info in volumes}
        wanted = {ids[k.volume]: k.id for k in keyspaces if k.volume in ids}
        found = await usages(self._cluster, [*wanted], timeout=self._timeout)
        return {wanted[volume]: used for volume, used in found.items()}

    @contextlib.asynccontextmanager
    async def _use(self, keyspace: Keyspace) -> AsyncIterator[StrictKeys]:
        if (keys := self._pool.peek(keyspace.id)) is not None and keys.fs.session.over:
            self._pool.retire(keyspace.id)  # opening again either works or reports the reason
        try:
            # A session's deadline applies to each step, and the opening has its own.
            async with self._pool.use(keyspace.id, partial(self._open, keyspace)) as keys:
                with slow_requests_of(self._cluster.rpc).move_on_after(self._timeout) as waiting:
                    yield keys
        except FsError as e:
            raise _as_key_error(keyspace, e) from e
        if waiting.cancelled_caught:
            raise NoQuorum(
                f"keyspace {keyspace.name} is strict, and a majority of its replicas did not answer"
                f" within {self._timeout:g} s: see `dfs health`"
            )

    @contextlib.asynccontextmanager
    async def _open(self, keyspace: Keyspace) -> AsyncIterator[StrictKeys]:
        cluster = self._cluster
        timeout = self._timeout
        name = keyspace.volume
        granted = await granted_volumes(cluster, timeout=timeout, writable=True)
        writable = granted is None or name in granted
        # Without a write lease, a killed client does not block the others.
        opening = open_volume(
            cluster, name, mode="rw" if writable else "ro", timeout=timeout,
            session_name=self._name, delegate=False,
        )  # fmt: skip
        try:
            async with opening as volume:
                with self._budget.including(volume.fs):
                    yield StrictKeys(volume.fs, self._now, writable=writable)
        except FsError as e:
            if e.errno != errno.EROFS:
                raise
            # Even reads are refused, because a mirror lags behind its source.
            raise ConfigError(f"keyspace {keyspace.name} cannot be used: {e}") from e
        except VolumeNotFound as e:
            if granted is not None:
                raise _needs_grant(keyspace) from e
            raise VolumeDeleted(
                f"the volume {name} of keyspace {keyspace.name} does not exist: run `dfs kv drop"
                f" {keyspace.name}`; `dfs kv create --volume` then takes over a restored volume"
            ) from e


def _needs_grant(keyspace: Keyspace) -> Forbidden:
    return Forbidden(
        f"keyspace {keyspace.name} is strict, so this needs a grant for its volume, which covers"
        " all its keys: use `dfs kv serve`, or ask an operator to grant"
        f" {keyspace.volume}:ro to read, or {keyspace.volume}:rw to write"
    )


def _as_key_error(keyspace: Keyspace, error: FsError) -> DfsError:
    if error.errno == errno.EDQUOT:
        return QuotaExceeded(
            f"the write would take keyspace {keyspace.name} beyond its quota: delete keys, or ask"
            f" an operator to run `dfs kv set {keyspace.name} --quota SIZE`"
        )
    if caused_by(error, VolumeDeleted):
        return VolumeDeleted(f"the volume of keyspace {keyspace.name} was deleted")
    if error.errno == errno.EROFS:
        return _needs_grant(keyspace)
    kind = DiskFull if error.errno == errno.ENOSPC else NoQuorum
    return kind(f"keyspace {keyspace.name}: {error}")
