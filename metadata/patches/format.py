"""The rows of a tree node that a metadata node stores as a patch.

An overwritten page changes three items of a leaf that has some two hundred. A metadata node
therefore compresses such a leaf against a *base*, which has the items of an earlier version. As
with the deltas of Git, the ID is still the hash of the whole node, and only whole nodes are sent.
The package's docstring has the invariants, the failure cases and the costs.

The versions of a node form a *series*, which is named by a hash of the node's level and last key.
That key is a boundary, and so outlasts the edits. Numbers are big-endian, and count down from
`FIRST`, so that a scan meets the newest row first. A base follows its patches.

    Row      Key                                        Value
    pointer  b ID                                       MAGIC series:8 base:u32 patch:u32
    patch    c series:8 base:u32 patch:u32 ID           spent:u64, a zstd frame of the node
    base     c series:8 base:u32 0xffffffff             a zstd frame of the patches' dictionary

`spent` is the sum of the frames that were written for the base, up to and including this patch.
"""

import struct
from collections.abc import Callable
from typing import NamedTuple

import zstandard

from dfs.base.hashing import digest

BLOB_PREFIX = b"b"
PREFIX = b"c"
END = b"d"  # above all keys with `PREFIX`
MAGIC = b"dfsp\x01"  # ends with the version
SERIES_SIZE = 8
BASE = 0xFFFF_FFFF  # in place of the number of a patch
FIRST = BASE - 1
LEVEL = 3  # of zstd
SPENT = struct.Struct(">Q")
_PLACE = struct.Struct(f">{SERIES_SIZE}sII")
_NUMBER_SIZE = 4

GetRow = Callable[[bytes], bytes | None]


class PatchPlace(NamedTuple):
    """The position of a patch, or of a base, among the rows."""

    series: bytes
    base: int
    patch: int

    @classmethod
    def of_key(cls, key: bytes) -> PatchPlace:
        """Parse the key of a patch or a base."""
        return cls._make(_PLACE.unpack_from(key, len(PREFIX)))

    def key(self, name: bytes) -> bytes:
        """Return the key of the patch for the node with this ID."""
        return PREFIX + _PLACE.pack(*self) + name

    @property
    def pointer(self) -> bytes:
        """The value that stands for the node in its row."""
        return MAGIC + _PLACE.pack(*self)

    @property
    def base_key(self) -> bytes:
        """The key of the base."""
        return PREFIX + _PLACE.pack(self.series, self.base, BASE)

    @property
    def base_prefix(self) -> bytes:
        """The prefix of the keys of the base and all its patches."""
        return self.base_key[:-_NUMBER_SIZE]


def place_of(name: bytes, stored: bytes) -> PatchPlace | None:
    """Return the place to which the row of a blob points, or None if the row is no pointer."""
    if len(stored) != len(MAGIC) + _PLACE.size or not stored.startswith(MAGIC):
        return None
    if digest(stored) == name:  # A blob can have any bytes, also those of a pointer.
        return None
    return PatchPlace._make(_PLACE.unpack_from(stored, len(MAGIC)))


def expand(get_row: GetRow, name: bytes, stored: bytes) -> bytes | None:
    """Return the unverified blob for the value of its row, or None if its other rows are unusable.

    Raises `Corrupt` if `get_row` does.
    """
    place = place_of(name, stored)
    if place is None:
        return stored
    patch = get_row(place.key(name))
    base = read_base(get_row, place)
    if patch is None or base is None:
        return None
    return _decompress(patch[SPENT.size :], base)


def read_base(get_row: GetRow, place: PatchPlace) -> bytes | None:
    """Return the plain base of a place, or None if it is absent or malformed."""
    frame = get_row(place.base_key)
    return None if frame is None else _decompress(frame)


def compress(data: bytes, base: bytes = b"") -> bytes:
    """Return the frame of a patch, or without `base` that of a base."""
    frame = zstandard.ZstdCompressor(level=LEVEL, dict_data=_dictionary(base)).compress(data)
    return bytes(memoryview(frame))  # zstd's buffer keeps its worst-case size.


def _decompress(frame: bytes, base: bytes = b"") -> bytes | None:
    try:
        return zstandard.ZstdDecompressor(dict_data=_dictionary(base)).decompress(frame)
    except zstandard.ZstdError:
        return None


def _dictionary(base: bytes) -> zstandard.ZstdCompressionDict | None:
    if not base:
        return None
    return zstandard.ZstdCompressionDict(base, dict_type=zstandard.DICT_TYPE_RAWCONTENT)
