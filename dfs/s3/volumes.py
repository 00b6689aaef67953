"""The gateway's sessions: finding, opening, creating and deleting the volumes behind buckets.

A session that fails cancels only the requests that use it, and the next request opens a new one.
Reads open a volume read-only, which works for mirrors and beside exclusive mounts. Sessions take no
write lease, so a killed gateway blocks no other writer. A writable session also removes expired
uploads, when it opens and then hourly.
"""

import contextlib
import logging
from collections.abc import AsyncIterator
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.allowance import UNLIMITED
from dfs.base.ids import ROOT_INO
from dfs.client.caches.cache_budget import OpenVolumeBudget
from dfs.client.connect import Cluster
from dfs.client.filesystem import ROOT, FileSystem
from dfs.client.opening import open_volume, registry
from dfs.client.pool import IdlePool
from dfs.client.posix.attributes import set_attr
from dfs.client.posix.namespace import Caller
from dfs.client.registry import CREATED, Registry, VolumeInfo, check_name
from dfs.client.session.naming import make_session_name
from dfs.client.session.session import Session, open_session
from dfs.client.volumes.links import check_mode
from dfs.errors import (
    AlreadyExists,
    ConfigError,
    DfsError,
    Forbidden,
    InvalidArgument,
    VolumeNotFound,
)
from dfs.gateway.workers import WorkerGroup
from dfs.s3.deadline import answer_within
from dfs.s3.errors import S3Error
from dfs.s3.failures import as_s3_error
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.keys import shown
from dfs.s3.store.tree import UMASK

log = logging.getLogger(__name__)

CLIENT_NAME = "dfs s3 serve"
MAX_SESSIONS = 32
NAME_LIFETIME = 1.0  # seconds for which the name of an open volume is not looked up again
UPLOAD_WAIT = 10.0  # seconds for which DeleteBucket waits for running requests
CLEAN_UP_INTERVAL = 3600.0  # seconds


class _OpenBucket(NamedTuple):
    bucket: Bucket
    session: Session


class GatewayPool[T](IdlePool[T]):
    """A pool whose failures are `S3Error`s."""

    def _failure(self, key: object, error: Exception, *, opened: bool) -> Exception:
        error = as_s3_error(error)
        log.info("a session failed: %s", error)
        return error


class GatewayVolumes:
    """Opens volumes on demand, and read-only unless a request writes.

    Sessions belong to a volume's ID, like grants, so a request that was authorized for one volume
    never reaches a later volume of the same name.
    """

    def __init__(
        self,
        cluster: Cluster,
        nursery: trio.Nursery,
        timeout: float,
        *,
        owner: Caller = ROOT,
        umask: int = UMASK,
        cache_size: int = UNLIMITED,
        workers: WorkerGroup | None = None,
    ) -> None:
        """`nursery` runs the sessions. `timeout` is the seconds to wait for a quorum."""
        self._owner = owner
        self._umask = umask
        # All sessions of all workers have one name, so an eviction covers the whole gateway.
        started = workers.origin if workers else (cluster.clock.time_ns(), 0)
        self._session_name = make_session_name(CLIENT_NAME, *started)
        self._workers = workers or WorkerGroup()
        self._workers.handlers["release"] = self._release
        self._workers.handlers["forget"] = self.forget
        self._cluster = cluster
        self._timeout = timeout
        self.budget = OpenVolumeBudget(None, cache_size, self._workers.size)  # the caller runs it
        self._registries = GatewayPool[Registry](nursery, 1)
        self._sessions = GatewayPool[_OpenBucket](nursery, MAX_SESSIONS)
        self._names: dict[str, VolumeInfo] = {}
        self._names_expire = 0.0

    @property
    def open_sessions(self) -> int:
        """The number of sessions that accept requests."""
        return len(self._sessions)

    def close(self) -> None:
        """Close each session as soon as its requests have ended."""
        self._sessions.retire_all()
        self._registries.retire_all()

    async def list(self) -> list[VolumeInfo]:
        """All usable volumes, by name."""
        async with self._registry() as volumes:
            return [info for info in await volumes.list() if info.state == CREATED]

    async def find(self, name: str) -> VolumeInfo | None:
        """The volume with this name. Raises `S3Error` if no volume can have the name."""
        if trio.current_time() >= self._names_expire:
            self._names, self._names_expire = {}, trio.current_time() + NAME_LIFETIME
        info = self._names.get(name)
        if info is not None and (self._is_open(info, "rw") or self._is_open(info, "ro")):
            return info
        try:
            check_name(name)
        except InvalidArgument as e:
            raise S3Error("InvalidBucketName", str(e)) from e
        try:
            async with self._registry() as volumes:
                info = await volumes.find(name)
        except VolumeNotFound:
            return None
        self._names[name] = info
        return info

    async def forget(self, name: str) -> None:
        """Make the next `find` of a name ask the cluster."""
        self._names.pop(name, None)

    @contextlib.asynccontextmanager
    async def use(self, info: VolumeInfo, *, write: bool) -> AsyncIterator[Bucket]:
        """The bucket of a volume. Readers share a writable session, but do not keep it open."""
        if write:
            check_mode(info.name, info.volume_id, info.params, "rw")
        mode = "rw" if write or self._is_open(info, "rw") else "ro"
        key = info.volume_id, mode
        if self._sessions.peek(key) and not self._is_open(info, mode):
            self._sessions.retire(key)  # opening again either works or reports the reason
        opener = partial(self._serve, info, mode)
        async with self._sessions.use(key, opener, renew=write or mode == "ro") as opened:
            yield opened.bucket

    async def create(self, name: str) -> None:
        """Create a volume with the default settings, unless a concurrent request does."""
        params = {"owner": tuple(self._owner)} if self._owner != ROOT else {}
        try:
            async with registry(self._cluster, timeout=self._timeout) as volumes:
                info = await volumes.create(name, params)
        except AlreadyExists as e:
            if await self.find(name) is None:
                raise S3Error("OperationAborted", str(e)) from e
            return
        if (mode := 0o777 & ~self._umask) != 0o755:  # which a new volume's root directory has
            now = self._cluster.clock.time_ns()
            async with open_session(
                self._cluster, info.volume_id, name=CLIENT_NAME, deadline=self._timeout
            ) as session:
                await session.transact(lambda txn: set_attr(txn, ROOT_INO, now, mode=mode))

    async def delete(self, info: VolumeInfo) -> None:
        """Delete a volume that has no files, snapshots, links or other writers."""
        await self._require_empty(info)
        name = info.name
        volume_id = info.volume_id
        async with registry(self._cluster, timeout=self._timeout) as volumes:
            await volumes.check_deletable(info)
            with trio.move_on_after(UPLOAD_WAIT):  # after that, the session counts as a writer
                await self._release(volume_id)
                await self._workers.ask_others("release", volume_id)
            # The exclusive session keeps the volume empty until the forced deletion ends it.
            async with open_session(
                self._cluster, volume_id, mode="rwx", name=CLIENT_NAME, deadline=self._timeout
            ):
                await self._require_empty(info)
                self._sessions.retire((volume_id, "ro"))
                await volumes.check_deletable(await volumes.find(name))
                await volumes.delete(name, force=True, by=CLIENT_NAME, volume_id=volume_id)
        with trio.move_on_after(NAME_LIFETIME):  # after that, the name has expired anyway
            await self.forget(name)
            await self._workers.ask_others("forget", name)

    async def _release(self, volume_id: bytes) -> None:
        """Close this process's writable session, which would prevent the volume's deletion."""
        await self._sessions.close((volume_id, "rw"))

    async def _require_empty(self, info: VolumeInfo) -> None:
        async with self.use(info, write=False) as bucket:
            if (path := await bucket.find_content()) is not None:
                raise S3Error(
                    "BucketNotEmpty",
                    f"The bucket still contains {shown(path)}. Delete its contents first; files"
                    " that S3 does not list, such as symbolic links, need `dfs rm`.",
                )

    def _is_open(self, info: VolumeInfo, mode: str) -> bool:
        opened = self._sessions.peek((info.volume_id, mode))
        return opened is not None and not opened.session.over

    @contextlib.asynccontextmanager
    async def _registry(self) -> AsyncIterator[Registry]:
        opener = partial(registry, self._cluster, mode="ro", timeout=self._timeout)
        with answer_within(self._timeout, "the list of volumes"):
            async with self._registries.use(None, opener) as volumes:
                yield volumes

    @contextlib.asynccontextmanager
    async def _serve(self, info: VolumeInfo, mode: str) -> AsyncIterator[_OpenBucket]:
        async with self._open(info, mode) as fs, trio.open_nursery() as nursery:
            opened = _OpenBucket(Bucket(fs, self._owner, self._umask), fs.session)
            if mode == "rw":
                nursery.start_soon(_clean_up, opened.bucket, info.name)
            yield opened
            nursery.cancel_scope.cancel()

    @contextlib.asynccontextmanager
    async def _open(self, info: VolumeInfo, mode: str) -> AsyncIterator[FileSystem]:
        # Without a write lease, a killed gateway does not block other clients.
        opening = open_volume(
            self._cluster,
            info.name,
            mode=mode,
            timeout=self._timeout,
            session_name=self._session_name,
            delegate=False,
        )
        try:
            async with opening as volume:
                if volume.fs.session.volume != info.volume_id:
                    raise S3Error("ServiceUnavailable", f"Volume {info.name} was replaced: retry.")
                volume.chunks.allowance = volume.fs.files.dirty.allowance
                with self.budget.including(volume.fs):
                    yield volume.fs
        except ConfigError as e:  # the key of an encrypted volume is missing
            raise S3Error("AccessDenied", f"The gateway cannot open {info.name}: {e}") from e
        except Forbidden as e:
            message = (
                f"The gateway cannot open {info.name}: {e}. An operator must check the gateway's"
                " credentials, and its DFS_KEY_FILE or DFS_KEY_COMMAND."
            )
            log.warning("%s", message)
            raise S3Error("AccessDenied", message) from e


async def _clean_up(bucket: Bucket, name: str) -> None:
    while True:
        try:
            await bucket.clean_up()
        except (DfsError, S3Error) as e:
            log.warning("could not remove the abandoned uploads of %s; will retry: %s", name, e)
        await trio.sleep(CLEAN_UP_INTERVAL)
