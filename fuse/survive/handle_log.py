"""The mount's open handles in the handoff log.

Each process numbers its handles above those of earlier ones.  A handle that cannot be restored
therefore gives an error, and never refers to a file that the next process has opened.
"""

import os
from collections.abc import Callable
from struct import Struct
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.ids import HISTORY_INO
from dfs.client.data.handles import DirHandle, FileHandle
from dfs.client.filesystem import FileSystem
from dfs.client.history.browsing import TOP, BrowsingFileSystem
from dfs.client.history.inode_numbers import HistoryInode
from dfs.client.states import State
from dfs.fuse.handles import OpenInodes
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.loss_log import INHERITED
from dfs.fuse.survive.record_kinds import RecordKind

_HANDLE = RecordKind.HANDLE
BLOCK = 1 << 20  # handle numbers that a process reserves at a time
HANDLE_BITS = 40  # COMPAT(0.3): its processes put their own number above these bits of a handle
FLAG_BITS = 32  # a record has the flags of open(2) in these bits, and a `request_tag` above them
_RECORD = Struct("@QQ")  # inode, flags and tag; in `.snapshots` an encoded `HistoryInode` follows
_CEILING = Struct("@QQ")  # the highest reserved number, and the process that reserved it
_LAP = Struct("@Q")


def request_tag(unique: int) -> int:
    """The bits of a request's ID that fit beside the flags in a handle's record."""
    return unique >> 1 & (1 << 64 - FLAG_BITS) - 1


def request_lap(unique: int) -> int:
    """How often `request_tag` had wrapped before this request."""
    return unique >> 1 >> 64 - FLAG_BITS


def encode_history_inode(history: HistoryInode) -> bytes:
    """Encode the meaning of an inode number in `.snapshots` for a record."""
    state = history.state
    return pack((history.name, history.ino, state.seq, state.time, state.root, state.name))


def decode_history_inode(data: bytes) -> HistoryInode:
    """The inverse of `encode_history_inode`."""
    name, ino, *state = unpack(data)
    return HistoryInode(name, State(*state), ino)


class InheritedHandle(NamedTuple):
    """A handle that the previous process had open."""

    number: int
    ino: int
    flags: int  # of open(2); O_DIRECTORY is set for directories only
    unnamed: bool  # it was opened with O_TMPFILE
    request: int  # the `request_tag` of the request that opened it
    history: HistoryInode | None  # set in `.snapshots`
    lap: int = 0  # the `request_lap` of that request


def _decode_handle(number: int, record: bytes, lap: int) -> InheritedHandle:
    ino, tagged = _RECORD.unpack_from(record)
    flags = tagged & (1 << FLAG_BITS) - 1
    history = record[_RECORD.size :]
    unnamed = flags & os.O_TMPFILE == os.O_TMPFILE  # which includes the bit of O_DIRECTORY
    if unnamed:
        flags &= ~os.O_TMPFILE
    inode = decode_history_inode(history) if history else None
    return InheritedHandle(number, ino, flags, unnamed, tagged >> FLAG_BITS, inode, lap)


class LoggedHandles(OpenInodes):
    """`OpenInodes` that are also recorded; `inherited` lists those of the previous process."""

    __slots__ = (
        "_base", "_ceiling", "_current_request", "_fs", "_handoff", "_laps", "_starts",
        "_unreported", "inherited",
    )  # fmt: skip

    def __init__(
        self, handoff: HandoffLog, current_request: Callable[[], int], starts: int
    ) -> None:
        """`starts` is the number of earlier processes."""
        super().__init__()
        self._handoff = handoff
        self._current_request = current_request
        self._starts = starts
        self._laps = {n: _LAP.unpack(lap)[0] for n, lap in handoff.records(RecordKind.HANDLE_LAP)}
        self._fs: FileSystem
        self._unreported: dict[int, FileHandle | DirHandle] = {}
        self.inherited = [
            _decode_handle(base | number, record, self._laps.get(number, 0))
            for kind, base in ((_HANDLE, 0), (RecordKind.HISTORY_HANDLE, HISTORY_INO))
            for number, record in handoff.records(kind)
        ]
        record = handoff.first(RecordKind.HANDLE_CEILING)
        self._base, reserved_by = _CEILING.unpack(record) if record else (0, -1)
        if reserved_by != starts - 1:  # COMPAT(0.3): the previous process has recorded no ceiling.
            numbers = (old.number & ~HISTORY_INO for old in self.inherited)
            self._base = max(self._base, min(starts, 1 << 15) << HANDLE_BITS, *numbers)
        self._reserve(self._base)

    def _reserve(self, after: int) -> None:
        self._handoff.put(RecordKind.HANDLE_CEILING, 0, _CEILING.pack(after + BLOCK, self._starts))
        self._ceiling = after + BLOCK

    def reopen(self, fs: FileSystem) -> None:
        """Open the handles of the volume in `fs`, before it runs and could purge their files."""
        self._fs = fs
        handles: dict[int, FileHandle | DirHandle] = {}
        for old in self.inherited:
            if old.number >= HISTORY_INO:
                continue
            if old.flags & os.O_DIRECTORY:
                handles[old.number] = DirHandle(old.ino)
                continue
            mode = old.flags & os.O_ACCMODE
            readable = mode != os.O_WRONLY or fs.kernel_times
            file = fs.files.open(old.ino)
            file.unnamed = file.unnamed or old.unnamed
            handles[old.number] = FileHandle(file, readable=readable, writable=mode != os.O_RDONLY)
        fs.handles.resume(handles, self._base)
        self._restore_losses(handles)
        fs.handles.listener = self

    def _restore_losses(self, handles: dict[int, FileHandle | DirHandle]) -> None:
        """Let exactly the handles report a loss that had yet to do so."""
        errors = self._fs.files.errors
        for number in self._handoff.numbers(RecordKind.UNREPORTED_LOSS):
            if number in handles:
                self._unreported[number] = handles[number]
        for handle in self._unreported.values():
            if handle.ino not in errors.losses:  # Another handle has reported it.
                errors.record(handle.ino, INHERITED)
                errors.settle(handle.ino)
        for number, handle in handles.items():
            if number not in self._unreported:
                errors.opened(handle)

    async def reopen_history(self) -> None:
        """Open the handles in `.snapshots`, once the file system runs."""
        if isinstance(self._fs, BrowsingFileSystem):
            for old in self.inherited:
                if old.number >= HISTORY_INO:
                    directory = bool(old.flags & os.O_DIRECTORY)
                    await self._fs.resume(old.number, old.history, directory=directory)

    def opened(self, handle: int, ino: int, flags: int = 0) -> int:
        """Record the handle, unless an earlier process has done so."""
        number = handle & ~HISTORY_INO
        if number > self._base:
            if number > self._ceiling:
                self._reserve(number)
            unique = self._current_request()
            if lap := request_lap(unique):
                self._handoff.put(RecordKind.HANDLE_LAP, number, _LAP.pack(lap))
                self._laps[number] = lap
            record = _RECORD.pack(ino, flags | request_tag(unique) << FLAG_BITS)
            if ino > TOP and isinstance(self._fs, BrowsingFileSystem):
                record += encode_history_inode(self._fs.numbers.resolve(ino))
            kind = _HANDLE if handle == number else RecordKind.HISTORY_HANDLE
            self._handoff.put(kind, number, record)
        return super().opened(handle, ino)

    def released(self, handle: int) -> None:
        """Drop the handle's records."""
        kind = _HANDLE if handle < HISTORY_INO else RecordKind.HISTORY_HANDLE
        number = handle & ~HISTORY_INO
        self._handoff.drop(kind, number)
        if self._laps.pop(number, 0):
            self._handoff.drop(RecordKind.HANDLE_LAP, number)
        if handle in self._unreported:
            del self._unreported[handle]
            self._handoff.drop(RecordKind.UNREPORTED_LOSS, handle)
        super().released(handle)

    def handle_lost(self, number: int, handle: FileHandle | DirHandle) -> None:
        """Record a loss that the handle has yet to report; see `HandleLossListener`."""
        self._unreported[number] = handle
        self._handoff.put(RecordKind.UNREPORTED_LOSS, number)

    def answered(self) -> None:
        """Drop the record of each loss that the latest answer has reported."""
        if self._unreported:
            is_pending = self._fs.files.errors.is_pending
            for number in [n for n, h in self._unreported.items() if not is_pending(h)]:
                del self._unreported[number]
                self._handoff.drop(RecordKind.UNREPORTED_LOSS, number)
