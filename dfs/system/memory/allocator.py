"""Tuning of glibc's allocator for processes that constantly handle large buffers.

By default, glibc maps and unmaps every buffer above 128 KiB, so each 4 MiB chunk costs a thousand
page faults. Reusing the buffers saves about a fifth of the total CPU time of a write with three
replicas. Free memory returns to the kernel once a minute, so that a process shrinks after a burst.
"""

import ctypes
import gc
from time import thread_time

import trio

_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -2, -3, -8  # <malloc.h>
_PR_SET_THP_DISABLE = 41  # <linux/prctl.h>
LARGEST_KEPT = 32 << 20  # bytes of one buffer, the most that glibc accepts
TRIM_ABOVE = 256 << 20  # bytes free at the top of the heap before the kernel gets some back
TOP_PAD = 16 << 20  # bytes asked for at a time
ARENAS = 2
TRIM_INTERVAL = 60.0  # seconds
FULL_COLLECTION_SHARE = 0.001  # of one core


def tune_allocator() -> bool:
    """Keep large buffers for reuse; False where the C library is not glibc."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    wanted = (
        (_M_ARENA_MAX, ARENAS),
        (_M_MMAP_THRESHOLD, LARGEST_KEPT),
        (_M_TRIM_THRESHOLD, TRIM_ABOVE),
        (_M_TOP_PAD, TOP_PAD),
    )
    taken = [mallopt(option, value) == 1 for option, value in wanted]
    return all(taken)


def make_heap_trimmable() -> None:
    """Let `trim_heap` return all free memory. Call this before the process starts a thread.

    glibc trims the top of only its main arena, and transparent huge pages would refill the holes.
    """
    libc = ctypes.CDLL(None)
    libc.prctl(_PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    if hasattr(libc, "mallopt"):
        libc.mallopt(_M_ARENA_MAX, 1)


def trim_heap() -> bool:
    """Return free heap memory to the kernel; the result is False if there was none, or no glibc.

    This takes about 20 ms per 100 MiB in use, and 50 ms per 100 MiB returned.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    return trim is not None and trim(0) == 1


async def trim_heap_periodically() -> None:
    """Once a minute, collect reference cycles and trim the heap, until cancelled.

    Every closed connection and session leaves cycles, and Python's own schedule counts new objects,
    so it may never run in a quiet process. Only a full collection frees what lived for more than a
    minute. It takes 30 ms per 100,000 objects, so a large heap gets it less often.
    """
    full_at = trio.current_time()
    while True:
        await trio.sleep(TRIM_INTERVAL)
        if trio.current_time() < full_at:
            gc.collect(1)
        else:
            began = thread_time()
            gc.collect()
            full_at = trio.current_time() + (thread_time() - began) / FULL_COLLECTION_SHARE
        trim_heap()
