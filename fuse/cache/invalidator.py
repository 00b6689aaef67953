"""Telling the kernel what other clients changed, from a thread of its own.

The kernel's notification calls block: an entry cannot be invalidated while a request in its
directory is unanswered.  So no handler ever makes one; they are queued for one thread.  The queue
coalesces by inode and name, and is bounded: past the bound it drops the oldest names, because what
it forgets to say of them the kernel finds out itself within a second.  Of inodes it says everything
in the end: the kernel would keep their pages.

The same thread asks the kernel to forget inodes that nobody uses, when there are too many of them
(`prune`).  FUSE_NOTIFY_PRUNE does to them what want of memory does, and leaves those in use alone;
invalidating their names would not: an open file would count as deleted.  So where the kernel does
not know it (before Linux 6.18) nothing is asked.
"""

import errno
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence

import trio

from dfs.fuse.notifications import extend as notify_extend
from dfs.fuse.notifications import prune as notify_prune

log = logging.getLogger(__name__)

LIMIT = 10_000
END = 0.1  # seconds that the end of the thread may take
Key = tuple[int, bytes]  # (inode, b"") or (parent, name); a negative inode is a marker
NAMES_VALID = 1.0  # seconds until the kernel asks again for a name that was dropped from the queue

PRUNE_AT_ONCE = 512  # inodes in one notification
PRUNE_LATER = 1 << 16  # inodes that may wait before others are asked for: two or three times' worth
MIB_PER_MILLION = 270  # what `dfs.fuse.cache.inodes` takes for inodes that are not pruned


class Invalidator:
    """The queue and its thread; `statistics()` for people."""

    def __init__(
        self,
        *,
        invalidate_inode: Callable[..., None],
        invalidate_entry: Callable[..., None],
        limit: int = LIMIT,
        prune: Callable[[int, Sequence[int]], None] = notify_prune,
    ) -> None:
        """Start the thread; the functions are those of a `FuseTransport`."""
        self.device = -1  # the mount's, once there is one; before that nothing is pruned
        self._notify_prune = prune
        self._to_prune: list[int] = []
        self._limit = limit
        self._inode = invalidate_inode
        self._entry = invalidate_entry
        self._pending: dict[Key, list[Callable[[], None]]] = {}
        self._present: Key | None = None  # what the kernel is being told
        # Inodes that were to be forgotten, and were unknown to the kernel: it may have been about
        # to take in an answer with their old attributes.
        self._untold: set[int] = set()
        self._late: set[int] = set()  # inodes that it is told of when nothing else is pending
        self._markers = 0
        self._expired_at = 0.0  # when the kernel relies on none of the dropped names any more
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
        """Forget cached attributes and pages of an inode; returns at once."""
        self._put((ino, b""), None)

    def expire_attributes(self, ino: int) -> bool:
        """Have the kernel ask for an inode's attributes again; it knows when this returns.

        Safe in a handler: it waits for nothing, unlike everything else that is told.  Returns
        whether the kernel holds the inode.
        """
        try:
            self._inode(ino, attr_only=True)
        except OSError as e:  # ENOENT: the kernel does not know it
            log.debug("attributes of inode %x: %s", ino, e)
            return False
        return True

    def queue_entry(self, parent: int, name: bytes) -> None:
        """Forget a name of a directory; returns at once."""
        self._put((parent, name), None)

    @property
    def can_prune(self) -> bool:
        """Whether `prune` has an effect, as far as is known: its first use finds out."""
        return self.device >= 0

    def prune(self, inos: list[int]) -> None:
        """Have the kernel forget those of these inodes that nobody uses; returns at once.

        They wait until nothing else does.  When very many wait, these are not asked for.
        """
        with self._condition:
            if self.device >= 0 and len(self._to_prune) <= PRUNE_LATER:
                self._to_prune += inos
                self._condition.notify()

    def expire(self, names: Mapping[Key, int]) -> None:
        """Have the kernel ask again for names and attributes; waits, so it is for a thread.

        `names`: (parent, name) and what it stands for, 0 if there was nothing; an empty name if
        only attributes are meant.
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
        """Forget an inode and wait until the kernel did, or `timeout` seconds; whether it did.

        Safe in a handler of `open`: dropping an inode's pages waits for reads that are being
        answered, and for nothing that this handler holds.
        """
        with trio.move_on_after(timeout):
            await self._until_told((ino, b""))
            return True
        return False

    def is_drained(self, ino: int) -> bool:
        """Whether `drain` has nothing to wait for."""
        with self._condition:
            busy = self._pending or self._present or self._late or ino in self._untold
            return not busy and time.monotonic() >= self._expired_at

    async def drain(self, ino: int) -> None:
        """Wait until the kernel has dropped all that was queued so far, and `knows` the inode."""
        if self.is_drained(ino):
            return
        with self._condition:
            while self._late:
                self._pending.setdefault((self._late.pop(), b""), [])
            if ino in self._untold:
                self._pending.setdefault((ino, b""), [])
        self._markers += 1
        await self._until_told((-self._markers, b""))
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

    async def _until_told(self, key: Key) -> None:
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
        """Have the kernel write and drop a file's pages; whether it did within `timeout` seconds.

        This is for handlers of requests that hold the inode's lock in the kernel, so it bypasses
        the queue: a name in the queue may wait for an unlink that waits for that lock.
        """
        with trio.move_on_after(timeout):
            try:
                await trio.to_thread.run_sync(self._inode, ino, abandon_on_cancel=True)
            except OSError as e:  # ENOENT: the kernel does not know it; ENODEV: unmounted
                log.debug("pages of inode %x: %s", ino, e)
            return True
        return False

    def is_current(self, ino: int) -> bool:
        """Whether the kernel forgot what others changed before.

        Then it is not to be told again.  That would make it ignore the attributes that it is asking
        for, and a program that reads the file meanwhile find the end where it was.
        """
        key = ino, b""
        with self._condition:
            told = key not in self._pending and key != self._present and ino not in self._late
            return told and ino not in self._untold

    async def wait_current(self, ino: int, timeout: float = 1.0) -> bool:
        """Wait until the kernel `knows`; whether it does."""
        return self.is_current(ino) or await self.wait_inode(ino, timeout)

    def forget(self, ino: int) -> None:
        """The kernel holds an inode no more."""
        self._untold.discard(ino)
        self._late.discard(ino)

    def stop(self) -> None:
        """End the thread, which is waited for a moment: it may be inside the kernel."""
        with self._condition:
            self._stopped = True
            self.device = -1  # it is closed next, and the number may be another file's then
            self._condition.notify()
        self._thread.join(END)

    def _put(self, key: Key, done: Callable[[], None] | None) -> None:
        with self._condition:
            if not key[1]:
                self._late.discard(key[0])
            waiting = self._pending.setdefault(key, [])
            if done is not None:
                waiting.append(done)
            if len(self._pending) > self._limit and key[0] >= 0:
                # Who waits for the kernel to know relies on that.
                oldest = next((k for k, who in self._pending.items() if not who), None)
                if oldest is not None:
                    del self._pending[oldest]
                    if oldest[1]:
                        self._expired_at = time.monotonic() + NAMES_VALID
                    else:
                        self._late.add(oldest[0])
                    self._dropped += 1
            self._condition.notify()

    def _run(self) -> None:
        while True:
            with self._condition:
                self._present = None
                while not (self._pending or self._late or self._to_prune or self._stopped):
                    self._condition.wait()
                if self._stopped:
                    return
                if self._late and not self._pending:
                    self._pending[self._late.pop(), b""] = []
                if not self._pending:
                    inos = self._to_prune[:PRUNE_AT_ONCE]
                    del self._to_prune[:PRUNE_AT_ONCE]
                    key = None
                else:
                    self._present = key = next(iter(self._pending))
                    waiting = self._pending.pop(key)
            if key is None:
                self._prune_now(inos)
                continue
            try:
                if key[1]:
                    self._entry(*key)
                elif key[0] >= 0:
                    self._untold.discard(key[0])
                    self._inode(key[0])
                self._sent += key[0] >= 0
            except OSError as e:  # ENOENT: the kernel does not know it; ENODEV: unmounted
                log.debug("invalidation of %s: %s", key, e)
                if e.errno == errno.ENOENT and not key[1]:
                    self._untold.add(key[0])
            except Exception:
                log.exception("invalidation of %s", key)
            self._present = None  # or who was told this second would have it told again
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
                    " newer; this mount uses about %d MiB for each million files it has seen",
                    e.strerror,
                    MIB_PER_MILLION,
                )
            with self._condition:
                self.device = -1
                self._to_prune = []
