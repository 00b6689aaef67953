"""The part of the handoff log that holds large writes, both for recovery and as their write buffer.

Writes fill one *slab* after another. **A slab is reused only when no view of it exists.** Records,
write buffers, uploads and their threads all hold views, so none of them has to announce its end,
and a cancelled transfer cannot see another file's bytes.
"""

import ctypes
import logging
import mmap
import os
from weakref import WeakValueDictionary

import trio

from dfs.base.buffers import FrozenMemory, address_of
from dfs.system.memory.allocator import TRIM_INTERVAL

log = logging.getLogger(__name__)

SLAB = 1 << 20  # bytes, as in the longest WRITE
SLABS = 256
MIN_WRITE = 64 << 10  # bytes; a shorter write could keep a whole slab in use for little gain


class _Slab(ctypes.Structure, FrozenMemory):
    """The object behind all views of a slab."""

    _fields_ = (("content", ctypes.c_ubyte * SLAB),)  # type: ignore[mutable-override]


class WriteSlabs:
    """`SLABS` slabs from the offset `start` of a mapped file. A position is an offset in it."""

    def __init__(self, file: int, memory: mmap.mmap, start: int) -> None:
        self._file = file
        self._memory = memory
        self._address = address_of(memoryview(memory))
        self._starts = range(start, start + SLABS * SLAB, SLAB)
        self._used: WeakValueDictionary[int, _Slab] = WeakValueDictionary()  # by position
        self._resident: set[int] = set()  # the slabs for which this process has allocated memory
        self._may_have_inherited = True  # memory that an earlier process has allocated
        self._rest = range(0)  # the unwritten positions of the newest slab
        self._is_new = False  # whether the memory of that slab has just been allocated
        self._peak = 0  # bytes of slabs in use at once, since the last trim

    @property
    def resident_bytes(self) -> int:
        """The memory that the slabs occupy, in use or not."""
        return len(self._resident) * SLAB

    def store(self, data: memoryview, limit: int) -> memoryview | None:
        """Return a copy of a large write, or None if it would take the slabs past `limit` bytes."""
        size = len(data)
        if not MIN_WRITE < size <= SLAB:
            return None
        if size > len(self._rest) and not self._begin_slab(limit):
            return None
        copy = self.view(self._rest.start, size)
        # In new memory, a system call costs half as much as a fault for each page.
        written = os.pwrite(self._file, data, self._rest.start) if self._is_new else 0
        copy[written:] = data[written:]
        self._rest = self._rest[size:]
        self._peak = max(self._peak, len(self._used) * SLAB)
        return copy

    def _begin_slab(self, limit: int) -> bool:
        start = next((at for at in self._starts[: limit // SLAB] if at not in self._used), None)
        if start is None:
            return False
        self._is_new = start not in self._resident
        if self._is_new:
            try:  # Without memory, a page fault would kill the process.
                os.posix_fallocate(self._file, start, SLAB)
            except OSError as e:
                log.debug("no memory for a slab: %s", e)
                return False
            self._resident.add(start)
        self._rest = range(start, start + SLAB)
        return True

    def view(self, position: int, size: int) -> memoryview:
        """Return a part of a slab, which stays in use for as long as any view of it exists."""
        offset = (position - self._starts.start) % SLAB
        start = position - offset
        slab = self._used.get(start)
        if slab is None:
            slab = self._used[start] = _Slab.from_buffer(self._memory, start)
        return memoryview(slab).cast("B")[offset : offset + size]

    def position_of(self, view: memoryview) -> int | None:
        """Return where a view lies in these slabs, or None if it lies elsewhere."""
        if not (view and isinstance(view.obj, _Slab)):
            return None
        position = address_of(view) - self._address
        return position if self._starts.start <= position < self._starts.stop else None

    async def trim_periodically(self) -> None:
        """Free the slabs that the last interval has not needed, until cancelled."""
        while True:
            await trio.sleep(TRIM_INTERVAL)
            self.shrink(self._peak)
            self._peak = 0

    def shrink(self, size: int) -> None:
        """Free the memory of the unused slabs beyond the first `size` bytes."""
        kept = self._resident.intersection(self._starts[: size // SLAB])
        allocated = set(self._starts) if self._may_have_inherited else self._resident
        unused = allocated.difference(kept, self._used)
        for start in unused:
            self._memory.madvise(mmap.MADV_REMOVE, start, SLAB)
            self._rest = range(0)
        self._resident = allocated - unused
        self._may_have_inherited = False
