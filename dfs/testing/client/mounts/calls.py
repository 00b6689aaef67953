"""The system calls of one program, which are recorded and sometimes cancelled."""

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from math import inf
from random import Random

import trio

from dfs.client.data.filelocks import LockSpec
from dfs.client.filesystem import Attr
from dfs.client.posix.attributes import Misled
from dfs.errors import FsError
from dfs.testing.client.mounts.history import (
    CallKind,
    CallResult,
    LockHold,
    MountCall,
    MountHistory,
    Place,
    Vague,
)
from dfs.testing.client.mounts.processes import MountPoint, SimulatedMountProcess

CELLS = 4  # of a file that is no log
MAX_AGE = 1.5  # seconds by which a read of an open file may lag
EVERYTHING = 1 << 24  # more bytes or names than any file or directory has
CANCEL_AFTER = (0.0, 0.003, 0.003, 0.01, 0.05, 2.0)  # seconds, at most
DELICATE = (CallKind.TRUNCATE, CallKind.FSYNC, CallKind.CLOSE)  # They are cancelled more often.
# The errors that describe the volume. ESTALE: the file was removed between its lookup and the call.
ANSWERS = {
    CallKind.CREATE: (errno.EEXIST,),
    CallKind.MKDIR: (errno.EEXIST,),
    CallKind.LINK: (errno.EEXIST,),
    CallKind.RENAME: (errno.ENOENT,),
    CallKind.UNLINK: (errno.ENOENT,),
    CallKind.OPEN: (errno.ESTALE,),
}


class CallAborted(Exception):
    """A call has failed or was interrupted."""


class CallRefused(Exception):
    """A call has returned an answer such as ENOENT or EEXIST."""


@dataclass(slots=True)
class ProgramDescriptor:
    """An open file or directory."""

    number: int
    handle: int
    ino: int
    opened_at: float
    position: int = 0  # of a log's next record
    hold: LockHold | None = None
    spec: LockSpec | None = None


class ProgramCalls:
    """Makes calls on a mount. They raise `CallAborted` or `CallRefused`."""

    def __init__(
        self, mount: MountPoint, history: MountHistory, random: Random, cancel_rate: float = 0.0
    ) -> None:
        self._mount = mount
        self._history = history
        self._random = random
        self._cancel_rate = cancel_rate
        self._owner = history.new_number()
        self._hold: LockHold | None = None

    async def _begin(
        self, kind: CallKind, ino: int = 0, file: ProgramDescriptor | None = None
    ) -> MountCall:
        await self._mount.gate.wait(has_lock=(self._hold or (file and file.hold)) is not None)
        now = self._history.now()
        call = MountCall(kind, self._mount.name, now, ino=ino, hold=self._hold, current_at=now)
        if file is not None:
            call.ino = file.ino
            call.descriptor = file.number
            call.current_at = max(file.opened_at, now - MAX_AGE)
        self._history.calls.append(call)
        return call

    async def _make[T](
        self, call: MountCall, work: Callable[[SimulatedMountProcess], Awaitable[T]]
    ) -> T:
        patience = inf
        if self._random.random() < self._cancel_rate * (4 if call.kind in DELICATE else 1):
            patience = self._random.choice(CANCEL_AFTER) * self._random.random()
        error: FsError | None = None
        results: list[T] = []
        try:
            process = await self._mount.process()
            with trio.move_on_after(patience) as scope:
                process.calls.add(scope)
                try:
                    results.append(await work(process))
                except FsError as e:
                    error = e
                finally:
                    process.calls.remove(scope)
        finally:
            call.end = self._history.now()
        if process.killed or scope.cancelled_caught:
            raise CallAborted
        process.answered()
        if error is None:
            call.result = CallResult.DONE
            self._mount.gate.note_success(call.kind)
            return results[0]
        if isinstance(error, Misled) or error.errno in ANSWERS.get(call.kind, ()):
            call.result = CallResult.REFUSED
            call.changes.clear()
            raise CallRefused from error
        call.result = CallResult.FAILED
        call.error = str(error)
        if call.hold is not None and call.hold.released == call.start:
            call.hold.unlock_failed = True
        raise CallAborted from error

    # ------------------------------------------------------------------ names

    async def lookup(self, parent: int, name: bytes) -> int | None:
        call = await self._begin(CallKind.LOOKUP, parent)
        attr = await self._make(call, lambda process: process.fs.find(parent, name))
        ino = None if attr is None else attr.ino
        call.saw[Place(parent, name)] = ino
        return ino

    async def list(self, directory: int) -> dict[bytes, Attr]:
        call = await self._begin(CallKind.LIST, directory)
        entries = await self._make(call, lambda process: process.fs.list(directory, 0, EVERYTHING))
        call.saw = {Place(directory, name): attr.ino for name, _, attr in entries}
        call.listed = True
        return {name: attr for name, _, attr in entries}

    async def _add_name(
        self,
        call: MountCall,
        place: Place,
        work: Callable[[SimulatedMountProcess], Awaitable[Attr]],
    ) -> int:
        call.changes[place] = call.ino or Vague.NEW_INODE
        try:
            attr = await self._make(call, work)
        except CallRefused:
            call.saw[place] = Vague.SOME_INODE
            raise
        call.saw[place] = None
        call.changes[place] = attr.ino
        return attr.ino

    async def mkdir(self, parent: int, name: bytes) -> int:
        call = await self._begin(CallKind.MKDIR)
        place = Place(parent, name)
        return await self._add_name(call, place, lambda it: it.fs.mkdir(parent, name, 0o755))

    async def link(self, ino: int, parent: int, name: bytes) -> None:
        call = await self._begin(CallKind.LINK, ino)
        await self._add_name(call, Place(parent, name), lambda it: it.fs.link(ino, parent, name))

    async def unlink(self, parent: int, name: bytes) -> None:
        call = await self._begin(CallKind.UNLINK)
        place = Place(parent, name)
        call.changes[place] = None
        try:
            attr = await self._make(call, lambda process: process.fs.unlink(parent, name))
        except CallRefused:
            call.saw[place] = None
            raise
        call.saw[place] = attr.ino

    async def rename(
        self, ino: int, parent: int, name: bytes, new_parent: int, new_name: bytes
    ) -> None:
        """Rename the inode that a lookup has found under `name`, as the kernel does."""
        call = await self._begin(CallKind.RENAME, ino)
        source = Place(parent, name)
        target = Place(new_parent, new_name)
        call.changes = {source: None, target: ino}
        try:
            moved, replaced = await self._make(
                call, lambda it: it.fs.rename(parent, name, new_parent, new_name, known=(ino, 0))
            )
        except CallRefused as refusal:
            if not isinstance(refusal.__cause__, Misled):
                call.saw[source] = None
            raise
        call.saw = {source: moved, target: replaced or None}

    async def sync_directory(self, directory: int) -> None:
        async def work(process: SimulatedMountProcess) -> None:
            handle = await process.fs.opendir(directory)
            try:
                await process.fs.fsyncdir(handle)
            finally:
                await process.fs.releasedir(handle)

        await self._make(await self._begin(CallKind.FSYNCDIR, directory), work)

    async def syncfs(self) -> None:
        await self._make(await self._begin(CallKind.SYNCFS), lambda process: process.fs.sync())

    # ------------------------------------------------------------------ opening and closing

    @asynccontextmanager
    async def create(self, parent: int, name: bytes) -> AsyncIterator[ProgramDescriptor]:
        """Create a file with O_EXCL, and close it at the end of the block."""
        call = await self._begin(CallKind.CREATE)
        handles: list[int] = []

        async def work(process: SimulatedMountProcess) -> Attr:
            attr, handle = await process.fs.create(parent, name, 0o644)
            process.opened(handle, attr.ino, os.O_RDWR)
            handles.append(handle)
            return attr

        ino = await self._add_name(call, Place(parent, name), work)
        file = ProgramDescriptor(self._history.new_number(), handles[0], ino, call.start)
        async with self._closing(file, writable=True):
            yield file

    @asynccontextmanager
    async def open(self, ino: int, *, writable: bool = True) -> AsyncIterator[ProgramDescriptor]:
        """Open a file, and close it at the end of the block."""
        call = await self._begin(CallKind.OPEN, ino)

        async def work(process: SimulatedMountProcess) -> int:
            handle = await process.fs.open(ino, writable=writable)
            process.opened(handle, ino, os.O_RDWR if writable else os.O_RDONLY)
            return handle

        handle = await self._make(call, work)
        file = ProgramDescriptor(self._history.new_number(), handle, ino, call.start)
        async with self._closing(file, writable=writable):
            yield file

    @asynccontextmanager
    async def _closing(self, file: ProgramDescriptor, *, writable: bool) -> AsyncIterator[None]:
        """The kernel also closes the files of a program that has failed, unless it has crashed."""
        try:
            yield
        except CallAborted, CallRefused:
            with suppress(CallAborted):
                await self._close(file, writable=writable)
            raise
        await self._close(file, writable=writable)

    async def _close(self, file: ProgramDescriptor, *, writable: bool) -> None:
        has_flock = file.spec is not None and file.spec.flock
        try:
            if writable:
                call = await self._begin(CallKind.CLOSE, file=file)
                if not has_flock:
                    self._end_hold(file, call)
                await self._make(call, lambda it: it.close(file.handle, file.ino, self._owner))
        except CallAborted:
            await self._release(file)
            raise
        await self._release(file)

    async def _release(self, file: ProgramDescriptor) -> None:
        while True:
            call = await self._begin(CallKind.RELEASE, file=file)
            call.hold = file.hold
            self._end_hold(file, call)
            process = await self._mount.process()
            with suppress(CallAborted):
                await self._make(call, lambda it: it.release(file.handle, file.ino, self._owner))
            if not process.killed:  # Otherwise its successor gets the request.
                return

    # ------------------------------------------------------------------ data

    async def read(self, file: ProgramDescriptor) -> None:
        """Read all cells of a file."""
        call = await self._begin(CallKind.READ, file=file)
        data = await self._make(call, lambda it: it.fs.read(file.handle, 0, EVERYTHING))
        tokens = self._history.decode(bytes(data))
        tokens += [None] * (CELLS - len(tokens))
        call.saw = {Place(file.ino, cell): token for cell, token in enumerate(tokens)}

    async def read_cell(self, file: ProgramDescriptor, cell: int) -> None:
        call = await self._begin(CallKind.READ, file=file)
        size = self._history.cell_size
        data = await self._make(call, lambda it: it.fs.read(file.handle, cell * size, size))
        (call.saw[Place(file.ino, cell)],) = self._history.decode(bytes(data)) or [None]

    async def write(self, file: ProgramDescriptor, cell: int) -> None:
        call = await self._begin(CallKind.WRITE, file=file)
        token = self._history.new_token()
        call.changes[Place(file.ino, cell)] = token
        data = self._history.encode(token)
        await self._make(call, lambda it: it.fs.write(file.handle, cell * len(data), data))

    async def truncate(self, file: ProgramDescriptor, cells: int) -> None:
        call = await self._begin(CallKind.TRUNCATE, file=file)
        call.changes = {Place(file.ino, cell): None for cell in range(cells, CELLS)}
        size = cells * self._history.cell_size
        await self._make(call, lambda it: it.fs.setattr(file.ino, size=size, through=file.handle))

    async def append(self, log: ProgramDescriptor) -> None:
        call = await self._begin(CallKind.APPEND, file=log)
        token = self._history.new_token()
        call.changes[Place(log.ino, token)] = token
        await self._make(call, lambda it: it.fs.append(log.handle, self._history.encode(token)))

    async def follow(self, log: ProgramDescriptor) -> None:
        """Read the records that this descriptor has not read yet."""
        call = await self._begin(CallKind.READ, file=log)
        offset = log.position * self._history.cell_size
        data = await self._make(call, lambda it: it.fs.read(log.handle, offset, EVERYTHING))
        for token in self._history.decode(bytes(data)):
            record = token or b"a hole"
            call.records[log.position] = record
            call.saw[Place(log.ino, record)] = record
            log.position += 1
        call.listed = True

    async def fsync(self, file: ProgramDescriptor) -> None:
        await self._make(
            await self._begin(CallKind.FSYNC, file=file), lambda it: it.fs.fsync(file.handle)
        )

    # ------------------------------------------------------------------ locks

    async def lock(self, file: ProgramDescriptor, cell: int | None = None) -> None:
        """Wait for an exclusive lock: that of `fcntl` on a cell, or else that of `flock`."""
        spec = LockSpec(file.number, flock=True)
        if cell is not None:
            size = self._history.cell_size
            spec = LockSpec(self._owner, start=cell * size, end=(cell + 1) * size - 1)
        call = await self._begin(CallKind.LOCK, file=file)
        await self._make(call, lambda process: process.lock(file.handle, file.ino, spec))
        lock = Place(file.ino, b"flock" if cell is None else cell)
        self._hold = LockHold(lock, self._mount.name, call.end)
        self._history.holds.append(self._hold)
        file.hold = self._hold
        file.spec = spec

    async def unlock(self, file: ProgramDescriptor) -> None:
        spec = file.spec
        assert spec is not None
        call = await self._begin(CallKind.UNLOCK, file=file)
        self._end_hold(file, call)
        await self._make(call, lambda process: process.unlock(file.handle, file.ino, spec))
        file.hold = None
        file.spec = None

    def _end_hold(self, file: ProgramDescriptor, call: MountCall) -> None:
        if file.hold is not None:
            file.hold.released = min(file.hold.released, call.start)
            self._hold = None
