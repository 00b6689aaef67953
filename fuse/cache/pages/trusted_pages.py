"""Drops the pages of a `--trust-page-cache` mount whenever they may be out of date.

Such a mount is exclusive, and omits AUTO_INVAL_DATA. The kernel then serves a cached page without
a request, however old the file's attributes are. Pages have no timeout, so they stay readable for
as long as no mount process runs. A running process drops them in three cases:

- The lease has expired, so another machine may soon take the volume over. Only open files matter,
  because an OPEN waits for the leader, which refuses the mount after another writer.
- A change may have passed the kernel by; see `doubt`.
- The mount ends while files are open; see `dfs.fuse.kernel.last_sweep`.

The second case covers a failed change of a file, and all open files when `--survive` replaces the
process. Those drops run in the background. The third covers a fence, a forced unmount and a
supervisor that gives up, after which reads fail. The first `fstat`, `SEEK_END` or read beyond the
end of a file after a write still needs a request.
"""

import logging
import mmap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import inf

import trio

from dfs.client.session.session import Session
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.pages.page_sweeps import PageSweeps, SweepStart
from dfs.fuse.handles import OpenInodes
from dfs.volume import items

log = logging.getLogger(__name__)

INTERVAL = 1.0  # seconds between the checks of the lease, and between the sweeps without one


class TrustedPages:
    """The pages that the kernel serves without asking; use it only from the event loop."""

    def __init__(self, session: Session, invalidator: Invalidator, open_inodes: OpenInodes) -> None:
        self._session = session
        self._invalidator = invalidator
        self._open_inodes = open_inodes
        self.sweeps = PageSweeps()
        self.is_expired = False  # whether the lease had expired at the last check
        self._behind_requests: list[SweepStart] = []
        self._doubted: set[int] = set()  # inodes whose next commit may be that of a failed call
        session.on_change(self._committed)
        session.on_own_commit(self._committed)

    def doubt(self, ino: int) -> None:
        """Drop a file's pages now and at its next commit, as a failed call can take effect late."""
        if self._invalidator.expire_attributes(ino):  # Otherwise the kernel has no such inode.
            self._doubted.add(ino)
            self._invalidator.queue_inode(ino)

    def forget(self, ino: int) -> None:
        """Drop the state of an inode that the kernel has forgotten."""
        self._doubted.discard(ino)

    def _committed(self, keys: Sequence[bytes] | None) -> None:
        if not self._doubted:
            return
        changed = self._doubted if keys is None else {items.split_key(key)[0] for key in keys}
        for ino in changed & self._doubted:
            self._doubted.remove(ino)
            self._invalidator.queue_inode(ino)

    @contextmanager
    def locking(self, ino: int, end: int) -> Iterator[None]:
        """Surround a READ or WRITE that ends at the offset `end`.

        The request can keep its pages locked for a whole outage. No sweep gets past them, so
        another one must begin behind them.
        """
        behind = SweepStart(ino, end + -end % mmap.PAGESIZE)
        self._behind_requests.append(behind)
        try:
            yield
        finally:
            self._behind_requests.remove(behind)

    async def run(self) -> None:
        """Sweep the open files for as long as the lease is expired, until cancelled."""
        session = self._session
        safe_until = -inf
        while True:
            # A stale view promises no time, but the leader still honors the earlier promise.
            safe_until = max(safe_until, session.rights().protected_until)
            left = safe_until - session.cluster.clock.monotonic()
            if left > 0:
                self.is_expired = False
                await trio.sleep(min(left, INTERVAL))
                continue
            if not self.is_expired:
                log.warning("the lease has expired: dropping the cached pages of the open files")
            self.is_expired = True
            starts = [*map(SweepStart, self._open_inodes.all()), *self._behind_requests]
            await self.sweeps.begin(self._invalidator.device, starts)
            await trio.sleep(INTERVAL)
