"""The worker's session on a volume, which is open only while the worker needs it."""

from collections.abc import Awaitable, Callable

import trio

from dfs.client.connect import Cluster
from dfs.client.session.requests import closing
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.requests.flushing import LEADER_WAIT
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import DEADLINE, Session, open_session
from dfs.errors import Outdated
from dfs.geo.storage import ClusterTrees
from dfs.volume.entries import JOURNALED
from dfs.volume.view import Txn
from dfs.wire.geo_report import SESSION_NAME
from dfs.wire.methods import session_rpc
from dfs.wire.methods.session_rpc import FlushRequest


async def close_dead_sessions(cluster: Cluster, volume: bytes) -> None:
    """End the sessions of killed workers, for which each flush would otherwise wait for a day.

    A worker has no lease, lock or buffered write, so a live one would lose nothing.
    """
    writers = (await force_checkpoint(cluster, volume, JOURNALED)).writers
    if any(name == SESSION_NAME for name, _ in writers):
        router = VolumeRouter(cluster, volume)
        reply = await router.ask_any(
            session_rpc.FLUSH, FlushRequest(volume, call=0), timeout=DEADLINE, waits=LEADER_WAIT
        )
        for sid in [sid for sid, name in reply.unflushed if name == SESSION_NAME]:
            await closing.close(router, volume, sid)


class WorkerSession:
    """Opens a session of this mode on demand, in a task of `nursery`."""

    def __init__(self, store: ClusterTrees, mode: str, nursery: trio.Nursery) -> None:
        self.current: Session | None = None
        self._store = store
        self._mode = mode
        self._nursery = nursery
        self._closing = self._closed = trio.Event()

    async def open(self) -> Session:
        """The session, which is opened if necessary. Raises the errors of `Session.run`."""
        session: Session = self.current or await self._nursery.start(self._run)
        self.current = session
        return session

    async def _run(self, task_status: trio.TaskStatus[Session]) -> None:
        self._closing = trio.Event()
        self._closed = trio.Event()
        cluster = self._store.volumes.cluster
        volume = self._store.info.volume_id
        async with open_session(cluster, volume, mode=self._mode, name=SESSION_NAME) as session:
            task_status.started(session)
            await self._closing.wait()
        self._closed.set()

    async def close(self) -> None:
        """End the session, if there is one."""
        if self.current is not None:
            self.current = None
            self._closing.set()
            await self._closed.wait()

    async def transact[T](
        self, op: Callable[[Txn], T], turn: Callable[[], Awaitable[None]] | None = None
    ) -> T:
        """Commit changes that reference new chunks or those of named trees; see `Session.transact`.

        The leader refuses the commit once GC could have deleted those chunks under a fenced worker.
        """
        session = await self.open()
        while True:
            oldest = await self._store.confirm()
            await self._store.written.secure()
            try:
                return await session.transact(op, oldest=oldest, turn=turn)
            except Outdated:
                await trio.sleep(0.1)
