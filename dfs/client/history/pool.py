"""The list of a volume's restore points and their open file systems, for `.snapshots`.

The list is read from the system volume on demand, and cached for a few seconds. If that volume is
slow or has no quorum, the old list is used, because restore points never change. Only a fresh list
can show that a name does not exist.

Each restore point is read through its own `FileSystem`. Recently used ones stay open and pinned
(`dfs.client.history.pins`), and all share one cache of tree nodes.
"""

import contextlib
import errno
from collections.abc import AsyncIterator
from math import inf

import trio

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client import states
from dfs.client.chunks.store import ChunkStore
from dfs.client.filesystem import FileSystem
from dfs.client.history.pins import reading
from dfs.client.history.reader_reports import reported
from dfs.client.history.timespec import utc_name
from dfs.client.registry import CREATED, VolumeInfo
from dfs.client.session.naming import make_session_name
from dfs.client.session.session import Session, open_session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.states import State, until
from dfs.client.volumes.user_access import granted_history, granted_volumes
from dfs.errors import DfsError, Forbidden, FsError
from dfs.volume.trees.nodecache import NodeCache

LIST_TTL = 5.0  # seconds for which the list is cached
LIST_TIMEOUT = 3.0  # seconds after which the previous list is used
MAX_IDLE = 4  # file systems that are kept besides those in use
IDLE_TIMEOUT = 300.0  # seconds after which they are closed, too
CACHE = 16 << 20  # bytes of file data, for each of them
NODES = 32 << 20  # bytes of tree nodes, for all


class OpenRestorePoint:
    """The file system of one restore point, with its user count and time of last use."""

    __slots__ = ("fs", "last", "scope", "users")

    def __init__(self, fs: FileSystem) -> None:
        self.fs = fs
        self.scope = trio.CancelScope()
        self.users = 0
        self.last = 0.0


class _ListRequest:
    """A pending request for the list, which concurrent callers share."""

    __slots__ = ("done", "error", "until")

    def __init__(self) -> None:
        self.until = trio.current_time() + LIST_TIMEOUT
        self.done = trio.Event()
        self.error: DfsError | None = None


class RestorePointPool:
    """Lists the restore points of a session's volume, and opens them on demand."""

    def __init__(self, session: Session, chunks: ChunkStore) -> None:
        """Nothing is read before `run`."""
        self._session = session
        self._chunks = chunks
        self._clock = session.cluster.clock
        self._nodes = NodeCache(NODES)
        self._states: dict[bytes, State] = {}
        self._listed_at = -inf
        self._request: _ListRequest | None = None
        self._opened: dict[State, OpenRestorePoint] = {}  # least recently used first
        self._opening = trio.Lock()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the background tasks of the file systems until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            while True:
                await trio.sleep(IDLE_TIMEOUT)
                before = self._clock.monotonic() - IDLE_TIMEOUT
                for state, opened in [*self._opened.items()]:
                    if not opened.users and opened.last < before:
                        self._close(state)

    def cached_bytes(self) -> int:
        """Return the size of the cached tree nodes and file data."""
        return self._nodes.used + sum(o.fs.files.cache.used for o in self._opened.values())

    def shrink(self, size: int) -> None:
        """Reduce the caches to about `size` bytes in total. They may then grow again."""
        if self.cached_bytes() > size:
            self._nodes.shrink(size // 2)
            for opened in self._opened.values():
                opened.fs.files.cache.shrink(size // 2 // len(self._opened))

    async def states(
        self, wanted: bytes | None = None, *, fresh: bool = False
    ) -> dict[bytes, State]:
        """Return the retained and the open restore points, by snapshot name or time.

        The cached list is not used if it lacks `wanted`, or if the caller asks for a `fresh` one.
        After `LIST_TIMEOUT` the previous list is returned, unless it lacks `wanted`. Raises
        `FsError`.

        A caller without a usable list waits until the session's deadline, and then gets EIO.
        """
        complete = wanted is None or wanted in self._states
        if complete and not fresh and self._clock.monotonic() - self._listed_at <= LIST_TTL:
            return self._states
        # A pending request may have read the list before the caller created a snapshot.
        may_be_old = self._request is not None
        await self._wait_for_list(wanted)
        if may_be_old and wanted not in self._states:
            await self._wait_for_list(wanted)
        return self._states

    async def _wait_for_list(self, wanted: bytes | None) -> None:
        """Wait for the pending request, or for a new one."""
        request = self._request
        if request is None:
            request = self._request = _ListRequest()
            self._background.start_soon(self._ask, request)
        known = self._listed_at > -inf and (wanted is None or wanted in self._states)
        with trio.CancelScope(deadline=request.until if known else inf):
            await request.done.wait()
            if request.error is not None and (not known or self._listed_at == -inf):
                raise request.error

    async def _ask(self, request: _ListRequest) -> None:
        try:
            self._states = self._by_name(*await self._read_list())
            self._listed_at = self._clock.monotonic()
        except Forbidden as e:  # The right may have been revoked, so the old list is discarded.
            self._states, self._listed_at = {}, -inf
            request.error = FsError(str(e), errno.EACCES)
        except DfsError as e:
            request.error = e
        self._request = None
        request.done.set()

    @property
    def _background(self) -> trio.Nursery:
        if self._nursery is None:
            raise RuntimeError("Shelf.run is not running")
        return self._nursery

    async def _read_list(self) -> tuple[list[State], list[State]]:
        """Return the history and the snapshots."""
        session = self._session
        cluster = session.cluster
        volume = session.volume
        deadline = session.deadline
        if await granted_volumes(cluster) is None:
            opening = open_session(cluster, SYSTEM_VOLUME, mode="ro", deadline=deadline)
            try:
                async with opening as system:
                    await system.refresh()
                    return await system.read(
                        lambda txn: (states.history(txn, volume), states.snapshots(txn, volume))
                    )
            except Forbidden:  # During an outage, a user is taken for an operator.
                if await granted_volumes(cluster) is None:
                    raise
        return await granted_history(cluster, volume, timeout=deadline)

    def _by_name(self, history: list[State], snapshots: list[State]) -> dict[bytes, State]:
        read = [state for state in self._opened if not state.name]  # open, but perhaps expired
        found = {utc_name(s.time): s for s in (*read, *history)}
        found |= {s.name: s for s in snapshots if until(s.name) is None}
        # `made_by` changes when the preceding restore point expires, and must not affect identity.
        return {name.encode(): state._replace(made_by=()) for name, state in found.items()}

    def session(self, state: State) -> FixedSession:
        """Return a session that reads a restore point."""
        session = self._session
        deadline = session.deadline
        fixed = FixedSession(
            session.cluster,
            session.volume,
            session.params,
            state.root,
            state.seq,
            deadline=deadline,
        )
        fixed.nodes = self._nodes
        return fixed

    @contextlib.asynccontextmanager
    async def reading(self, state: State) -> AsyncIterator[FileSystem]:
        """Use the file system of a restore point for the duration of a `with` block."""
        opened = await self.acquire(state)
        try:
            yield opened.fs
        finally:
            self.release(opened)

    async def acquire(self, state: State) -> OpenRestorePoint:
        """Return the file system of a restore point, which stays open until `release`."""
        if state not in self._opened:
            async with self._opening:
                if state not in self._opened:
                    await self._open(state)
        opened = self._opened[state] = self._opened.pop(state)
        opened.users += 1
        return opened

    def release(self, opened: OpenRestorePoint) -> None:
        """End one use, and close the oldest idle file systems if there are too many."""
        opened.users -= 1
        opened.last = self._clock.monotonic()
        idle = [state for state, other in self._opened.items() if not other.users]
        for state in idle[:-MAX_IDLE]:
            self._close(state)

    def _close(self, state: State) -> None:
        self._opened.pop(state).scope.cancel()

    async def _open(self, state: State) -> None:
        fixed = self.session(state)
        opened = OpenRestorePoint(FileSystem(fixed, self._chunks, cache_bytes=CACHE))
        await self._background.start(self._serve, opened, fixed, state)
        self._opened[state] = opened

    async def _serve(
        self,
        opened: OpenRestorePoint,
        fixed: FixedSession,
        state: State,
        *,
        task_status: trio.TaskStatus[None],
    ) -> None:
        session = self._session
        info = VolumeInfo(session.params["name"], session.volume, CREATED, session.params)
        by = make_session_name(".snapshots", self._clock.time_ns())
        with opened.scope:
            async with reading(session.cluster, info, state, by=by), reported(fixed, session.name):
                await opened.fs.run(task_status=task_status)
