"""Locks of files, for who keeps them: what the kernel asks, once a mount says that it has any.

`Operations.locks` is that table.  Where it is None the kernel keeps the locks of each mount itself.
"""

from typing import NamedTuple, Protocol


class KernelLock(NamedTuple):
    """A lock on a range of bytes as fcntl(2) has it, or a flock(2) on all of a file."""

    start: int
    end: int  # the last byte; 2**63 - 1 is the end of the file, wherever that is
    kind: int  # fcntl.F_RDLCK, F_WRLCK or F_UNLCK
    pid: int  # of who has it, by the numbers of this machine


class KernelLocks(Protocol):
    """The table of locks; errors are `DfsError`.

    An `owner` is a number that the kernel gives to a process (fcntl) or to an open file description
    (flock, and the locks of F_OFD_SETLK).
    """

    async def test(
        self, ino: int, handle: int, owner: int, wanted: KernelLock
    ) -> KernelLock | None:
        """F_GETLK: a lock that is in the way of this one, None if it could be had."""

    async def set(
        self, ino: int, handle: int, owner: int, lock: KernelLock, *, flock: bool, wait: bool
    ) -> None:
        """Take a lock or give it back; raises EAGAIN if another is in the way.

        With `wait` it is waited for, however long.  A signal to who waits cancels that, and he gets
        EINTR; a lock that was granted at the same moment must be given back.
        """

    def has_no_locks(self, handle: int) -> bool:
        """Whether closing a descriptor of this handle ends no lock: then nobody is told of it."""

    async def closed(self, ino: int, handle: int, owner: int) -> None:
        """A process closed a descriptor, and what it wrote is committed: its range locks end."""

    async def released(self, ino: int, handle: int, owner: int) -> None:
        """The last descriptor of a handle is closed: whatever was locked through it ends."""
