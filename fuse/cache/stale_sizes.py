"""Sizes that the kernel has from before another client changed the file, and how it gets new ones.

For much of what a program does the kernel asks us nothing: an append goes to where it believes the
end to be, and splice(2), copy_file_range(2) and mappings end there.  Invalidating an inode makes it
ask at the next stat(2), and leaves that size in place until then.  Only an answer with attributes
replaces it.  `open` gets it to ask: ESTALE makes the kernel look the whole path up again, for which
it does not trust its caches, and then open once more.  So who opens a file that was changed
elsewhere is *sent back*, once: who comes by /proc/self/fd looks nothing up, and must get in.

So is who opens a file that another client has removed or replaced, and that is there still because
somebody has it open here: the name may lead to another one by now.  Whatever he then finds is
right, even if that is replaced in turn before he has it open.
"""

from collections.abc import Callable

import trio

from dfs.fuse.cache.pidless import PidlessCallers

RETRY_WINDOW = (
    60.0  # seconds in which who was sent back comes: this process may stand still meanwhile
)
ABSENT_RETRY_WINDOW = (
    1.0  # the same, for who has found nothing: mostly he goes on to something else
)
LATE_REPLY_WINDOW = 10.0  # seconds after which no thread has old attributes on its way
MAX_TRACKED = 1000  # who was sent back and is remembered


class _Sent:
    """Openings of an inode by a thread that were sent back, and what became of it since."""

    __slots__ = ("change", "expected", "looked", "until")

    def __init__(self) -> None:
        self.change = 0  # the last one by others when that happened
        self.expected = 0  # of the openings have not come back
        self.looked = False  # attributes were given since
        self.until = 0.0


class StaleSizes:
    """Inodes of whose size the kernel is not sure; call from the loop.

    Threads outside our PID namespace all have the number 0: `dfs.fuse.cache.pidless` has their
    rules.
    """

    __slots__ = (
        "_astray",
        "_changes",
        "_last",
        "_on_retry",
        "_pidless",
        "_sent",
        "_told",
        "behind",
    )

    def __init__(self, on_retry: Callable[[int, bool], None] | None = None) -> None:
        """The kernel is right about everything."""
        self._last = 0
        self._changes: dict[int, int] = {}  # inode -> number of its last change by others
        self.behind: set[int] = set()  # changed since a lock last passed `dfs.fuse.locking.barrier`
        self._sent: dict[tuple[int, int], _Sent] = {}  # by thread and inode
        self._astray: dict[int, float] = {}  # thread -> until when it is expected to find another
        self._told: dict[int, float] = {}  # inode -> when the kernel got its new size, latest last
        self._pidless = PidlessCallers()
        self._on_retry = on_retry

    def __contains__(self, ino: object) -> bool:
        """Whether the kernel may have an old size."""
        return ino in self._changes

    def may_be_stale(self, ino: int) -> bool:
        """Whether the kernel may have an old size, or was given the new one only now.

        Threads take attributes in by themselves.  If one with old ones is late, the kernel has the
        old size again, and ignores the new one that another thread had asked for before.
        """
        if ino in self._changes:
            return True
        return ino in self._told and trio.current_time() < self._told[ino] + LATE_REPLY_WINDOW

    def __bool__(self) -> bool:
        """Whether somebody was sent back and is expected."""
        return bool(self._sent or self._astray) or self.names_uncached

    @property
    def names_uncached(self) -> bool:
        """Whether the kernel must not cache names of files now; see `dfs.fuse.cache.pidless`."""
        if self._pidless.expire() and self._on_retry:
            self._on_retry(0, False)
        return bool(self._pidless)

    @property
    def last_change(self) -> int:
        """The number of the last change by others that is known."""
        return self._last

    def changed(self, *inos: int) -> None:
        """Somebody else changed these inodes, which the kernel holds."""
        self._last += 1
        self._changes.update(dict.fromkeys(inos, self._last))
        self.behind.update(inos)

    def evicted(self, ino: int) -> None:
        """The kernel holds the inode no more."""
        self.forget(ino)
        self._pidless.forget(ino)

    def forget(self, ino: int) -> None:
        """The kernel has no old size of the inode: it has cut it to nothing itself, for one."""
        self._changes.pop(ino, None)
        self.behind.discard(ino)
        self._told.pop(ino, None)

    def expect_reopen(self, thread: int, ino: int) -> None:
        """A thread that opens the inode is told to look again."""
        if not thread:  # it may come back without a lookup, by a bind mount or /proc/self/fd
            self._pidless.admit(ino)
            return
        sent = self._sent.pop((thread, ino), None) or _Sent()
        sent.change, sent.looked = self._last, False
        sent.expected += 1
        sent.until = trio.current_time() + RETRY_WINDOW
        if len(self._sent) >= MAX_TRACKED:
            del self._sent[next(iter(self._sent))]
        self._sent[thread, ino] = sent

    def expect_retry(self, thread: int) -> None:
        """A thread came by a name that was removed or replaced, and is told to look again."""
        if self._on_retry:
            self._on_retry(thread, True)
        if not thread:
            self._pidless.expect_retry()
            return
        if len(self._astray) >= MAX_TRACKED:
            del self._astray[next(iter(self._astray))]
        self._astray[thread] = trio.current_time() + RETRY_WINDOW

    def trust(self, thread: int) -> None:
        """Do not send a thread back from its next open: it has looked its path up again already."""
        self.expect_retry(thread)
        if not thread:
            self._pidless.trust()

    def expects(self, thread: int) -> bool:
        """Whether a thread was sent back and has not opened anything since, or may have been."""
        if not thread:
            return self.names_uncached
        return trio.current_time() < self._astray.get(thread, 0.0)

    def looked_up(self, thread: int, ino: int, change: int = 0) -> None:
        """A thread is about to get the inode's attributes; 0: it has found nothing.

        `change`: `last_change` when its request arrived, for thread 0.
        """
        if not thread:
            if ino and self.names_uncached:
                self._pidless.admit(ino, change)
            return
        if self.expects(thread):
            self._astray[thread] = trio.current_time() + (
                RETRY_WINDOW if ino else ABSENT_RETRY_WINDOW
            )
        sent = self._sent.get((thread, ino))
        if sent is not None:
            sent.looked = True

    def has_looked_up(self, thread: int, ino: int) -> bool:
        """Whether a thread was sent back by this very inode, and has looked it up since."""
        sent = self._sent.get((thread, ino))
        return sent is not None and sent.looked

    def take_retry(self, thread: int, ino: int) -> bool:
        """Whether a thread that opens the inode was just sent back; to be asked once."""
        if not thread:
            if not (ino and self.names_uncached):
                return self.names_uncached
            if (change := self._pidless.admitted(ino)) is not None:
                self._learned(ino, change)
            return change is not None
        until = self._astray.pop(thread, None)
        astray = until is not None and trio.current_time() < until
        if until is not None and self._on_retry:
            self._on_retry(thread, False)
        sent = self._sent.get((thread, ino))
        if sent is None:
            return astray
        if trio.current_time() >= sent.until:
            del self._sent[thread, ino]
            return False
        if sent.looked:
            self._learned(ino, sent.change)
        if not sent.expected:
            return False
        sent.expected -= 1
        if not sent.expected:
            del self._sent[thread, ino]
        return True

    def _learned(self, ino: int, change: int) -> None:
        """The kernel has asked for the inode's attributes after the change with that number."""
        # The kernel ignores attributes that were on their way when the inode was invalidated.
        if self._changes.get(ino, 0) <= change and self._changes.pop(ino, 0):
            self._told.pop(ino, None)
            self._told[ino] = trio.current_time()
            if len(self._told) > MAX_TRACKED:
                del self._told[next(iter(self._told))]
