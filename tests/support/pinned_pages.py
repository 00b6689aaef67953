"""Protects cached pages from reclaim, for tests that expect them to stay.

A kernel may reclaim any clean page at any time, and some virtual machines do that every few
seconds. A locked page is exempt, but an invalidation by the file system still drops it.
"""

import ctypes
import mmap
import os
from contextlib import contextmanager

MLOCK_ONFAULT = 1

_libc = ctypes.CDLL(None, use_errno=True)


@contextmanager
def pinned(fd):
    """Read the pages that the file has now, and lock them in the page cache."""
    # ctypes gives the address only of a writable mapping. A plain `mlock` would make private
    # copies of its pages, so each page is locked when it is first read.
    with mmap.mmap(fd, 0, access=mmap.ACCESS_COPY) as mapping:
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapping)))
        if _libc.mlock2(address, ctypes.c_size_t(len(mapping)), MLOCK_ONFAULT):
            code = ctypes.get_errno()
            raise OSError(code, f"cannot lock {len(mapping)} bytes: {os.strerror(code)}")
        mapping.read()
        yield


def page_counter(fd, stack):
    """Return a function that counts the file's valid pages without a request."""
    mapping = stack.enter_context(mmap.mmap(fd, 0, access=mmap.ACCESS_COPY))
    address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapping)))

    def count():
        states = ctypes.create_string_buffer(-(-len(mapping) // mmap.PAGESIZE))
        assert ctypes.CDLL(None).mincore(address, ctypes.c_size_t(len(mapping)), states) == 0
        return sum(state & 1 for state in states.raw)

    return count
