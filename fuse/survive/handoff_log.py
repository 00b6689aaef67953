"""Slate: what one mount process leaves to the next, in memory that both can see.

Records by kind and number, in a shared memory file that the holder of the mount keeps
(`dfs.fuse.survive.supervisor`).  A process may be killed at any instruction, and the next one finds every
record that was there: it is complete before the word that says where the end is moves over it.

Records are appended to one of two spaces.  When it is crowded, or mostly full of what was dropped,
those that are left are copied to the other one, and the same word changes over to that.  Most
memory that is not used any more goes back to the kernel.

The layout has a version: another version of dfs may read it.

    0        magic (8 bytes), version u64, where u64: space in the highest bit, end in the others
    4096     the inbox: the request that was read last (`dfs.fuse.kernel.request_buffer`)
    SPACES   two spaces of `room` bytes
    record   size u64 with these 16 bytes, kind << 56 | number as u64, content, up to 8 bytes more;
             kind 0 drops the records whose kinds and numbers follow
"""

import mmap
import os
from collections.abc import Iterator
from struct import Struct

from dfs.base.codec import Buffer
from dfs.errors import ConfigError

MAGIC, VERSION = int.from_bytes(b"dfsslate"), 1
INBOX = 4096
SPACES = INBOX + (1 << 20) + 4096
ROOM = 256 << 20  # bytes of a space; memory is only taken for what is written
TIDY = 8 << 20  # bytes that may lie there although they were dropped
KEPT = TIDY + (1 << 20)  # bytes of a space that are kept: to get them again takes long
RESERVE = 1 << 20  # of a space, for small records
SMALL = 256  # bytes of those
LARGE = 32 << 10  # bytes from which a system call is cheaper than a fault for each page
_HEAD = Struct("@QQ")
_KEY = Struct("@Q")


class HandoffLogFull(Exception):
    """There is no room for a record."""


def readable(file: int) -> bool:
    """Whether this version of dfs can read it; empty it can."""
    head = os.pread(file, _HEAD.size, 0)
    return not head or _HEAD.unpack(head) == (MAGIC, VERSION)


class HandoffLog:
    """The records; one process at a time has them."""

    def __init__(self, file: int, room: int = ROOM) -> None:
        """Use the file, which stays open and may be empty.

        Raises `ConfigError` for that of another version.
        """
        new = os.fstat(file).st_size == 0
        if new:
            os.ftruncate(file, SPACES + 2 * room)
        self._memory = mmap.mmap(file, 0)
        self._view = memoryview(self._memory)
        self._room, self._file = room, file
        self._words = self._view[:24].cast("Q")
        if new:
            self._words[1] = VERSION
            self._words[0] = MAGIC
        if not readable(file):
            raise ConfigError(
                "the previous mount process left its state in the format of another dfs version"
            )
        self.inbox = self._view[INBOX:SPACES]
        self._index: dict[int, tuple[int, int]] = {}  # key -> where its content is
        self._live = 0  # bytes of these records
        self._space, self._end = divmod(self._words[2], 1 << 63)
        self._load()

    def _load(self) -> None:
        at, stop = self._base(), self._base() + self._end
        while at < stop:
            size, key = _HEAD.unpack_from(self._view, at)
            if key >> 56:
                self._enter(key, at, size)
            else:
                for place in range(at + _HEAD.size, at + size, _KEY.size):
                    self._leave(_KEY.unpack_from(self._view, place)[0])
            at += size + -size % 8

    def _base(self) -> int:
        return SPACES + self._space * self._room

    def _enter(self, key: int, at: int, size: int) -> None:
        self._leave(key)
        self._index[key] = (at + _HEAD.size, at + size)
        self._live += size

    def _leave(self, key: int) -> bool:
        found = self._index.pop(key, None)
        if found is None:
            return False
        self._live -= found[1] - found[0] + _HEAD.size
        return True

    # ------------------------------------------------------------------ records

    def put(self, kind: int, number: int, *parts: Buffer) -> None:
        """Write a record, in place of one with the same number; raises `HandoffLogFull`."""
        key = kind << 56 | number
        self._enter(key, *self._append(key, parts))

    def drop(self, kind: int, *numbers: int) -> None:
        """These records are not needed any more; fine if they are not there."""
        keys = [key for number in numbers if self._leave(key := kind << 56 | number)]
        if keys:
            self._append(0, [_KEY.pack(key) for key in keys])
            if self._end > TIDY and self._live < self._end >> 2:
                self._move()

    def records(self, kind: int) -> Iterator[tuple[int, bytes]]:
        """Numbers and contents of a kind, the oldest first."""
        for key, (start, end) in list(self._index.items()):
            if key >> 56 == kind:
                yield key & (1 << 56) - 1, bytes(self._view[start:end])

    @property
    def half_full(self) -> bool:
        """Whether half of the room is taken."""
        return self._live > self._room >> 1

    def statistics(self) -> dict[str, int]:
        """Counters for people."""
        return {"records": len(self._index), "bytes": self._live, "end": self._end}

    def _append(self, key: int, parts: "list[bytes] | tuple[Buffer, ...]") -> tuple[int, int]:
        """Write at the end; returns where, and the size."""
        size = _HEAD.size + sum(map(len, parts))
        limit = self._room - 8 - (0 if size <= SMALL or not key else RESERVE)
        if self._end + size > limit:
            if self._live + size > limit:
                raise HandoffLogFull(f"{self._live} bytes are waiting to be committed")
            self._move()
        view, start = self._view, self._base() + self._end
        _HEAD.pack_into(view, start, size, key)
        at = start + _HEAD.size
        for part in parts:
            if len(part) < LARGE or not self._write(at, part):
                view[at : at + len(part)] = part
            at += len(part)
        self._end += size + -size % 8
        self._words[2] = self._space << 63 | self._end
        return start, size

    def _write(self, at: int, part: Buffer) -> bool:
        try:
            return os.pwrite(self._file, part, at) == len(part)
        except OSError as e:
            raise HandoffLogFull(f"no memory for {len(part)} bytes: {e.strerror}") from None

    def _move(self) -> None:
        """Copy what is left to the other space, and go on there."""
        old, view = self._base(), self._view
        self._space ^= 1
        at = base = self._base()
        index = {}
        for key, (start, end) in self._index.items():
            size = end - start + _HEAD.size
            view[at : at + size] = view[start - _HEAD.size : end]
            index[key] = (at + _HEAD.size, at + size)
            at += size + -size % 8
        self._index, self._end = index, at - base
        self._words[2] = self._space << 63 | self._end
        start = old + KEPT + -old % mmap.PAGESIZE
        if start < old + self._room:
            self._memory.madvise(mmap.MADV_REMOVE, start, old + self._room - start)
