"""System calls for tests, with the signatures of `os`, which portable builds of Python lack.

Releases 0.1 and 0.2 need some of them too, so this module imports only the standard library.
"""

import ctypes
import os
import signal
import socket

RWF_DSYNC, RWF_SYNC, RWF_NOWAIT, RWF_APPEND = 2, 4, 8, 16  # <linux/fs.h>
_MFD_CLOEXEC = 1
_TCP_NOTSENT_LOWAT = 25
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434

_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result):
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def _offset(value):
    return None if value is None else ctypes.byref(ctypes.c_int64(value))


def copy_file_range(src, dst, count, offset_src=None, offset_dst=None):
    ends = (src, _offset(offset_src), dst, _offset(offset_dst))
    return _checked(_libc.copy_file_range(*ends, ctypes.c_size_t(count), 0))


def _transfer(function, fd, buffers, offset, flags):
    arrays = [(ctypes.c_char * memoryview(each).nbytes).from_buffer(each) for each in buffers]
    fields = [field for array in arrays for field in (ctypes.addressof(array), len(array))]
    vectors = (ctypes.c_size_t * len(fields))(*fields)
    return _checked(function(fd, vectors, len(arrays), ctypes.c_int64(offset), flags))


def preadv(fd, buffers, offset, flags=0):
    return _transfer(_libc.preadv64v2, fd, buffers, offset, flags)


def pwritev(fd, buffers, offset, flags=0):
    return _transfer(_libc.pwritev64v2, fd, [*map(bytearray, buffers)], offset, flags)


def pidfd_open(pid, flags=0):
    return _checked(_libc.syscall(_PIDFD_OPEN, pid, flags))


def _pidfd_send_signal(pidfd, number):
    _checked(_libc.syscall(_PIDFD_SEND_SIGNAL, pidfd, int(number), None, 0))


def _memfd_create(name, flags=_MFD_CLOEXEC):
    return _checked(_libc.memfd_create(os.fsencode(name), flags))


def complete_standard_library():
    """Add the names that releases 0.1 and 0.2 use, unless this build of Python has them."""
    if not hasattr(os, "RWF_NOWAIT"):
        os.RWF_NOWAIT = RWF_NOWAIT
        os.preadv = preadv
        os.pwritev = pwritev
    vars(os).setdefault("MFD_CLOEXEC", _MFD_CLOEXEC)
    vars(os).setdefault("memfd_create", _memfd_create)
    vars(os).setdefault("pidfd_open", pidfd_open)
    vars(signal).setdefault("pidfd_send_signal", _pidfd_send_signal)
    vars(socket).setdefault("TCP_NOTSENT_LOWAT", _TCP_NOTSENT_LOWAT)
