"""Keeps a file from being written on one mount while it runs on another (ETXTBSY).

Each kernel applies that rule to its own programs. Between mounts, claims apply it to the files that
have an execute bit. A mount that runs a file has a shared lock on a whole range, and a mount that
writes it has an exclusive lock on one byte of its own. Only runners and writers thus conflict.

The locks are on a target that no program can lock. They recall no lease on a subtree, commit no
writes, and fence no mount that has lost them.

An `open` waits for its claim only if another mount can have a conflicting one. A lone mount, and
one that has just made the file executable, claim the file in the background, and only if it is
still open after `DELAY`. Most files of `tar` and `git` are closed by then. In return, a file that
another mount has just changed does not run before it is `SETTLED`.
"""

import errno
import logging
from dataclasses import dataclass, field

import trio

from dfs.base.ids import HISTORY_INO, NO_SESSION
from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import fs_error, get_attr
from dfs.errors import FsError
from dfs.volume.grants.lock_requests import DONE, TAKE, WAIT
from dfs.volume.grants.locks import END, EXCLUSIVE, SHARED, RangeLock, program_target

log = logging.getLogger(__name__)

EXECUTABLE = 0o111
DELAY = 0.01  # seconds
SETTLED = 0.1  # seconds after a change, by which its mount has claimed the file
REUSE = 0.5  # seconds from its start for which a runner's claim stays, to serve further runs
PATIENCE = 2.0  # seconds before ETXTBSY. They outlast `REUSE`, and a RELEASE that is on its way.
MAX_WRITTEN = 1024  # files that are remembered to have been made or written by this mount
_OWNER = NO_SESSION, 0
_WHOLE = RangeLock(0, END, SHARED, _OWNER)


@dataclass(slots=True)
class _Program:
    """The opens of one executable file, including those that are not answered yet."""

    runners: int = 0
    writers: int = 0
    reusable_until: float = 0.0
    turn: trio.Lock = field(default_factory=trio.Lock)  # to change the claim


class RunningPrograms:
    """The claims for the executable files of one mount. A refusal raises `FsError`."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self._session = fs.session
        self._locks = fs.session.locks
        self._programs: dict[int, _Program] = {}  # by inode
        self._handles: dict[int, tuple[int, bool]] = {}  # -> its inode, and whether it writes
        self._written: dict[int, None] = {}  # the oldest first
        self._unsettled: set[int] = set()  # files whose claim may not match their opens
        self._wake = trio.Event()

    async def enter(self, ino: int, *, writes: bool) -> bool:
        """Precedes an open or truncation. After True, the caller must call `leave` or `keep`."""
        session = self._session
        if ino >= HISTORY_INO or self._locks.is_local:
            return False
        attr = await session.peek(lambda txn: get_attr(txn, ino))
        if not attr.mode & EXECUTABLE:
            return False
        program = self._count(ino, writes=writes)
        is_leased = session.rights(ino).writable
        if is_leased and not session.has_peers:
            self._settle_soon(ino)
            return True
        try:
            age = (session.cluster.clock.time_ns() - attr.ctime) / 1e9
            if not (writes or is_leased or ino in self._written) and abs(age) < SETTLED:
                await trio.sleep(SETTLED - max(age, 0.0))
            async with program.turn:
                await self._claim(ino, program, writes=writes)
        except BaseException:
            self.leave(ino, writes=writes)
            raise
        return True

    def keep(self, handle: int, ino: int, *, writes: bool) -> None:
        """Let an `enter` last until the handle is released."""
        self._handles[handle] = ino, writes

    def leave(self, ino: int, *, writes: bool) -> None:
        """Undo an `enter`."""
        program = self._programs[ino]
        if writes:
            program.writers -= 1
        else:
            program.runners -= 1
        self._settle_soon(ino)

    def released(self, handle: int) -> None:
        """Note a RELEASE."""
        if (kept := self._handles.pop(handle, None)) is not None:
            ino, writes = kept
            self.leave(ino, writes=writes)

    def created(self, handle: int, ino: int) -> None:
        """Note a handle for writing of a file that has just become executable."""
        if handle not in self._handles and not self._locks.is_local:
            self._count(ino, writes=True)
            self.keep(handle, ino, writes=True)
            self._settle_soon(ino)

    def changed_here(self, ino: int) -> None:
        """Note that a file need not be `SETTLED`, because its last change is this mount's."""
        self._written.pop(ino, None)
        self._written[ino] = None
        if len(self._written) > MAX_WRITTEN:
            del self._written[next(iter(self._written))]

    def adopt_runner(self, handle: int, ino: int) -> None:
        """Take over the handle and the claim of the mount's previous process."""
        if ino < HISTORY_INO and not self._locks.is_local:
            self._count(ino, writes=False)
            self.keep(handle, ino, writes=False)
            self._locks.adopt([(program_target(ino), _WHOLE)])

    def _count(self, ino: int, *, writes: bool) -> _Program:
        program = self._programs.get(ino) or self._programs.setdefault(ino, _Program())
        if writes:
            program.writers += 1
            self.changed_here(ino)
        else:
            program.runners += 1
        return program

    # ------------------------------------------------------------------ claims

    def _held(self, ino: int) -> int | None:
        """The kind of the claim."""
        target = program_target(ino)
        return next(
            (lock.kind for at, lock in self._locks.locks_on(target.ino) if at == target), None
        )

    async def _claim(self, ino: int, program: _Program, *, writes: bool) -> None:
        """Replace the claim. If a runner meets a writer on this mount, the kernel refuses one."""
        byte = self._session.sid % END
        lock = RangeLock(byte, byte, EXCLUSIVE, _OWNER) if writes else _WHOLE
        if self._held(ino) == lock.kind:
            return
        self._end_claim(ino)
        outcome = await self._locks.request(TAKE, program_target(ino), lock)
        if outcome == errno.EAGAIN:
            outcome = errno.ETXTBSY
            with trio.move_on_after(PATIENCE):
                outcome = await self._locks.request(WAIT, program_target(ino), lock)
        if outcome != DONE:
            assert isinstance(outcome, int)  # noqa: S101 - only TEST returns a lock
            raise fs_error(outcome)
        program.reusable_until = 0.0 if writes else trio.current_time() + REUSE

    def _end_claim(self, ino: int) -> None:
        if self._held(ino) is not None:
            self._locks.unlock(program_target(ino), _WHOLE)

    def _settle_soon(self, ino: int) -> None:
        self._unsettled.add(ino)
        self._wake.set()

    async def run(self) -> None:
        """Take and end claims in the background, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                due, self._unsettled = self._unsettled, set()
                await trio.sleep(DELAY)
                for ino in due & self._programs.keys():
                    program = self._programs[ino]
                    is_used = program.runners or program.writers or program.turn.locked()
                    if is_used or self._held(ino) is not None:
                        nursery.start_soon(self._settle, ino, program)
                    else:
                        del self._programs[ino]

    async def _settle(self, ino: int, program: _Program) -> None:
        if not (program.runners or program.writers):
            await trio.sleep_until(program.reusable_until)
        async with program.turn:
            if self._programs.get(ino) is not program:
                return
            if not (program.runners or program.writers):
                self._end_claim(ino)
                del self._programs[ino]
                return
            try:
                await self._claim(ino, program, writes=program.writers > 0)
            except FsError as e:
                log.warning("other mounts may write or run the open file %x: %s", ino, e)
