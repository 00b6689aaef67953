"""The queue and thread that send cache invalidations to the kernel.

Notifications block: a name cannot be invalidated while a request in its directory is unanswered.
Handlers therefore queue them. The queue coalesces by inode and name, and is bounded. On overflow it
drops the oldest names, which expire in the kernel within a second anyway. It only defers inodes,
because their pages never expire. During a `drain`, an overflow takes the newest entries instead.

A kernel without FUSE_EXPIRE_ONLY gets no queued names; `dfs.fuse.cache.nested_mounts` says why.

The same thread sends FUSE_NOTIFY_PRUNE, which evicts unused inodes as memory pressure does.
Invalidating their names is no substitute, because open files would appear deleted. Before Linux
6.18, nothing is therefore pruned, and `dfs.fuse.cache.eviction` limits the inodes.
"""

import errno
import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence

import trio

from dfs.fuse.cache.pages.overtaken_writes import OvertakenWrites
from dfs.fuse.cache.pages.written_pages import PageDrop
from dfs.fuse.notifications import extend as notify_extend
from dfs.fuse.notifications import invalidate_pages
from dfs.fuse.notifications import prune as notify_prune

log = logging.getLogger(__name__)

LIMIT = 10_000  # queued invalidations before the queue overflows
DROP_WAIT = 2.0  # seconds
END = 0.1  # seconds that the end of the thread may take
# (inode, b"") or (parent, name). A negative inode is a *marker*, for which nothing is sent. `drain`
# queues one to learn when the thread has passed everything before it.
Key = tuple[int, bytes]
NAMES_VALID = 1.0  # seconds until the kernel asks again for a name that was dropped from the queue

PRUNE_AT_ONCE = 512  # inodes in one notification
PRUNE_LATER = 1 << 16  # the most inodes that wait to be pruned: two or three batches


class Invalidator:
    """The invalidation queue of a mount, and the thread that delivers it."""

    def __init__(
        self,
        *,
        invalidate_inode: Callable[..., None],
        invalidate_entry: Callable[..., None],
        can_expire: Callable[[], bool] = lambda: True,
        limit: int = LIMIT,
        prune: Callable[[int, Sequence[int]], None] = notify_prune,
    ) -> None:
        """Start the thread; the first three functions are those of a `FuseTransport`."""
        self.can_expire = can_expire
        self.device = -1  # the descriptor of /dev/fuse; -1 before the mount and after `stop`
        self.overtaken = OvertakenWrites()
        self._notify_prune = prune
        self._prune_refused = False
        self._to_prune: list[int] = []
        self._limit = limit
        self._invalidate_inode = invalidate_inode
        self.activity = 0  # It changes whenever the invalidation of an inode begins or ends.
        self._entry = invalidate_entry
        # The queue, oldest first. Each key has the callbacks that wait for its delivery.
        self._pending: dict[Key, list[Callable[[], None]]] = {}
        self._delivering: Key | None = None  # the invalidation that is being delivered
        # Inodes whose invalidation failed with ENOENT. The kernel may have been about to apply a
        # reply with their old attributes.
        self._missed: set[int] = set()
        self._deferred: set[int] = set()  # inodes deferred by an overflow
        self._markers = 0
        self._expired_at = 0.0  # when all dropped names have expired in the kernel
        self._condition = threading.Condition()
        self._stopped = False
        self._sent = 0
        self._dropped = 0
        self._pruned = 0
        self._thread = threading.Thread(target=self._run, name="invalidate", daemon=True)
        self._thread.start()

    def statistics(self) -> dict[str, int]:
        """Counters."""
        return {
            "pending": len(self._pending),
            "sent": self._sent,
            "dropped": self._dropped,
            "pruned": self._pruned,
        }

    def queue_inode(self, ino: int) -> None:
        """Queue the invalidation of an inode's attributes and pages."""
        self._put((ino, b""), None)

    def expire_attributes(self, ino: int) -> bool:
        """Invalidate an inode's attributes at once; return whether the kernel has the inode.

        This notification never blocks, so a handler may send it.
        """
        try:
            self._inode(ino, attr_only=True)
        except OSError as e:  # ENOENT: the kernel does not know it
            log.debug("attributes of inode %x: %s", ino, e)
            return False
        return True

    def queue_entry(self, parent: int, name: bytes) -> None:
        """Queue the expiry of a name, unless the kernel would detach the mounts below it."""
        if self.can_expire():
            self._put((parent, name), None)

    def queue_all_entries(self, names: Iterable[Key]) -> None:
        """Queue the expiry of all the kernel's names, or make `drain` wait until they time out."""
        if self.can_expire():
            for key in names:
                self._put(key, None)
        else:
            self._expired_at = time.monotonic() + NAMES_VALID

    @property
    def can_prune(self) -> bool:
        """Whether `prune` is believed to work; only its first use reveals an old kernel."""
        return self.device >= 0 and not self._prune_refused

    def prune(self, inos: list[int]) -> None:
        """Queue the eviction of those inodes that are unused, at the lowest priority.

        The request is dropped if too many inodes are already waiting.
        """
        with self._condition:
            if self.can_prune and len(self._to_prune) <= PRUNE_LATER:
                self._to_prune += inos
                self._condition.notify()

    def expire(self, names: Mapping[Key, int]) -> None:
        """Expire names and attributes; this blocks, so call it from a thread.

        `names` maps (parent, name) to the inode, or to 0 for an absent name. With an empty name,
        only the attributes expire. Unless the kernel `can_expire`, the names must be wrong.
        """
        for (parent, name), ino in names.items():
            if self._stopped:
                return
            try:
                if name:
                    self._entry(parent, name)
            except OSError as e:
                if e.errno == errno.ENODEV:  # unmounted
                    return
            if ino:
                self.expire_attributes(ino)

    async def wait_inode(self, ino: int, timeout: float = 1.0) -> bool:
        """Invalidate an inode, and return whether that completed within `timeout` seconds.

        The OPEN handler may wait here: dropping pages waits only for reads that are in flight, and
        for no lock that an open holds.
        """
        with trio.move_on_after(timeout):
            await self._deliver((ino, b""))
            return True
        return False

    def is_drained(self, ino: int) -> bool:
        """Return whether `drain` has nothing to wait for."""
        with self._condition:
            busy = self._pending or self._delivering or self._deferred or ino in self._missed
            return not busy and time.monotonic() >= self._expired_at

    async def drain(self, ino: int) -> None:
        """Wait until all queued invalidations have taken effect and the inode `is_current`."""
        if self.is_drained(ino):
            return
        with self._condition:
            while self._deferred:
                self._pending.setdefault((self._deferred.pop(), b""), [])
            if ino in self._missed:
                self._pending.setdefault((ino, b""), [])
        self._markers += 1
        await self._deliver((-self._markers, b""))
        if (left := self._expired_at - time.monotonic()) > 0:
            await trio.sleep(left)

    async def extend(self, ino: int, size: int) -> None:
        """Raise the kernel's size of a file; this may wait for a read of the file's last page."""
        try:
            await trio.to_thread.run_sync(
                lambda: notify_extend(self.device, ino, size), abandon_on_cancel=True
            )
        except OSError as e:  # ENOENT: the kernel does not know it; ENODEV: unmounted
            log.debug("size of inode %x: %s", ino, e)

    async def _deliver(self, key: Key) -> None:
        done = trio.Event()
        token = trio.lowlevel.current_trio_token()

        def wake() -> None:
            try:
                token.run_sync_soon(done.set)
            except trio.RunFinishedError:
                log.debug("the loop ended before an invalidation did")

        self._put(key, wake)
        await done.wait()

    async def write_back(self, ino: int, timeout: float) -> bool:
        """Make the kernel write and drop a file's pages; return False after `timeout` seconds.

        This bypasses the queue, because the calling request may hold the inode's lock in the
        kernel. A queued name could be waiting for an unlink that waits for that lock.
        """
        with trio.move_on_after(timeout):
            try:
                await trio.to_thread.run_sync(self._drop_pages, ino, abandon_on_cancel=True)
            except OSError as e:  # ENOENT: the kernel does not know it; ENODEV: unmounted
                log.debug("pages of inode %x: %s", ino, e)
            return True
        return False

    async def drop_from(self, ino: int, start: int) -> None:
        """Make the kernel write and drop the pages from an offset on; this bypasses the queue.

        A page that stays locked for `DROP_WAIT` is being read, and so gets current bytes.
        """

        def drop() -> None:
            with self.overtaken.dropping(ino):
                invalidate_pages(self.device, ino, start)

        with trio.move_on_after(DROP_WAIT):
            try:
                await trio.to_thread.run_sync(drop, abandon_on_cancel=True)
            except OSError as e:  # ENOENT: the kernel does not know it; ENODEV: unmounted
                log.debug("pages of inode %x: %s", ino, e)

    async def drop_written(self, ino: int, start: int, end: int) -> bool:
        """Drop the pages of a WRITE that is not yet answered; return False after a timeout."""
        return await PageDrop(self.device, ino, start, end).run(self.overtaken.dropping(ino))

    async def drop_exactly(self, ino: int, start: int, end: int) -> None:
        """Drop the pages of a WRITE that is not yet answered, and none behind them.

        After a timeout or a cancellation, the drop continues in the background.
        """
        if self.device >= 0:
            drop = PageDrop(self.device, ino, start, end, keeps_rest=True)
            await drop.run(self.overtaken.dropping(ino))

    def is_current(self, ino: int) -> bool:
        """Return whether all invalidations of an inode have been delivered.

        A needless invalidation does harm: the kernel would ignore attributes that it is just
        fetching, and a concurrent reader would see the old end of file.
        """
        key = ino, b""
        with self._condition:
            delivered = (
                key not in self._pending and key != self._delivering and ino not in self._deferred
            )
            return delivered and ino not in self._missed

    async def wait_current(self, ino: int, timeout: float = 1.0) -> bool:
        """Wait until the inode `is_current`; return False after `timeout` seconds."""
        return self.is_current(ino) or await self.wait_inode(ino, timeout)

    def forget(self, ino: int) -> None:
        """Drop the state of an inode that the kernel has forgotten."""
        self._missed.discard(ino)
        self._deferred.discard(ino)
        self.overtaken.forget(ino)

    def stop(self) -> None:
        """Stop the thread; wait for it only briefly, since it may be blocked in the kernel."""
        with self._condition:
            self._stopped = True
            self.device = -1  # it is closed next, and the number may be another file's then
            self._condition.notify()
        self._thread.join(END)

    def is_running(self) -> bool:
        """Whether the thread exists. After `stop`, this means that it is blocked in the kernel."""
        return self._thread.is_alive()

    def _drop_pages(self, ino: int) -> None:
        with self.overtaken.dropping(ino):
            self._inode(ino)

    def _inode(self, ino: int, **options: bool) -> None:
        self.activity += 1
        try:
            self._invalidate_inode(ino, **options)
        finally:
            self.activity += 1

    def _put(self, key: Key, done: Callable[[], None] | None) -> None:
        with self._condition:
            if not key[1]:  # an inode or a marker
                self._deferred.discard(key[0])
            waiting = self._pending.setdefault(key, [])
            if done is not None:
                waiting.append(done)
            if len(self._pending) > self._limit and key[0] >= 0:
                self._drop_one()
            self._condition.notify()

    def _drop_one(self) -> None:
        """Drop a name or defer an inode that no task waits for. The caller holds the condition."""
        candidates: Iterable[Key] = self._pending
        if (-self._markers, b"") in self._pending:  # `drain` waits for all keys before its marker
            candidates = [next(reversed(self._pending))]
        key = next((k for k in candidates if not self._pending[k]), None)
        if key is None:
            return
        del self._pending[key]
        if key[1]:  # a name
            self._expired_at = time.monotonic() + NAMES_VALID
        else:
            self._deferred.add(key[0])
        self._dropped += 1

    def _run(self) -> None:
        while True:
            with self._condition:
                self._delivering = None
                while not (self._pending or self._deferred or self._to_prune or self._stopped):
                    self._condition.wait()
                if self._stopped:
                    return
                if self._deferred and not self._pending:
                    self._pending[self._deferred.pop(), b""] = []
                if not self._pending:
                    inos = self._to_prune[:PRUNE_AT_ONCE]
                    del self._to_prune[:PRUNE_AT_ONCE]
                    key = None
                else:
                    self._delivering = key = next(iter(self._pending))
                    waiting = self._pending.pop(key)
            if key is None:
                self._prune_now(inos)
                continue
            try:
                if key[1]:
                    self._entry(*key)
                elif key[0] >= 0:
                    self._missed.discard(key[0])
                    self._drop_pages(key[0])
                self._sent += key[0] >= 0
            except OSError as e:  # ENOENT: the kernel does not know it; ENODEV: unmounted
                log.debug("invalidation of %s: %s", key, e)
                if e.errno == errno.ENOENT and not key[1]:
                    self._missed.add(key[0])
            except Exception:
                log.exception("invalidation of %s", key)
            self._delivering = None  # before the waiters wake, or they would invalidate again
            for fn in waiting:
                fn()

    def _prune_now(self, inos: Sequence[int]) -> None:
        try:
            self._notify_prune(self.device, inos)
            self._pruned += len(inos)
        except OSError as e:
            if e.errno != errno.ENODEV:  # that is an unmount
                log.info(
                    "the kernel cannot be asked to evict inodes (%s), which needs Linux 6.18 or"
                    " newer; this mount will remount itself when the kernel holds too many",
                    e.strerror,
                )
            with self._condition:
                self._prune_refused = True  # `extend` still needs the device.
                self._to_prune = []
