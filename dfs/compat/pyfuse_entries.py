"""COMPAT(0.2): directory entries without attributes, for which pyfuse3 has no function.

The kernel creates no inode and counts no lookup for a READDIRPLUS entry whose node ID is 0. pyfuse3
sets the node ID and the inode number together, so this module clears the ID in the object's memory.
`SUPPORTED` is false if that memory has an unexpected layout.
"""

import ctypes
import struct

import pyfuse3

_PATTERN = (0x5B1D_57A1_90C3_E2F7, 0x1F4E_8B62_D935_7AC1)


def _offset() -> int:
    """Return the offset of the node ID in an `EntryAttributes`, or -1 if it is unknown."""
    entry = pyfuse3.EntryAttributes()
    entry.st_ino, entry.generation = _PATTERN
    size = pyfuse3.EntryAttributes.__basicsize__
    memory = ctypes.string_at(id(entry), size)
    offset = memory.find(struct.pack("=QQ", *_PATTERN))
    if offset < 0 or memory.count(struct.pack("=Q", _PATTERN[0])) != 2:
        return -1  # The pattern must appear as the node ID and as the inode number.
    ctypes.c_uint64.from_address(id(entry) + offset).value = 0
    expected = memory[:offset] + bytes(8) + memory[offset + 8 :]
    if entry.st_ino != 0 or ctypes.string_at(id(entry), size)[16:] != expected[16:]:
        return -1
    return offset


OFFSET = _offset()
SUPPORTED = OFFSET >= 0


class BareEntry:
    """A reusable entry. Each reply copies it."""

    __slots__ = ("_entry", "_node")

    def __init__(self) -> None:
        """Raises `RuntimeError` where it is not `SUPPORTED`."""
        if not SUPPORTED:
            raise RuntimeError(
                "this pyfuse3 has an unknown memory layout: list entries with attributes"
            )
        self._entry = pyfuse3.EntryAttributes()
        self._node = ctypes.c_uint64.from_address(id(self._entry) + OFFSET)

    def fill(self, ino: int, kind: int) -> pyfuse3.EntryAttributes:
        """Return the entry for an inode; `kind` is its `S_IFMT >> 12`."""
        entry = self._entry
        entry.st_ino = ino
        entry.st_mode = kind << 12
        self._node.value = 0
        return entry
