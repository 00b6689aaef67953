"""The kept states of one volume as whoever browses them has them at hand.

The list is read from the system volume when it is asked for, and taken as it was for some seconds.
While that has no quorum or is slow, what was known last is an answer, too: a state never changes.
But only a new list can tell that there is no state of a name.
A state is read through a `FileSystem` of its own; those that were used last are kept for a while,
and so are their states (`dfs.client.pins`).  All of them share one cache of tree nodes.
"""

import contextlib
from collections.abc import AsyncIterator
from math import inf

import trio

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client import states
from dfs.client.chunks.store import ChunkStore
from dfs.client.filesystem import FileSystem
from dfs.client.history.timespec import utc_name
from dfs.client.pins import reading
from dfs.client.registry import CREATED, VolumeInfo
from dfs.client.session.fixed import FixedSession
from dfs.client.session.naming import make_session_name
from dfs.client.session.session import Session, open_session
from dfs.client.states import State, until
from dfs.errors import DfsError
from dfs.volume.nodecache import NodeCache
from dfs.volume.view import Txn

LIST_TTL = 5.0  # seconds for which the list is taken as it was
LIST_TIMEOUT = 3.0  # seconds without an answer after which what was known before will do
MAX_IDLE = 4  # file systems that are kept besides those in use
IDLE = 300.0  # seconds after which they are closed, too
CACHE = 16 << 20  # bytes of file data, for each of them
NODES = 32 << 20  # bytes of tree nodes, for all


class OpenRestorePoint:
    """The file system of one state, how many use it now, and when the last one did."""

    __slots__ = ("fs", "last", "scope", "users")

    def __init__(self, fs: FileSystem) -> None:
        """Nobody uses it."""
        self.fs = fs
        self.scope = trio.CancelScope()
        self.users = 0
        self.last = 0.0


class _Question:
    """A list that was asked for, by whoever needs one meanwhile."""

    __slots__ = ("done", "error", "until")

    def __init__(self) -> None:
        """It was asked for just now."""
        self.until = trio.current_time() + LIST_TIMEOUT
        self.done = trio.Event()
        self.error: DfsError | None = None


class RestorePointPool:
    """The states of the volume of a session, by name."""

    def __init__(self, session: Session, chunks: ChunkStore) -> None:
        """Nothing is read before `run`."""
        self._session = session
        self._chunks = chunks
        self._clock = session.cluster.clock
        self._nodes = NodeCache(NODES)
        self._states: dict[bytes, State] = {}
        self._listed_at = -inf
        self._question: _Question | None = None
        self._opened: dict[State, OpenRestorePoint] = {}  # what was used last is the last
        self._opening = trio.Lock()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Background work of the file systems; until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            while True:
                await trio.sleep(IDLE)
                before = self._clock.monotonic() - IDLE
                for state, opened in [*self._opened.items()]:
                    if not opened.users and opened.last < before:
                        self._close(state)

    async def states(self, wanted: bytes | None = None) -> dict[bytes, State]:
        """All that are kept or read: snapshots by name, the others by time.

        If no answer comes for `LIST_TIMEOUT`, those that were known last; but if `wanted` is none of
        them, whether there is one of that name is waited for.  Raises `FsError`.
        """
        if self._clock.monotonic() - self._listed_at <= LIST_TTL:
            return self._states
        question = self._question
        if question is None:
            question = self._question = _Question()
            self._background.start_soon(self._ask, question)
        known = self._listed_at > -inf and (wanted is None or wanted in self._states)
        with trio.CancelScope(deadline=question.until if known else inf):
            await question.done.wait()
            if question.error is not None and not known:
                raise question.error
        return self._states

    async def _ask(self, question: _Question) -> None:
        session = self._session
        try:
            async with open_session(
                session.cluster, SYSTEM_VOLUME, mode="ro", deadline=session.deadline
            ) as system:
                await system.refresh()
                self._states = await system.read(self._list)
            self._listed_at = self._clock.monotonic()
        except DfsError as e:
            question.error = e
        self._question = None
        question.done.set()

    @property
    def _background(self) -> trio.Nursery:
        if self._nursery is None:
            raise RuntimeError("Shelf.run is not running")
        return self._nursery

    def _list(self, txn: Txn) -> dict[bytes, State]:
        volume = self._session.volume
        read = [state for state in self._opened if not state.name]  # that history may have given up
        found = {utc_name(s.time): s for s in (*read, *states.history(txn, volume))}
        found |= {s.name: s for s in states.snapshots(txn, volume) if until(s.name) is None}
        # Who wrote is told anew when the state before goes: that makes no other state of it.
        return {name.encode(): state._replace(made_by=()) for name, state in found.items()}

    def session(self, state: State) -> FixedSession:
        """A session at a state."""
        session = self._session
        fixed = FixedSession(
            *(session.cluster, session.volume, session.params, state.root, state.seq),
            deadline=session.deadline,
        )
        fixed.nodes = self._nodes
        return fixed

    @contextlib.asynccontextmanager
    async def reading(self, state: State) -> AsyncIterator[FileSystem]:
        """The file system of a state, for the length of the block."""
        opened = await self.acquire(state)
        try:
            yield opened.fs
        finally:
            self.release(opened)

    async def acquire(self, state: State) -> OpenRestorePoint:
        """The file system of a state, until it is given back."""
        if state not in self._opened:
            async with self._opening:
                if state not in self._opened:
                    await self._open(state)
        opened = self._opened[state] = self._opened.pop(state)
        opened.users += 1
        return opened

    def release(self, opened: OpenRestorePoint) -> None:
        """It is not used any more by one who took it."""
        opened.users -= 1
        opened.last = self._clock.monotonic()
        idle = [state for state, other in self._opened.items() if not other.users]
        for state in idle[:-MAX_IDLE]:
            self._close(state)

    def _close(self, state: State) -> None:
        self._opened.pop(state).scope.cancel()

    async def _open(self, state: State) -> None:
        opened = OpenRestorePoint(FileSystem(self.session(state), self._chunks, cache_bytes=CACHE))
        await self._background.start(self._serve, opened, state)
        self._opened[state] = opened

    async def _serve(
        self, opened: OpenRestorePoint, state: State, *, task_status: trio.TaskStatus[None]
    ) -> None:
        session = self._session
        info = VolumeInfo(session.params["name"], session.volume, CREATED, session.params)
        by = make_session_name(".snapshots", self._clock.time_ns())
        with opened.scope:
            async with reading(session.cluster, info, state, by=by):
                await opened.fs.run(task_status=task_status)
