"""A read-only session on a restore point, which never changes and so needs no leader."""

import errno
import logging
from collections.abc import Callable, Sequence
from math import inf
from typing import NoReturn

import trio

from dfs.base.ids import NO_SESSION
from dfs.client.connect import Cluster
from dfs.client.posix.attributes import fs_error
from dfs.client.session.rights import InodeRights
from dfs.client.session.session import DEADLINE, Session
from dfs.errors import DfsError, FsError, NotFound
from dfs.volume.localtxn import LocalTxn
from dfs.volume.records.params import VolumeParams
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn, View

log = logging.getLogger(__name__)

MAX_PREFETCH_NODES = 1000  # tree nodes of 8 KiB that `prefetch` requests at most
_UNCHANGING = InodeRights(
    fresh=True, current=True, protected_until=inf, keeps_place=True, place_until=inf
)
_REFUSED = InodeRights()


class FixedSession(Session):
    """Reads one fixed tree of a volume, and other trees of it through the same cache.

    Writes fail with EROFS. If the restore point expires, reads of deleted data fail with ESTALE.
    `dfs.client.history.reader_reports` checks that its user may still read.
    """

    def __init__(
        self,
        cluster: Cluster,
        volume: bytes,
        params: VolumeParams,
        root: bytes,
        seq: int,
        *,
        time: int = 0,
        deadline: float = DEADLINE,
    ) -> None:
        """`root` is the tree that covers the journal up to entry `seq`; `time` is in ns."""
        super().__init__(cluster, volume, mode="ro", deadline=deadline)
        self.time = time
        self._freshness.permanent = True
        self._follower.begin(NO_SESSION, root, seq, params)
        self._feed.leave_tree = None
        self.locks.keep_local()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Report `started` and return; no background task is needed."""
        self._freshness.confirm(self._clock.monotonic())
        task_status.started()

    async def close(self) -> None:
        """Do nothing, because the leader does not know this session."""

    async def commit_pending(self) -> None:
        """Do nothing, because even an evicted reader has no change to lose."""

    def deny(self, why: str) -> None:
        """Let all reads fail with EACCES until `admit`."""
        was_denied = bool(self._freshness.denied)
        self._freshness.deny(why)
        if not was_denied:
            log.warning("volume %s can no longer be read: %s", self.volume.hex(), why)
            self._state.hooks.notify_changed(None)  # The caches above would answer for ever.

    def admit(self) -> None:
        """Record that the cluster has accepted this reader."""
        self._freshness.confirm(self._clock.monotonic())

    async def refresh(self, *inos: int) -> None:
        """Only check the access, because later commits do not affect a restore point."""
        await self.wait_fresh()

    def rights(self, *inos: int) -> InodeRights:
        """Every inode is current for ever, and none is writable."""
        return _UNCHANGING if self._freshness.is_fresh else _REFUSED

    async def read[T](self, op: Callable[[Txn], T]) -> T:
        """See `Session.read`."""
        return await self.read_tree(self.view.root, op)

    async def read_tree[T](self, root: bytes, op: Callable[[Txn], T]) -> T:
        """Run a read-only operation on any tree of the volume."""
        await self.wait_fresh()
        view = self.view
        if root != view.root:
            view = View(self.nodes, root, view.seq, view.salt)
        while True:
            try:
                return op(LocalTxn(view))
            except Missing as e:
                await self.fetch(e.hashes)

    async def prefetch(self, hashes: Sequence[bytes]) -> None:
        """Fetch up to `MAX_PREFETCH_NODES` tree nodes that will be read soon, in one request."""
        wanted = [name for name in dict.fromkeys(hashes) if name and name not in self.nodes]
        if wanted:
            await self.fetch(wanted[:MAX_PREFETCH_NODES])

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

    async def transact[T](self, op: Callable[[Txn], T], **_options: object) -> NoReturn:
        """Raise `FsError` EROFS."""
        raise fs_error(errno.EROFS, "a restore point of the volume")
