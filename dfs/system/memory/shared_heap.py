"""Prepares the heap of a process so that its forks copy as few pages as possible.

Loading a program leaves small gaps all over the heap.  A fork would put its new objects into these
gaps, and the kernel would copy a whole page for each.  With the gaps filled, the new objects lie
together on new pages.
"""

import ctypes
import mmap
import re
import resource
import sys
from collections.abc import Callable
from pathlib import Path

from dfs.system.memory.python_gc import freeze_startup_objects

_PYTHON_SIZES = range(512, 0, -16)  # the size classes of Python's allocator, in bytes
_C_SIZES = (2040, *range(1032, 8, -16))  # those of glibc's, apart from the large ones
_CONTIGUOUS = 3 * resource.getpagesize()  # bytes in a row that show that the gaps are used up
_MAX_BYTES = 1 << 20  # bytes to allocate of one size, if the allocator never gets that far
_CODE = re.compile(rb"^([0-9a-f]+)-([0-9a-f]+) r-xp .* /", re.MULTILINE)  # in /proc/PID/maps


def _fill_gaps(allocate: Callable[[int], int], size: int) -> None:
    start = last = 0
    for _ in range(_MAX_BYTES // size):
        address = allocate(size)
        if not 0 < address - last <= size + 16:
            start = address
        elif address - start > _CONTIGUOUS:
            return
        last = address


def prepare_for_forks() -> None:
    """Fill the gaps for good, and keep the garbage collector away from the existing objects."""
    signature = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_size_t)
    malloc = signature(("malloc", ctypes.CDLL(None)))
    python_malloc = signature(("PyObject_Malloc", ctypes.pythonapi))
    # Each name that a fork evicted from this cache would cost it a page.
    sys._clear_internal_caches()
    freeze_startup_objects()
    for allocate, sizes in ((malloc, _C_SIZES), (python_malloc, _PYTHON_SIZES)):
        for size in sizes:
            _fill_gaps(allocate, size)


def unmap_code() -> None:
    """Remove the pages of the loaded libraries from this process's resident set.

    A fork starts without them. The OOM killer chooses the largest resident set, so it would
    otherwise prefer the idle parent to a fork that has allocated little.
    """
    signature = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int)
    madvise = signature(("madvise", ctypes.CDLL(None)))
    for mapping in _CODE.finditer(Path("/proc/self/maps").read_bytes()):
        start = int(mapping[1], 16)
        madvise(start, int(mapping[2], 16) - start, mmap.MADV_DONTNEED)
