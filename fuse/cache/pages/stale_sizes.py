"""Tracking of stale file sizes in the kernel, and of the ESTALE retries that refresh them.

Appends, mappings, splice(2) and copy_file_range(2) use the kernel's cached size without asking. An
invalidation leaves that size in place until the next stat(2); only a reply with attributes replaces
it. So the first OPEN of a file that another client has changed gets ESTALE. The kernel then
resolves the path again, bypassing its caches, and retries. The retry is always accepted, even
without a lookup, as happens for /proc/self/fd.

The same applies to a file that another client has removed or replaced but that is still open here,
since its name may refer to another file. Whatever the retry finds is valid, even if that is
replaced in turn before the OPEN.

The usual order of calls is `changed`, then `expect_retry` and `expect_reopen` with the ESTALE,
`looked_up` for the new lookup, and `take_retry` for the second OPEN. A *retry* is expected of a
thread, whatever inode it finds. A *reopen* is expected of a thread for one inode. Changes are
numbered by a local counter, so that a size stays stale if the file changes again after the ESTALE.
All callers outside the mount's PID namespace have the thread ID 0.
"""

from collections.abc import Callable

import trio

from dfs.fuse.cache.pidless import PidlessCallers
from dfs.fuse.cache.retry_clock import RetryClock

RETRY_WINDOW = 60.0  # seconds on the `RetryClock`
ABSENT_RETRY_WINDOW = 1.0  # seconds, after a lookup of an absent name
LATE_REPLY_WINDOW = 10.0  # seconds after which no thread can still apply an old reply
MAX_TRACKED = 1000  # entries in each table of expected retries


class _Reopen:
    """The opens of one inode by one thread that got ESTALE and will be retried."""

    __slots__ = ("change", "expected", "looked", "until")

    def __init__(self) -> None:
        self.change = 0  # `StaleSizes.last_change` at the time of the ESTALE
        self.expected = 0  # retries that have not arrived yet
        self.looked = False  # whether a lookup has followed
        self.until = 0.0  # when the retries are no longer expected


class StaleSizes:
    """The inodes whose cached size may be stale, and the threads that are expected to retry.

    Use it only from the event loop. Callers with thread ID 0 follow the rules of `PidlessCallers`.
    """

    __slots__ = (
        "_changes",
        "_last",
        "_on_changed",
        "_on_retry",
        "_pidless",
        "_refreshed",
        "_reopens",
        "_retries",
        "behind",
        "clock",
    )

    def __init__(
        self,
        on_retry: Callable[[int, bool], None] | None = None,
        on_changed: Callable[[int], None] = lambda _ino: None,
    ) -> None:
        """`on_retry` receives a thread with True when it gets ESTALE, and False when it retries.

        `on_changed` receives each inode that is passed to `changed`.
        """
        self._on_changed = on_changed
        self._last = 0
        self._changes: dict[int, int] = {}  # inode -> number of its last change by others
        self.behind: set[int] = set()  # changed since a lock last passed `dfs.fuse.locking.barrier`
        self._reopens: dict[tuple[int, int], _Reopen] = {}  # by thread and inode
        self._retries: dict[int, float] = {}  # thread -> deadline of its retry
        # When the kernel got the new size of each inode, oldest first.
        self._refreshed: dict[int, float] = {}
        self.clock = RetryClock()
        self._pidless = PidlessCallers(self.clock)
        self._on_retry = on_retry

    def __contains__(self, ino: object) -> bool:
        """Whether the kernel may have an old size."""
        return ino in self._changes

    def may_be_stale(self, ino: int) -> bool:
        """Return whether the kernel may have an old size, or has only just received the new one.

        Each thread applies its own reply. A late thread can restore the old size, and the kernel
        then ignores a new size that another thread had already requested.
        """
        if ino in self._changes:
            return True
        return (
            ino in self._refreshed
            and trio.current_time() < self._refreshed[ino] + LATE_REPLY_WINDOW
        )

    def __bool__(self) -> bool:
        """Return whether any retry is expected."""
        return bool(
            self._reopens or self._retries or (self._pidless.expected and self.names_uncached)
        )

    @property
    def names_uncached(self) -> bool:
        """Whether the kernel must not cache names of files now; see `dfs.fuse.cache.pidless`."""
        if self._pidless.expected and self._pidless.expire() and self._on_retry:
            self._on_retry(0, False)
        return self._pidless.expected

    @property
    def last_change(self) -> int:
        """The sequence number of the latest change by another client."""
        return self._last

    def change_of(self, ino: int) -> int:
        """Return the number of an inode's latest change, or 0 if the kernel has fetched it."""
        return self._changes.get(ino, 0)

    def changed(self, *inos: int) -> None:
        """Note that another client has changed these cached inodes."""
        self._last += 1
        self._changes.update(dict.fromkeys(inos, self._last))
        self.behind.update(inos)
        for ino in inos:
            self._on_changed(ino)

    def evicted(self, ino: int) -> None:
        """The kernel holds the inode no more."""
        self.forget(ino)
        self._pidless.forget(ino)

    def forget(self, ino: int) -> None:
        """Note that the kernel's size of an inode is right, for example after a truncation."""
        self._changes.pop(ino, None)
        self.behind.discard(ino)
        self._refreshed.pop(ino, None)

    def expect_reopen(self, thread: int, ino: int) -> None:
        """Note that a thread's OPEN of an inode gets ESTALE because of a stale size."""
        if not thread:  # the retry may have no lookup, as for a bind mount or /proc/self/fd
            self._pidless.admit(ino)
            return
        reopen = self._reopens.pop((thread, ino), None) or _Reopen()
        reopen.change = self._last
        reopen.looked = False
        reopen.expected += 1
        reopen.until = self.clock.deadline(RETRY_WINDOW)
        if len(self._reopens) >= MAX_TRACKED:
            del self._reopens[next(iter(self._reopens))]
        self._reopens[thread, ino] = reopen

    def expect_retry(self, thread: int) -> None:
        """Note that a thread gets ESTALE, after which its path may lead to any inode."""
        if self._on_retry:
            self._on_retry(thread, True)
        if not thread:
            self._pidless.expect_retry()
            return
        if len(self._retries) >= MAX_TRACKED:
            del self._retries[next(iter(self._retries))]
        self._retries[thread] = self.clock.deadline(RETRY_WINDOW)

    def trust(self, thread: int) -> None:
        """Treat a thread's next OPEN as a retry, because it has already repeated its lookup."""
        self.expect_retry(thread)
        if not thread:
            self._pidless.trust()

    def expects(self, thread: int) -> bool:
        """Return whether a thread's retry may be in progress."""
        if not thread:
            return self.names_uncached
        return self.clock.now() < self._retries.get(thread, 0.0)

    def looked_up(self, thread: int, ino: int, change: int = 0) -> None:
        """Note that a thread's lookup returns an inode's attributes; `ino` is 0 if absent.

        For thread 0, `change` is the `last_change` at the time when the request arrived.
        """
        if not thread:
            if ino and self.names_uncached:
                self._pidless.admit(ino, change)
            return
        if self.expects(thread):
            self._retries[thread] = self.clock.deadline(
                RETRY_WINDOW if ino else ABSENT_RETRY_WINDOW
            )
        reopen = self._reopens.get((thread, ino))
        if reopen is not None:
            reopen.looked = True

    def has_looked_up(self, thread: int, ino: int) -> bool:
        """Return whether a thread got ESTALE for this inode and has looked it up since."""
        reopen = self._reopens.get((thread, ino))
        return reopen is not None and reopen.looked

    def take_retry(self, thread: int, ino: int) -> bool:
        """Return whether a thread's request is an expected retry, and stop expecting it.

        `ino` is the inode of an OPEN, or 0 for a request on a name, such as CREATE or RENAME.
        """
        if not thread:
            if not (ino and self.names_uncached):
                return self.names_uncached
            if (change := self._pidless.admitted(ino)) is not None:
                self._learned(ino, change)
            return change is not None
        until = self._retries.pop(thread, None)
        retrying = until is not None and self.clock.now() < until
        if until is not None and self._on_retry:
            self._on_retry(thread, False)
        reopen = self._reopens.get((thread, ino))
        if reopen is None:
            return retrying
        if self.clock.now() >= reopen.until:
            del self._reopens[thread, ino]
            return False
        if reopen.looked:
            self._learned(ino, reopen.change)
        if not reopen.expected:
            return False
        reopen.expected -= 1
        if not reopen.expected:
            del self._reopens[thread, ino]
        return True

    def _learned(self, ino: int, change: int) -> None:
        """Note that the kernel fetched an inode's attributes after the change numbered `change`."""
        # The kernel ignores attributes that were on their way when the inode was invalidated.
        if self._changes.get(ino, 0) <= change and self._changes.pop(ino, 0):
            self._refreshed.pop(ino, None)
            self._refreshed[ino] = trio.current_time()
            if len(self._refreshed) > MAX_TRACKED:
                del self._refreshed[next(iter(self._refreshed))]
