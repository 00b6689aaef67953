"""Locks of a mount that outlives its process: on the slate, for the next one.

The home gives nobody what a dead session had locked before its heir has told what of it is in use.
So each file's locks are written down whenever they have changed, before the program learns of it.
"""

from typing import TYPE_CHECKING

from dfs.base.codec import pack, unpack
from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.fuse.locking.barrier import LockBarrier
from dfs.fuse.locking.mount_locks import KernelLock, MountLocks
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.volume import locks as table
from dfs.volume.locks import LockTarget

if TYPE_CHECKING:
    from dfs.client.session.session import Session

LOCKED, THROUGH = 20, 21  # kinds of records: locks of a file; which were taken through a handle
# With the number of a LOCKED record: the locks of that file that were lost with a session and are
# not unlocked yet; the processes of the owners.
LOST, PROCESSES = 45, 46
Kept = tuple[bool, int, int, int, int]  # flock, start, end, kind, owner


class LoggedLocks(MountLocks):
    """`MountLocks` that leave a trace; `restore` follows that of the process before.

    Files are known by the kernel's inode numbers. In `.snapshots` those are not the numbers of the
    session that has the locks.
    """

    def __init__(self, fs: FileSystem, barrier: LockBarrier, slate: HandoffLog) -> None:
        """With what is on the slate, which is not in force yet."""
        super().__init__(fs, barrier)
        self._slate = slate
        self._numbers = {unpack(data)[0]: number for number, data in slate.records(LOCKED)}
        self._last = max(self._numbers.values(), default=0)
        self._files: dict[int, tuple[Session, int]] = {}  # inode -> its session, its number there
        fs.session.on_fenced(self._fenced)

    def restore(self, inodes: dict[int, int]) -> None:
        """Tell the home what programs have locked; `inodes`: those of the open handles."""
        slate, claims = self._slate, set()
        lost = {number: unpack(data) for number, data in slate.records(LOST)}
        handles = {handle & ~HISTORY_INO: handle for handle in inodes}
        for number, through in slate.records(THROUGH):
            if number not in handles:  # it was being closed, which ends its locks
                slate.drop(THROUGH, number)
                continue
            ino = inodes[handles[number]]
            session, handle = self._fs.open_file(handles[number])
            handle.locks = frozenset(unpack(through))
            handle.locks_lost = self._numbers.get(ino) in lost  # each use checks that again
            claims |= {(ino, *claim) for claim in handle.locks}
            self._files[ino] = session, handle.file.ino
        held: dict[Session, list[tuple[LockTarget, table.RangeLock]]] = {self._fs.session: []}

        def claimed(ino: int, kept: tuple[Kept, ...]) -> list[tuple[LockTarget, table.RangeLock]]:
            return [
                (
                    LockTarget(self._files[ino][1], flock),
                    table.RangeLock(start, end, kind, (0, owner)),
                )
                for flock, start, end, kind, owner in kept
                if (ino, flock, owner) in claims
            ]

        for number, data in slate.records(LOCKED):
            ino, kept = unpack(data)
            if ino in self._files:
                held.setdefault(self._files[ino][0], []).extend(claimed(ino, kept))
                for place, lock in claimed(ino, lost.get(number, ())):
                    self._fs.session.locks.lost.put(place, lock)
        for session, locks in held.items():
            session.locks.adopt(locks)
        for _, data in slate.records(PROCESSES):
            self._pids.update(unpack(data))

    def _fenced(self, _held: bool, _inos: set[int]) -> None:
        for ino in list(self._files):
            self._note(ino)

    def _note(self, ino: int) -> None:
        """Write down what is locked of a file."""
        held: tuple[Kept, ...] = ()
        lost: tuple[Kept, ...] = ()
        if ino in self._files:
            session, inner = self._files[ino]
            held = tuple(_kept(place, lock) for place, lock in session.locks.locks_on(inner))
            if gone := session.locks.lost:
                places = LockTarget(inner, flock=False), LockTarget(inner, flock=True)
                lost = tuple(_kept(place, lock) for place in places for lock in gone.at(place))
        slate, number = self._slate, self._numbers.get(ino)
        if not (held or lost):
            self._files.pop(ino, None)
            if number is not None:
                del self._numbers[ino]
                for kind in (LOST, PROCESSES, LOCKED):
                    slate.drop(kind, number)
            return
        if number is None:
            self._last += 1
            number = self._numbers[ino] = self._last
        if lost:
            slate.put(LOST, number, pack(lost))
        slate.put(LOCKED, number, pack((ino, held)))
        if not lost:
            slate.drop(LOST, number)
        owners = {lock[-1] for lock in held}
        slate.put(PROCESSES, number, pack(tuple((o, self._pids.get(o, 0)) for o in owners)))

    async def set(
        self, ino: int, handle: int, owner: int, lock: KernelLock, *, flock: bool, wait: bool
    ) -> None:
        """Write it down, too."""
        session, opened = self._fs.open_file(handle)
        try:
            await super().set(ino, handle, owner, lock, flock=flock, wait=wait)
        finally:
            if opened.locks:
                self._slate.put(THROUGH, handle & ~HISTORY_INO, pack(tuple(opened.locks)))
            self._files[ino] = session, opened.file.ino
            self._note(ino)

    async def closed(self, ino: int, handle: int, owner: int) -> None:
        """Write it down, too."""
        try:
            await super().closed(ino, handle, owner)
        finally:
            self._note(ino)

    async def released(self, ino: int, handle: int, owner: int) -> None:
        """Write it down, too."""
        await super().released(ino, handle, owner)
        self._slate.drop(THROUGH, handle & ~HISTORY_INO)
        self._note(ino)


def _kept(place: LockTarget, lock: table.RangeLock) -> Kept:
    return place.flock, lock.start, lock.end, lock.kind, lock.owner[1]
