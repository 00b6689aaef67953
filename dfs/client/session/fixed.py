"""A session at a past state of a volume: nobody changes it, so no home is asked for anything."""

import errno
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, NoReturn, TypeVar

import trio

from dfs.client.connect import Cluster
from dfs.client.posix.attributes import fs_error
from dfs.client.session.session import DEADLINE, Session
from dfs.errors import DfsError, FsError, NotFound
from dfs.volume.localtxn import LocalTxn
from dfs.volume.tree import Missing
from dfs.volume.view import Txn, View

T = TypeVar("T")
AHEAD = 1000  # nodes, of 8 KiB


class FixedSession(Session):
    """Reads one tree of a volume, and others of the same volume through the same cache (`look`).

    Its view is always fresh and never moves.  What writes is refused with EROFS.  Whoever keeps the
    state may give it up meanwhile; what is read after its nodes or chunks were deleted is ESTALE.
    """

    def __init__(
        self,
        cluster: Cluster,
        volume: bytes,
        params: dict[str, Any],
        root: bytes,
        seq: int,
        *,
        time: int = 0,
        deadline: float = DEADLINE,
    ) -> None:
        """At the tree `root`, which holds the journal up to entry `seq`, of `time` (ns)."""
        super().__init__(cluster, volume, mode="ro", deadline=deadline)
        self.time = time
        self._freshness.limit = inf
        self._standing.begin(0, root, seq, params)
        self.locks.keep_local()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """There is nothing to follow."""
        self._freshness.confirm(self._clock.monotonic())
        task_status.started()

    async def close(self) -> None:
        """No home knows of it."""

    async def refresh(self) -> None:
        """What is committed now is no matter."""

    @property
    def view_is_current(self) -> bool:
        """Nobody changes what is past."""
        return True

    @property
    def lease_remaining(self) -> float:
        """For ever."""
        return inf

    async def read(self, op: Callable[[Txn], T]) -> T:
        """See `Session.read`."""
        return await self.read_tree(self.view.root, op)

    async def read_tree(self, root: bytes, op: Callable[[Txn], T]) -> T:
        """Run a read-only operation on any tree of the volume."""
        view = self.view
        if root != view.root:
            view = View(self.nodes, root, view.seq, view.salt)
        while True:
            try:
                return op(LocalTxn(view))
            except Missing as e:
                await self.fetch(e.hashes)

    async def prefetch(self, hashes: Sequence[bytes]) -> None:
        """Get tree nodes that will be looked at, as many as there is room for, in one request."""
        wanted = [name for name in dict.fromkeys(hashes) if name and name not in self.nodes]
        if wanted:
            await self.fetch(wanted[:AHEAD])

    async def fetch(self, hashes: Sequence[bytes]) -> None:
        """See `Session.fetch`."""
        try:
            await self._feed.fetch(hashes)
        except FsError as e:
            if isinstance(e.__cause__, DfsError):
                raise self.unreadable("a part of the tree", e.__cause__) from e.__cause__
            raise

    def unreadable(self, what: str, error: DfsError) -> FsError:
        """See `Session.unreadable`."""
        if isinstance(error, NotFound):
            return FsError(
                f"{what} is gone: this restore point has expired or its data is lost; choose"
                " another restore point",
                errno.ESTALE,
            )
        return super().unreadable(what, error)

    async def transact(self, op: Callable[[Txn], T], **_options: Any) -> NoReturn:
        """Refused."""
        raise fs_error(errno.EROFS, "a restore point of the volume")
