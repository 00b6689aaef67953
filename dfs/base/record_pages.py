"""Memory in which a chunk can arrive, be verified, and go to the disk without a copy.

O_DIRECT needs aligned pages, and a chunk's record begins with a header of `HEADROOM` bytes.
"""

import ctypes
from functools import cache

from dfs.base.buffers import PAGE, address_of, allocate, allocate_aligned

HEADROOM = 60  # bytes
MIN_DATA = 256 << 10  # bytes; a copy of less costs no more than this preparation
MAX_DATA = 5 << 20  # bytes, which is more than any chunk has
_STEP = 16 << 10  # bytes between the sizes, each of which needs a type
_DATA_AT = PAGE + HEADROOM


class _RecordPages(ctypes.Structure):
    """The object behind the views that `allocate_body` returns."""

    data_size: int


@cache
def _type_for(size: int) -> type[_RecordPages]:
    class _SizedPages(_RecordPages):
        _fields_ = (("content", ctypes.c_ubyte * size),)  # type: ignore[mutable-override]

    return _SizedPages


def allocate_body(meta_size: int, data_size: int) -> memoryview:
    """Return uninitialised memory for a frame's meta and data, which may be a chunk."""
    if meta_size > _DATA_AT or not MIN_DATA <= data_size <= MAX_DATA:
        return memoryview(allocate(meta_size + data_size))
    end = _DATA_AT + data_size
    size = end + -end % _STEP
    pages = _type_for(size).from_buffer(allocate_aligned(size))
    pages.data_size = data_size
    return memoryview(pages).cast("B")[_DATA_AT - meta_size : end]


def pages_around(data: memoryview) -> memoryview | None:
    """Return the pages of a record, if `data` is all the data of an `allocate_body`.

    The headroom overlaps the meta. The padding is cleared, since it may hold another file's bytes.
    """
    owner = data.obj
    if not isinstance(owner, _RecordPages) or len(data) != owner.data_size:
        return None
    whole = memoryview(owner).cast("B")
    if address_of(data) != address_of(whole) + _DATA_AT:
        return None
    end = _DATA_AT + len(data)
    padding = -end % PAGE
    whole[end : end + padding] = bytes(padding)
    return whole[PAGE : end + padding]
