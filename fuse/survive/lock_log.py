"""The mount's locks in the handoff log.

The leader grants none of a dead session's locks until its successor has reported those in use.  So
a file's locks are recorded after every change, before the program gets its answer.

If the leader has closed that session, the successor reclaims the locks as a reintegration does.
"""

import logging
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

import trio

from dfs.base.codec import pack, unpack
from dfs.base.ids import HISTORY_INO, NO_SESSION, SessionId
from dfs.client.filesystem import FileSystem
from dfs.client.session.commit.stranded import HeldLock
from dfs.errors import DfsError, FsError
from dfs.fuse.locking.barrier import LockBarrier
from dfs.fuse.locking.mount_locks import KernelLock, MountLocks
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.volume.grants import locks as table
from dfs.volume.grants.locks import LockTarget

if TYPE_CHECKING:
    from dfs.client.session.session import Session

# The LOCK_PIDS record of a file has the number of its LOCKS record.
_LOCKS, _HANDLE_LOCKS = RecordKind.LOCKS, RecordKind.HANDLE_LOCKS
_LOST_LOCKS, _LOCK_PIDS = RecordKind.LOST_LOCKS, RecordKind.LOCK_PIDS
_UNRECLAIMED = 0  # a LOST_LOCKS record. COMPAT(0.4): those with other numbers are final.
RECLAIM_ATTEMPTS = 10  # with a pause of a second, which outlasts a change of the leader

log = logging.getLogger(__name__)

EncodedLock = tuple[bool, int, int, int, int]  # flock, start, end, kind, owner
_Locks = list[tuple[LockTarget, table.RangeLock]]


def note_heir(handoff: HandoffLog, sid: SessionId) -> None:
    """Record the session that has succeeded the dead one, if that had the logged locks.

    The heir can be closed during the recovery, and the journal then keeps only its history.
    """
    if not handoff.numbers(_LOST_LOCKS):
        handoff.put(RecordKind.LOCK_HOLDER, 0, b"%d" % sid)


class LoggedLocks(MountLocks):
    """`MountLocks` that are also recorded in the handoff log.

    Files are identified by the kernel's inode numbers.  In `.snapshots` those differ from the
    numbers of the session that holds the locks.
    """

    def __init__(self, fs: FileSystem, barrier: LockBarrier, handoff: HandoffLog) -> None:
        super().__init__(fs, barrier)
        self.ends_locks = False  # whether `restore` has left out those of a closed handle
        self._handoff = handoff
        self._numbers = {unpack(data)[0]: number for number, data in handoff.records(_LOCKS)}
        self._last = max(self._numbers.values(), default=0)
        self._files: dict[int, tuple[Session, int]] = {}  # inode -> its session, its number there
        self._holder = int(handoff.first(RecordKind.LOCK_HOLDER) or 0)
        self._to_reclaim: _Locks = []
        fs.crashes.listeners.append(self._record_all)

    def restore(
        self, inodes: dict[int, int], claimed: Iterable[HeldLock] = (), *, inherited: bool = True
    ) -> bool:
        """Take over the logged locks and those of claims, and return whether some are lost.

        `inodes` maps each inherited handle to its inode. `inherited` says whether the leader has
        passed the locks of the dead process's session on to this one. If not, `reclaim` decides.
        """
        handoff = self._handoff
        open_owners = set()
        handles = {handle & ~HISTORY_INO: handle for handle in inodes}
        for number, owners in handoff.records(_HANDLE_LOCKS):
            if number not in handles:  # it was being closed, which ends its locks
                handoff.drop(_HANDLE_LOCKS, number)
                continue
            ino = inodes[handles[number]]
            session, handle = self._fs.open_file(handles[number])
            handle.locks = frozenset(unpack(owners))
            open_owners |= {(ino, *owner) for owner in handle.locks}
            self._files[ino] = session, handle.file.ino
        held: dict[Session, _Locks] = {self._fs.session: [*claimed]}

        def still_held(ino: int, encoded: tuple[EncodedLock, ...]) -> _Locks:
            session_ino = self._files[ino][1]
            return [
                (
                    LockTarget(session_ino, flock),
                    table.RangeLock(start, end, kind, (NO_SESSION, owner)),
                )
                for flock, start, end, kind, owner in encoded
                if (ino, flock, owner) in open_owners
            ]

        for _, data in handoff.records(_LOCKS):
            ino, encoded = unpack(data)
            self.ends_locks |= any((ino, lock[0], lock[-1]) not in open_owners for lock in encoded)
            if ino in self._files:
                held.setdefault(self._files[ino][0], []).extend(still_held(ino, encoded))
        marks = handoff.numbers(_LOST_LOCKS)
        lost = any(mark != _UNRECLAIMED for mark in marks)
        stranded = [] if inherited and not marks else held.pop(self._fs.session)
        if stranded and not self._holder:  # COMPAT(0.5): its processes record none.
            lost = True
        if stranded and not lost:
            # If this process dies too, the next one inherits its session, which lacks the locks.
            handoff.put(_LOST_LOCKS, _UNRECLAIMED, pack(()))
            self._to_reclaim = stranded
        for session, locks in held.items():
            session.locks.adopt(locks)
        for _, data in handoff.records(_LOCK_PIDS):
            self._pids.update(unpack(data))
        return lost

    async def reclaim(self, on_lost: Callable[[], None]) -> None:
        """Get the locks that the session has not inherited, or call `on_lost`.

        The session must be allowed to send lock requests.
        """
        if self._to_reclaim and not await self._ask_leader():
            on_lost()  # It comes first, because the history of the next holder shows no rival.
        else:
            self._handoff.drop(_LOST_LOCKS, _UNRECLAIMED)
        self._record_holder()
        self._fs.session.on_opened(self._record_holder)

    async def _ask_leader(self) -> bool:
        session = self._fs.session
        for _ in range(RECLAIM_ATTEMPTS):
            try:
                return await session.locks.reclaim(SessionId(self._holder), self._to_reclaim)
            except DfsError as e:
                log.warning("cannot reclaim the locks of the previous mount process: %s", e)
                if isinstance(e, FsError):  # The session has already waited for its deadline.
                    break
                await trio.sleep(1)
        return False

    def _record_holder(self) -> None:
        self._handoff.put(RecordKind.LOCK_HOLDER, 0, b"%d" % self._fs.session.sid)

    def _record_all(self) -> None:
        self._handoff.drop(_LOST_LOCKS, *self._handoff.numbers(_LOST_LOCKS))
        for ino in list(self._files):
            self._record(ino)

    def _record(self, ino: int) -> None:
        held: tuple[EncodedLock, ...] = ()
        if ino in self._files:
            session, session_ino = self._files[ino]
            held = tuple(
                _encode(target, lock)
                for target, lock in session.locks.locks_on(session_ino)
                if not self._shared_memory.is_unchecked(target, lock)
            )
        handoff = self._handoff
        number = self._numbers.get(ino)
        if not held:
            self._files.pop(ino, None)
            if number is not None:
                del self._numbers[ino]
                for kind in (_LOCK_PIDS, _LOCKS):
                    handoff.drop(kind, number)
            return
        if number is None:
            self._last += 1
            number = self._numbers[ino] = self._last
        handoff.put(_LOCKS, number, pack((ino, held)))
        owners = {lock[-1] for lock in held}
        handoff.put(_LOCK_PIDS, number, pack(tuple((o, self._pids.get(o, 0)) for o in owners)))

    async def set(
        self, ino: int, handle: int, owner: int, lock: KernelLock, *, flock: bool, wait: bool
    ) -> None:
        """Set the lock, then record the file's locks."""
        session, opened = self._fs.open_file(handle)
        try:
            await super().set(ino, handle, owner, lock, flock=flock, wait=wait)
        finally:
            if opened.locks:
                self._handoff.put(_HANDLE_LOCKS, handle & ~HISTORY_INO, pack(tuple(opened.locks)))
            self._files[ino] = session, opened.file.ino
            self._record(ino)

    async def closed(self, ino: int, handle: int, owner: int) -> None:
        """Handle a closed descriptor, then record the file's locks."""
        try:
            await super().closed(ino, handle, owner)
        finally:
            self._record(ino)

    async def released(self, ino: int, handle: int, owner: int) -> None:
        """Handle a released handle, then record the file's locks."""
        await super().released(ino, handle, owner)
        self._handoff.drop(_HANDLE_LOCKS, handle & ~HISTORY_INO)
        self._record(ino)


def _encode(target: LockTarget, lock: table.RangeLock) -> EncodedLock:
    return target.flock, lock.start, lock.end, lock.kind, lock.owner[1]
