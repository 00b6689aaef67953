"""Byte buffers: allocating large ones cheaply, and taking over those that a caller passes in."""

import ctypes
from collections.abc import Callable

from dfs.base.codec import Buffer

PAGE = 4096

_new: Callable[[None, int], bytearray] = ctypes.PYFUNCTYPE(
    ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t
)(("PyByteArray_FromStringAndSize", ctypes.pythonapi))
_address = ctypes.c_char.from_buffer


def allocate(size: int) -> bytearray:
    """A bytearray of `size` bytes of whatever was there; the caller overwrites all of it.

    `bytearray(size)` clears the memory, which for a megabyte takes as long as hashing a third of
    it.  The C interface leaves the bytes alone when it is given none to copy.
    """
    return _new(None, size)


def allocate_aligned(size: int) -> memoryview:
    """The same at an address that is a multiple of a page, as O_DIRECT wants it."""
    raw = allocate(size + PAGE)
    start = -ctypes.addressof(_address(raw)) % PAGE
    return memoryview(raw)[start : start + size]


def byte_view(data: Buffer) -> memoryview:
    """A flat view of any buffer whose length and indexes count bytes, whatever its item size.

    Only a buffer that is not contiguous is copied.  Raises `TypeError` if `data` is not a buffer.
    """
    view = memoryview(data)
    return view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())


def immutable(data: Buffer) -> Buffer:
    """The bytes of a buffer in memory that the caller cannot change; copied only if necessary.

    A read-only view is not enough, because the object behind the view may still be writable.
    """
    if isinstance(data, bytes):
        return data
    view = byte_view(data)
    return view if isinstance(view.obj, bytes) else view.tobytes()
