"""Reads from /proc what a FUSE request does not say about its caller's system call."""

import os
from typing import NamedTuple

import trio

from dfs.fuse.callers import read_proc

LOOKS = 200  # checks of a thread that has sent its request but is not asleep yet
LOOK_DELAY = 0.005  # seconds between them
# For each architecture, the numbers of `open` and `openat`, and which argument has the flags.
_OPEN_CALLS = {"x86_64": {2: 1, 257: 2}, "aarch64": {56: 2}}.get(os.uname().machine, {})


class BlockedCall(NamedTuple):
    """The system call in which a thread sleeps."""

    number: int
    arguments: tuple[int, ...]


async def blocked_call_of(thread: int) -> BlockedCall | None:
    """None if the thread is in another PID namespace, or this process may not trace it."""
    for _ in range(LOOKS):
        line = read_proc(thread, "syscall")
        if not line:
            return None
        number, *arguments = line.split()
        if number != b"running":
            return BlockedCall(int(number), tuple(int(each, 16) for each in arguments))
        await trio.sleep(LOOK_DELAY)
    return None


async def open_flags_of(thread: int) -> int:
    """The flags with which a thread is opening a file; 0 for any other call, or a hidden one."""
    call = await blocked_call_of(thread)
    if call is None or call.number not in _OPEN_CALLS:
        return 0
    return call.arguments[_OPEN_CALLS[call.number]]
