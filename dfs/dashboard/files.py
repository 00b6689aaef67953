"""Reads and restores the files of a volume on behalf of a user.

The dashboard's own credential has operator access, so `BrowsedVolume.find` enforces the user's
rights. Everything afterwards uses the volume's ID, to which the grant is tied, and not its name.

A session lasts for one request. There is no pool, because an idle session would keep its caches and
the pin on its restore point.
"""

import contextlib
import errno
import gc
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import trio

from dfs.client.chunks.client import ChunkClient
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.connect import Cluster
from dfs.client.diagnosis import answered
from dfs.client.filesystem import FileSystem
from dfs.client.history.pins import reading
from dfs.client.history.restore import Restore, RestoreProgress
from dfs.client.history.restore_points import RestorePoints, current_state, read_restore_points
from dfs.client.history.tree_paths import names_of
from dfs.client.history.versions import PathHistory, history_of
from dfs.client.lifetime import filesystem_of
from dfs.client.opening import TIMEOUT, open_volume, registry
from dfs.client.paths import real_path, resolve
from dfs.client.posix import listing
from dfs.client.posix.attributes import Attr
from dfs.client.registry import SEALED_KEY, VolumeInfo
from dfs.client.session.naming import make_session_name
from dfs.client.session.session import Session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.states import State, until
from dfs.dashboard.logins import DashboardUser
from dfs.errors import AlreadyExists, Forbidden, FsError, NotFound, VolumeNotFound
from dfs.volume import items
from dfs.volume.view import Txn

CACHE_BYTES = 32 << 20  # of file data, for each download
BATCH = 2000  # names that are read at once
PART = 20_000  # names that one request sorts
SEARCHED = 500_000  # names that one request compares with a search text


def no_such_volume(name: str) -> VolumeNotFound:
    """The error for a volume that is absent or not granted; a user must not learn which."""
    return VolumeNotFound(f"there is no volume {name}, or you have no grant for it")


def _no_history(name: str) -> Forbidden:
    return Forbidden(
        f"your grant does not include the snapshots and history of volume {name}: ask an operator"
        " for the right +history"
    )


class DirectoryPart(NamedTuple):
    """Names of a directory, sorted with directories first."""

    names: list[bytes]
    rest: int  # the cookie at which the next part begins; 0 at the end


class DirectoryRow(NamedTuple):
    """A row of a directory listing."""

    name: bytes
    attr: Attr
    target: bytes  # of a symbolic link


@dataclass(frozen=True, slots=True)
class BrowsedVolume:
    """A volume that a user may read, as it is now or at the restore point `state`."""

    cluster: Cluster
    user: DashboardUser
    info: VolumeInfo
    points: RestorePoints  # empty without the right to read them
    state: State | None

    @classmethod
    async def find(
        cls, cluster: Cluster, user: DashboardUser, name: str, at: str, *, history: bool = False
    ) -> BrowsedVolume:
        """Look up a volume, and the restore point `at` unless it is "". Raises `DfsError`.

        With `history` or `at`, the user needs the right to read the restore points.
        """
        if user.grants and name not in (granted for granted, _ in user.grants.volumes.values()):
            raise no_such_volume(name)
        if user.grants and (at or history) and name not in user.grants.history:
            raise _no_history(name)
        # The closed sessions of earlier requests are reference cycles that hold large caches.
        # Python counts objects and not bytes, so it would collect them far too late.
        gc.collect()
        points = RestorePoints(name, [], [])
        async with registry(cluster, mode="ro") as volumes:
            try:
                info = await volumes.find(name)
            except VolumeNotFound:
                if user.is_operator:
                    raise
                raise no_such_volume(name) from None  # the message may name other volumes
            if user.may_read_history(info.volume_id):
                points = await volumes.read(partial(read_restore_points, info=info))
        if not user.is_operator:  # A pin may retain a restore point that has expired or was purged.
            points = points._replace(snapshots=[s for s in points.snapshots if not until(s.name)])
        if not user.may_read(info.volume_id):
            raise no_such_volume(name)
        if (at or history) and not user.may_read_history(info.volume_id):
            raise _no_history(name)
        state = points.find(at, await cluster_now(cluster)) if at else None
        return cls(cluster, user, info, points, state)

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[FileSystem]:
        """Open the volume read-only and without a key, which names and attributes do not need."""
        cluster = self.cluster
        info = self.info
        name = make_session_name(self._label, cluster.clock.time_ns())
        async with contextlib.AsyncExitStack() as stack:
            if self.state is None:
                session = Session(cluster, info.volume_id, mode="ro", name=name, deadline=TIMEOUT)
            else:
                await stack.enter_async_context(reading(cluster, info, self.state, by=name))
                session = self._fixed(self.state)
            opening = filesystem_of(session, self._chunk_client, cache_bytes=CACHE_BYTES)
            yield await stack.enter_async_context(
                answered(cluster, f"volume {info.name}", info.volume_id, opening, TIMEOUT)
            )

    async def stat(self, fs: FileSystem, path: bytes, *, follow: bool = True) -> Attr:
        """The attributes of a path. Raises `NotFound` or `FsError`."""
        try:
            return await resolve(fs, path, follow=follow)
        except FsError as e:
            if e.errno not in (errno.ENOENT, errno.ENOTDIR):
                raise
            when = " at this restore point" if self.state else ""
            raise NotFound(f"there is no {self.location(path)}{when}") from e

    def location(self, path: bytes) -> str:
        """A path as the command line writes it."""
        return f"{self.info.name}:{os.fsdecode(path)}"

    async def is_encrypted(self, session: Session) -> bool:
        """Whether file contents need a key."""
        secret = await session.read(lambda txn: txn.get(items.SECRET_KEY))
        return secret is not None or SEALED_KEY in self.info.params

    async def refuse_encrypted(self, fs: FileSystem, command: str) -> None:
        """Raise `Forbidden` for an encrypted volume. A login proves nothing about its key."""
        if await self.is_encrypted(fs.session):
            raise Forbidden(
                f"volume {self.info.name} is encrypted, and the dashboard has no keys: run"
                f" `dfs {command}` on a machine that has the key"
            )

    def require_restore_right(self) -> None:
        """Raise `Forbidden` unless the user may restore files."""
        if not self.user.may_restore(self.info.volume_id):
            raise Forbidden(
                f"restoring files needs the grant {self.info.name}:rw+history: ask an operator for"
                " it, or download the file"
            )

    async def history(self, path: bytes) -> tuple[PathHistory, State, bool]:
        """The versions of a path, the current state, and whether the volume is encrypted."""
        now = await current_state(self.cluster, self.info.volume_id, deadline=TIMEOUT)
        session, states = self._fixed(now), [*self.points.by_time(), now]
        found = await history_of(session, await names_of(session, path, reversed(states)), states)
        if not found.versions:
            raise NotFound(f"there is no {self.location(path)}, now or in any restore point")
        return found, now, await self.is_encrypted(session)

    async def restore(
        self, path: bytes, new_name: bytes, *, replace: bool
    ) -> tuple[RestoreProgress, bool]:
        """Restore a path under `new_name` in its directory, completely or not at all.

        Returns the totals, and whether the volume's replication factor has changed since.
        """
        self.require_restore_right()
        done = RestoreProgress()
        name = self.info.name

        def unreadable(below: bytes, error: FsError) -> None:
            raise FsError(
                f"the file {self.location(path + below)} was {error}; the restore was cancelled,"
                " but `dfs restore --to` can restore the other files",
                error.errno,
            )

        async with self.open() as past:
            await self.refuse_encrypted(past, "restore")
            source = await self.stat(past, path, follow=False)
            parent = await real_path(past, path.rpartition(b"/")[0])
            target = parent.rstrip(b"/") + b"/" + new_name
            async with open_volume(self.cluster, name, user=self._label) as live:
                if live.fs.session.volume != self.info.volume_id:
                    raise no_such_volume(name)
                job = Restore(past, live.fs, live.chunks, done, unreadable=unreadable)
                try:
                    then, now = await job.restore(source, target, force=replace, parents=True)
                except AlreadyExists as e:
                    raise AlreadyExists(
                        f"the path {self.location(target)} exists, so nothing was restored"
                    ) from e
        return done, then != now

    @property
    def _label(self) -> str:
        return f"dashboard for {self.user.name}"

    def _fixed(self, state: State) -> FixedSession:
        version = self.info.volume_id, self.info.params, state.root, state.seq
        return FixedSession(self.cluster, *version, time=state.time, deadline=TIMEOUT)

    def _chunk_client(self, session: Session) -> ChunkClient:
        c = self.cluster
        return ChunkClient(c.rpc, c.get_map, c.clock, salt=session.params["salt"], random=c.random)


async def read_part(fs: FileSystem, ino: int, cookie: int, search: str) -> DirectoryPart:
    """The names after `cookie` that contain `search`.

    A directory is stored in the order of hashes, so sorting needs all names. To bound time and
    memory, a huge directory is divided into parts that are sorted separately.
    """
    found: list[tuple[bool, str, bytes]] = []
    search = search.casefold()
    seen = 0

    def next_batch(txn: Txn) -> list[listing.Name]:
        return [*listing.names(txn, ino, cookie, BATCH, ())]

    while (batch := await fs.session.read(next_batch)) and len(found) < PART and seen < SEARCHED:
        for name, _, _, kind in batch:
            if search in (text := name.decode(errors="backslashreplace").casefold()):
                found.append((kind != items.DIR, text, name))
        cookie, seen = batch[-1][1], seen + len(batch)
        await trio.lowlevel.checkpoint()
    return DirectoryPart([name for _, _, name in sorted(found)], cookie if batch else 0)


async def describe(fs: FileSystem, ino: int, names: list[bytes]) -> list[DirectoryRow]:
    """The rows for those of these names that are still in a directory."""
    return [
        DirectoryRow(name, attr, await fs.readlink(attr.ino) if attr.is_symlink else b"")
        for name in names
        if (attr := await fs.find(ino, name)) is not None
    ]
