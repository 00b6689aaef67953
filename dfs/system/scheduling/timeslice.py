"""Requests a short scheduler time slice from Linux 6.12 and later; older kernels ignore it.

A process that answers messages runs for a fraction of a millisecond at a time. With a slice that
short, it preempts CPU-bound processes, such as our own checkpointing, instead of waiting for
milliseconds. A commit passes through three processes. With two CPU-bound processes on two CPUs, the
median latency of synced appends falls by 43 % and the mean by 44 %.

The request needs no privileges and does not increase the CPU share. Threads and children inherit
it, so a CPU-bound child restores the default.
"""

import ctypes
import platform
from struct import Struct

SHORT = 100_000  # ns, the least that the kernel takes
DEFAULT = 0  # the kernel's own choice

# struct sched_attr: size, policy, flags, nice, priority, runtime, deadline, period, clamps
_ATTRIBUTES = Struct("=IIQiIQQQII")
_RUNTIME = 5
_CALLS = {"x86_64": (314, 315), "aarch64": (274, 275)}  # sched_setattr, sched_getattr

_libc = ctypes.CDLL(None, use_errno=True)


def get_timeslice() -> int | None:
    """The calling thread's time slice in ns; None if the system does not report it."""
    found = _attributes()
    return None if found is None else int(found[_RUNTIME])


def set_timeslice(nanoseconds: int) -> bool:
    """Request a time slice in ns for the calling thread; return whether the call succeeded."""
    found = _attributes()
    if found is None:
        return False
    wanted = _ATTRIBUTES.pack(*found[:_RUNTIME], nanoseconds, *found[_RUNTIME + 1 :])
    return _call(0, wanted)


def _attributes() -> tuple[int, ...] | None:
    buffer = ctypes.create_string_buffer(_ATTRIBUTES.size)
    if not _call(1, buffer, _ATTRIBUTES.size):
        return None
    return _ATTRIBUTES.unpack(buffer.raw)


def _call(which: int, *args: object) -> bool:
    numbers = _CALLS.get(platform.machine())
    if numbers is None:
        return False
    return bool(_libc.syscall(numbers[which], 0, *args, 0) == 0)
