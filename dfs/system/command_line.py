"""Reads the command line of a process, and changes the one that a forked process shows."""

import ctypes
import os
from collections.abc import Sequence
from pathlib import Path

# A program that will call `set_command_line` is started with this extra argument, because the new
# command line must fit into the memory of the original one.
PADDING = " " * 6144
_ARGUMENT_AREA = slice(45, 47)  # arg_start and arg_end of proc_pid_stat(5), counted after the name


def command_line(pid: int) -> list[bytes]:
    """Return the arguments of a process, or an empty list if it has ended."""
    try:
        text = Path(f"/proc/{pid}/cmdline").read_bytes().rstrip(b"\0")
    except OSError:
        return []
    return text.split(b"\0") if text else []


def set_command_line(arguments: Sequence[str]) -> None:
    """Show these arguments in `ps`.  If they do not fit, those before the last one are left out."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = map(int, fields[_ARGUMENT_AREA])
    size = end - start
    words = [os.fsencode(argument) for argument in arguments]
    while len(text := b"\0".join(words)) >= size and len(words) > 1:
        del words[-2]
    ctypes.memmove(start, text[: size - 1].ljust(size, b"\0"), size)
