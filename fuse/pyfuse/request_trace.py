"""Finds the requests that the kernel has withdrawn from a pyfuse3 mount.

`RequestIds` needs the ID of every request. pyfuse3 passes none to its handlers, and libfuse answers
some requests itself. The only public interface that has them all is the debug log of libfuse, so
the mount enables that log and receives it here. Other messages go to stderr, as they do by default.
"""

import ctypes
import re
import sys
import syslog
from collections.abc import Callable

import pyfuse3

from dfs.fuse.cache.request_ids import RequestIds

DEBUG_OPTION = "debug"
MAX_MESSAGE = 1024  # bytes

_REQUEST = re.compile(r"unique: (?P<unique>\d+), opcode: \S+ \((?P<opcode>\d+)\)")
_LogFunction = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p)
_Message = ctypes.c_char * MAX_MESSAGE
# This handle also finds the symbols of libfuse and libc. Its calls keep the interpreter lock.
_libraries = ctypes.PyDLL(pyfuse3.__file__)


class RequestTrace:
    """The log function of libfuse, from its creation until `close`."""

    def __init__(self, on_withdrawal: Callable[[], None]) -> None:
        self._on_withdrawal = on_withdrawal
        self._ids = RequestIds()
        self._function = _LogFunction(self._receive)  # libfuse holds no reference to it.
        _libraries.fuse_set_log_func(self._function)

    def close(self) -> None:
        """Restore the default log function."""
        _libraries.fuse_set_log_func(None)

    def _receive(self, level: int, template: bytes, arguments: int) -> None:
        if level != syslog.LOG_DEBUG:
            sys.stderr.write(_format(template, arguments))
        elif b"opcode:" in template:
            request = _REQUEST.search(_format(template, arguments))
            if request and self._ids.follows_gap(int(request["unique"]), int(request["opcode"])):
                self._on_withdrawal()


def _format(template: bytes, arguments: int) -> str:
    """Fill in a template of printf(3) from the `va_list` at the address `arguments`."""
    message = _Message()
    size = ctypes.c_size_t(MAX_MESSAGE)
    _libraries.vsnprintf(message, size, template, ctypes.c_void_p(arguments))
    return message.value.decode(errors="replace")
