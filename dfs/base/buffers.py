"""Cheap allocation of large buffers, and safe views of buffers that a caller passes in."""

import ctypes
from collections.abc import Callable

from dfs.base.codec import Buffer

PAGE = 4096

_new: Callable[[None, int], bytearray] = ctypes.PYFUNCTYPE(
    ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t
)(("PyByteArray_FromStringAndSize", ctypes.pythonapi))
_address = ctypes.c_char.from_buffer


class FrozenMemory:
    """Marks a buffer whose owner changes no byte of which it has given out a view."""


def address_of(buffer: bytearray | memoryview) -> int:
    """Return the address of a writable buffer that is not empty."""
    return ctypes.addressof(_address(buffer))


def allocate(size: int) -> bytearray:
    """Return an uninitialised bytearray of `size` bytes; the caller must overwrite all of it.

    `bytearray(size)` clears the memory, which takes as long as hashing a third of it.
    """
    return _new(None, size)


def allocate_aligned(size: int) -> memoryview:
    """Like `allocate`, but page-aligned as O_DIRECT requires."""
    raw = allocate(size + PAGE)
    start = -address_of(raw) % PAGE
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
    return view if isinstance(view.obj, bytes | FrozenMemory) else view.tobytes()


def write_all(write: Callable[[memoryview], int], *buffers: Buffer) -> None:
    """Write all the buffers to an unbuffered file, which may accept less in one call."""
    for buffer in buffers:
        view = memoryview(buffer)
        while view:
            view = view[write(view) :]
