"""Open handles of a mount that outlives its process: on the slate, for the next process.

Each process numbers its handles from a range of its own. So a handle that cannot be restored
stays unknown and gives an error; it never stands for a file that the next process has opened.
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

# Kinds of records: a handle of the volume; one in `.snapshots`, by its number without `HISTORY_INO`;
# a handle whose program has not yet got the error for changes that were lost.
HANDLE, PAST_HANDLE, UNTOLD = 12, 40, 41
GENERATION = 40  # bits of a handle's number that count those of one process
MARK = 32  # bits of the flags of open(2); above them is which request has made the handle
_HANDLE = Struct("@QQ")  # inode, those flags; in `.snapshots` the inode's `HistoryInode` follows


def mark(unique: int) -> int:
    """A request's number, as far as there is room for it beside the flags of a handle."""
    return unique >> 1 & (1 << 64 - MARK) - 1


def encode_place(place: HistoryInode) -> bytes:
    """What an inode number of `.snapshots` stands for, as the slate keeps it."""
    state = place.state
    return pack((place.name, place.ino, state.seq, state.time, state.root, state.name))


def decode_place(data: bytes) -> HistoryInode:
    """The inverse of `encode_place`."""
    name, ino, *state = unpack(data)
    return HistoryInode(name, State(*state), ino)


class InheritedHandle(NamedTuple):
    """A handle that the previous process had open."""

    number: int
    ino: int
    flags: int  # of open(2); O_DIRECTORY is set for directories only
    unnamed: bool  # it was opened with O_TMPFILE
    request: int  # the `mark` of the request that opened it
    place: HistoryInode | None  # in a past state


def _left(number: int, record: bytes) -> InheritedHandle:
    ino, marked = _HANDLE.unpack_from(record)
    flags, place = marked & (1 << MARK) - 1, record[_HANDLE.size :]
    unnamed = flags & os.O_TMPFILE == os.O_TMPFILE  # which includes the bit of O_DIRECTORY
    if unnamed:
        flags &= ~os.O_TMPFILE
    return InheritedHandle(
        number, ino, flags, unnamed, marked >> MARK, decode_place(place) if place else None
    )


class LoggedHandles(OpenInodes):
    """`OpenInodes` that are on the slate too; `left` are those of the previous process."""

    __slots__ = ("_after", "_fs", "_request", "_slate", "_untold", "inherited")

    def __init__(self, slate: HandoffLog, request: Callable[[], int], starts: int) -> None:
        """`request()` is the request being handled; `starts` counts the earlier processes."""
        super().__init__()
        self._slate, self._request, self._after = slate, request, starts << GENERATION
        self._fs: FileSystem
        self._untold: dict[int, FileHandle | DirHandle] = {}
        self.inherited = [_left(number, record) for number, record in slate.records(HANDLE)]
        self.inherited += [
            _left(HISTORY_INO | n, record) for n, record in slate.records(PAST_HANDLE)
        ]

    def reopen(self, fs: FileSystem) -> None:
        """Open the handles of the volume in `fs`, before it runs and could purge their files."""
        self._fs = fs
        known: dict[int, FileHandle | DirHandle] = {}
        for left in self.inherited:
            if left.number >= HISTORY_INO:
                continue
            if left.flags & os.O_DIRECTORY:
                known[left.number] = DirHandle(left.ino)
                continue
            mode = left.flags & os.O_ACCMODE
            readable = mode != os.O_WRONLY or fs.session.exclusive
            file = fs.files.open(left.ino)
            file.unnamed = file.unnamed or left.unnamed
            known[left.number] = FileHandle(file, readable=readable, writable=mode != os.O_RDONLY)
        fs.handles.resume(known, self._after)
        for number, _ in self._slate.records(UNTOLD):
            if number in known:
                known[number].loss_unreported = True
                self._untold[number] = known[number]
        fs.handles.on_lost = self._lost

    async def reopen_past(self) -> None:
        """Open the handles in `.snapshots`, once the file system runs."""
        if isinstance(self._fs, BrowsingFileSystem):
            for left in self.inherited:
                if left.number >= HISTORY_INO:
                    directory = bool(left.flags & os.O_DIRECTORY)
                    await self._fs.resume(left.number, left.place, directory=directory)

    def opened(self, handle: int, ino: int, flags: int = 0) -> int:
        """Write it down, unless an earlier process has."""
        number = handle & ~HISTORY_INO
        if number > self._after:
            record = _HANDLE.pack(ino, flags | mark(self._request()) << MARK)
            if ino > TOP and isinstance(self._fs, BrowsingFileSystem):
                record += encode_place(self._fs.numbers.resolve(ino))
            self._slate.put(HANDLE if handle == number else PAST_HANDLE, number, record)
        return super().opened(handle, ino)

    def released(self, handle: int) -> None:
        """Remove its records."""
        self._slate.drop(HANDLE if handle < HISTORY_INO else PAST_HANDLE, handle & ~HISTORY_INO)
        if handle in self._untold:
            del self._untold[handle]
            self._slate.drop(UNTOLD, handle)
        super().released(handle)

    def _lost(self, number: int, handle: FileHandle | DirHandle) -> None:
        self._untold[number] = handle
        self._slate.put(UNTOLD, number)

    def answered(self) -> None:
        """A request was answered, perhaps with the error that a handle still owed its program."""
        if self._untold:
            for number in [n for n, handle in self._untold.items() if not handle.loss_unreported]:
                del self._untold[number]
                self._slate.drop(UNTOLD, number)
