"""The handoff log: records in shared memory that one mount process leaves to the next.

A record is identified by its `RecordKind` and a number.  A process may be killed at any
instruction, so a record is written completely before the position word moves past it.

Records are appended to one of two spaces.  When that space is full, or consists mostly of dropped
records, the live records are copied to the other space, and the same word switches to it.

The layout is versioned, because another release of dfs may read it:

    0        magic (8 bytes), version u64, position u64: the space in the highest bit, its end below
    24       offered u64: whether a successor has asked for the mount of the current process
    INBOX    the request that was read last (`dfs.fuse.kernel.request_buffer`)
    SPACES   two spaces of `space_size` bytes
    then     the slabs of `write_slabs.py`, from the next multiple of their size
    record   size u64 including these 16 bytes, key u64 (kind << 56 | number), content, padding to
             8 bytes; a record of kind 0 drops the records whose keys it contains

A *reference* is an empty record of kind 0 with the number `position << 24 | length`. The content of
the next record continues at that place in a slab. Release 0.6 skips references, so the version is 3
exactly while such a record is live. A mount that has been offered to a successor adds no more of
them, and a process that exits for an upgrade leaves none, so that a rollback can take over.
"""

import mmap
import os
from array import array
from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final

from dfs.base.allowance import MemoryAllowance
from dfs.base.codec import Buffer
from dfs.errors import ConfigError
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.fuse.survive.write_slabs import MIN_WRITE, SLAB, SLABS, WriteSlabs

MAGIC, VERSION = int.from_bytes(b"dfsslate"), 1
OWN_INIT_VERSION = 2  # the same layout; see `HandoffLog.exclude_older_releases`
SLAB_VERSION = 3
INBOX = 4096
SPACES = INBOX + (1 << 20) + 4096
SPACE_SIZE = 256 << 20  # bytes; only the pages that are written use memory
COMPACT_AFTER = 8 << 20  # bytes in a space below which dropped records stay
RESIDENT = COMPACT_AFTER + (1 << 20)  # bytes of a space that are not freed: page faults are slow
RESERVE = 1 << 20  # bytes of a space that only drops and small records may use
SMALL = 256  # bytes up to which a record is small
LARGE = 32 << 10  # bytes from which a system call is cheaper than a fault for each page
_HEAD = Struct("@QQ")
_HEAD_SIZE = _HEAD.size
_LENGTH_BITS = 24  # of a reference, below its position
_KEY_TYPE: Final = "Q"
_MAGIC_WORD, _VERSION_WORD, _POSITION_WORD, _OFFERED_WORD = range(4)  # the first 64-bit words
_NUMBER_BITS = 56  # of a record's key, below its kind
_END_BITS = 63  # of the position word, below the space


class HandoffLogFull(Exception):
    """The handoff log has no space for a record."""


def readable(file: int) -> bool:
    """Whether the file is empty or has the format of this release."""
    head = os.pread(file, _HEAD_SIZE, 0)
    if not head:
        return True
    magic, version = _HEAD.unpack(head)
    return magic == MAGIC and version in (VERSION, OWN_INIT_VERSION, SLAB_VERSION)


def mark_offered(file: int) -> None:
    """Make the mount process return to the format that a successor of release 0.6 can read."""
    os.pwrite(file, b"\1", 8 * _OFFERED_WORD)


class HandoffLog:
    """The records in one shared memory file, which only one process at a time may use."""

    def __init__(self, file: int, space_size: int = SPACE_SIZE) -> None:
        """Map the file, which may be empty; raises `ConfigError` if it has another format."""
        new = os.fstat(file).st_size == 0
        if not readable(file):
            raise ConfigError(
                "the previous mount process left its state in the format of another dfs version"
            )
        slabs_start = SPACES + 2 * space_size
        slabs_start += -slabs_start % SLAB
        os.ftruncate(file, slabs_start + SLABS * SLAB)  # The log of release 0.6 has no slabs yet.
        self._memory = mmap.mmap(file, 0)
        self._view = memoryview(self._memory)
        self._space_size = space_size
        self._file = file
        self._words = self._view[:32].cast("Q")
        if new:
            self._words[_VERSION_WORD] = VERSION
            self._words[_MAGIC_WORD] = MAGIC
        self._words[_OFFERED_WORD] = 0
        self.slabs = WriteSlabs(file, self._memory, slabs_start)
        self._referenced: dict[int, memoryview] = {}  # key -> the record's content in the slabs
        self._referenced_bytes = 0
        self.allowance = MemoryAllowance()  # for the live records
        self._resident = 0 if new else RESIDENT  # bytes that a space may keep beyond its records
        self.inbox = self._view[INBOX:SPACES]
        self._index: dict[int, tuple[int, int]] = {}  # key -> start and end of the content
        self._live = 0  # bytes of the indexed records
        self._space, self._end = divmod(self._words[_POSITION_WORD], 1 << _END_BITS)
        self._load()
        self._lower_version()

    def exclude_older_releases(self) -> None:
        """Make releases before 0.4 refuse the log, and so leave the mount to its current process.

        They do not check what the kernel has agreed to. On a mount of this release they would
        apply neither the umask nor ACLs.
        """
        self._words[_VERSION_WORD] = max(OWN_INIT_VERSION, self._words[_VERSION_WORD])

    def _load(self) -> None:
        at = self._base()
        stop = self._base() + self._end
        reference = 0
        while at < stop:
            size, key = _HEAD.unpack_from(self._view, at)
            if key >> _NUMBER_BITS:
                self._index_record(key, at, size)
                if reference:
                    self._hold(key, self.slabs.view(*divmod(reference, 1 << _LENGTH_BITS)))
                reference = 0
            else:
                self._unindex(self._view[at + _HEAD_SIZE : at + size].cast(_KEY_TYPE))
                reference = key
            at += size + -size % 8

    def _base(self) -> int:
        return SPACES + self._space * self._space_size

    def _index_record(self, key: int, at: int, size: int) -> None:
        if key in self._index:
            self._unindex((key,))
        self._index[key] = (at + _HEAD_SIZE, at + size)
        self._live += size

    def _hold(self, key: int, data: memoryview) -> None:
        self._referenced[key] = data
        self._referenced_bytes += len(data)
        self._live += _HEAD_SIZE

    def _unindex(self, keys: Iterable[int], prefix: int = 0) -> list[int]:
        """Forget these keys, each with the bits of `prefix`, and return those that existed."""
        pop = self._index.pop
        removed = []
        size = 0
        for suffix in keys:
            key = prefix | suffix
            if (found := pop(key, None)) is not None:
                start, end = found
                size += end - start
                removed.append(key)
        self._live -= size + len(removed) * _HEAD_SIZE
        if self._referenced:
            for key in self._referenced.keys() & removed:
                self._referenced_bytes -= len(self._referenced.pop(key))
                self._live -= _HEAD_SIZE
        return removed

    def keep(self, data: memoryview) -> Buffer:
        """Return a copy of a write. `put` need not copy a large one again."""
        if len(data) <= MIN_WRITE or self._words[_OFFERED_WORD]:
            return bytes(data)
        # Uploads hold a write after its commit, until the last replica has it.
        return self.slabs.store(data, limit=2 * self.allowance.limit) or bytes(data)

    def put(self, kind: RecordKind, number: int, *parts: Buffer) -> None:
        """Write or replace a record; raises `HandoffLogFull`."""
        key = kind << _NUMBER_BITS | number
        last = parts[-1] if parts else b""
        if type(last) is not memoryview or (position := self.slabs.position_of(last)) is None:
            at, size = self._append(key, parts)
            self._index_record(key, at, size)
            return
        self._words[_VERSION_WORD] = SLAB_VERSION
        at, size = self._append(key, parts[:-1], reference=position << _LENGTH_BITS | len(last))
        self._index_record(key, at, size)
        self._hold(key, last[:])

    def drop(self, kind: RecordKind, *numbers: int) -> None:
        """Remove those of the records that exist."""
        if keys := self._unindex(numbers, kind << _NUMBER_BITS):
            self._append(0, (array(_KEY_TYPE, keys).tobytes(),))
            self._lower_version()
            end = self._end
            live = self._live
            mostly_dropped = end > COMPACT_AFTER and live < end // 4
            if mostly_dropped or (end > self.allowance.limit and live < end // 2):
                self._compact()

    def leave_slabs(self) -> None:
        """Copy the data of all references into their records, for a successor of any release."""
        size = self._live + self._referenced_bytes + 8 * len(self._index)  # with the padding
        if self._words[_VERSION_WORD] != SLAB_VERSION or size > self._space_size - RESERVE:
            return
        inlined = self._referenced
        self._live += self._referenced_bytes - _HEAD_SIZE * len(inlined)
        self._referenced = {}
        self._referenced_bytes = 0
        self._compact(inlined)
        self._lower_version()

    def _lower_version(self) -> None:
        if self._words[_VERSION_WORD] == SLAB_VERSION and not self._referenced:
            self._words[_VERSION_WORD] = OWN_INIT_VERSION

    def shrink(self, size: int) -> None:
        """Free the memory that holds no live records, where it exceeds `size` bytes in a space."""
        self.slabs.shrink(size)
        if self._end > size and self._live < self._end >> 1:
            self._compact()
        if self._resident > size:
            self._free(self._space, self._end)
            self._free(self._space ^ 1, 0)
            self._resident = 0

    def records(self, kind: RecordKind) -> Iterator[tuple[int, bytes]]:
        """The number and content of each record of a kind, oldest first."""
        for number in self.numbers(kind):  # the caller may write meanwhile, which can move records
            key = kind << _NUMBER_BITS | number
            start, end = self._index[key]
            yield number, bytes(self._view[start:end]) + self._referenced.get(key, b"")

    def numbers(self, kind: RecordKind) -> list[int]:
        """The number of each record of a kind, oldest first."""
        number_mask = (1 << _NUMBER_BITS) - 1
        return [key & number_mask for key in self._index if key >> _NUMBER_BITS == kind]

    def first(self, kind: RecordKind) -> bytes | None:
        """The content of the oldest record of a kind, or None."""
        return next((content for _, content in self.records(kind)), None)

    @property
    def half_full(self) -> bool:
        """Whether the live records fill half of a space."""
        return self._live + self._referenced_bytes > self._space_size >> 1

    @property
    def over_allowance(self) -> bool:
        """Whether the live records exceed the mount's share of a memory budget."""
        return not self.allowance.allows(self._live + self._referenced_bytes)

    def _append(self, key: int, parts: tuple[Buffer, ...], reference: int = 0) -> tuple[int, int]:
        """Write a record at the end; returns its offset and size."""
        size = _HEAD_SIZE
        for part in parts:
            size += len(part)
        limit = self._space_size - 8  # leaves room for the padding
        if size > SMALL and key:  # A drop has the key 0.
            limit -= RESERVE
        if reference:
            limit -= _HEAD_SIZE
        if self._end + size > limit:
            if self._live + size > limit:
                raise HandoffLogFull(f"{self._live} bytes are waiting to be committed")
            self._compact()
        view = self._view
        base = self._base()
        start = base + self._end
        if reference:
            _HEAD.pack_into(view, start, _HEAD_SIZE, reference)
            start += _HEAD_SIZE
        _HEAD.pack_into(view, start, size, key)
        at = start + _HEAD_SIZE
        for part in parts:
            length = len(part)
            if length < LARGE or not key or not self._write(at, part):  # A drop must not fail.
                view[at : at + length] = part
            at += length
        self._end = at - base + -size % 8
        self._words[_POSITION_WORD] = self._space << _END_BITS | self._end
        return start, size

    def _write(self, at: int, part: Buffer) -> bool:
        try:
            return os.pwrite(self._file, part, at) == len(part)
        except OSError as e:
            raise HandoffLogFull(f"no memory for {len(part)} bytes: {e.strerror}") from None

    def _compact(self, inlined: dict[int, memoryview] | None = None) -> None:
        """Copy the live records to the other space, and free most memory of this one."""
        view = self._view
        self._space ^= 1
        at = base = self._base()
        index = {}
        for key, (start, end) in self._index.items():
            heads = 2 * _HEAD_SIZE if key in self._referenced else _HEAD_SIZE
            size = end - start + heads
            view[at : at + size] = view[start - heads : end]
            if inlined and (rest := inlined.get(key)):
                view[at + size : at + size + len(rest)] = rest
                size += len(rest)
                _HEAD.pack_into(view, at, size, key)
            index[key] = (at + heads, at + size)
            at += size + -size % 8
        self._index, self._end = index, at - base
        self._words[_POSITION_WORD] = self._space << _END_BITS | self._end
        # Both spaces and the slabs together keep twice the allowance.
        keep = min(RESIDENT, max(0, self.allowance.limit - self.slabs.resident_bytes // 2))
        self._resident = max(self._resident, keep)
        self._free(self._space ^ 1, keep)

    def _free(self, space: int, keep: int) -> None:
        """Return the pages of a space to the kernel, except for its first `keep` bytes."""
        base = SPACES + space * self._space_size
        start = base + keep
        stop = base + self._space_size
        start = start + -start % mmap.PAGESIZE
        stop = stop - stop % mmap.PAGESIZE
        if start < stop:
            self._memory.madvise(mmap.MADV_REMOVE, start, stop - start)
