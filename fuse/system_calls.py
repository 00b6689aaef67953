"""Reads from /proc what a FUSE request does not say about its caller's system call."""

import os
from typing import NamedTuple

import trio

from dfs.fuse.callers import read_proc

LOOKS = 200  # checks of a thread that has sent its request but is not asleep yet
LOOK_DELAY = 0.005  # seconds between them
FIRST_DELAY = 0.0001  # the same for a write, which waits meanwhile
LONGEST_LINE = 256  # bytes
# For each architecture, the numbers of `open` and `openat`, and which argument has the flags.
_OPEN_CALLS = {"x86_64": {2: 1, 257: 2}, "aarch64": {56: 2}}.get(os.uname().machine, {})
_UTIMENSAT = {"x86_64": 280, "aarch64": 88}.get(os.uname().machine)
_WRITES = {"x86_64": (1, 18), "aarch64": (64, 68)}.get(os.uname().machine, ())  # and `pwrite`
# The numbers of `writev`, `pwritev` and `pwritev2`, whose third argument counts the buffers.
_VECTOR_WRITES = {"x86_64": (20, 296, 328), "aarch64": (66, 70, 287)}.get(os.uname().machine, ())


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


async def sets_times_to_now(thread: int) -> bool:
    """Whether a thread is in a `utimensat` that names no times, as that of `touch` does."""
    call = await blocked_call_of(thread)
    return call is not None and call.number == _UTIMENSAT and not call.arguments[2]


class SleepingWrite(NamedTuple):
    """What /proc shows of a write. The default stands for a hidden one."""

    buffers: int = 1
    length: int = -1  # known only for a single buffer


async def write_call_of(thread: int) -> SleepingWrite:
    """The write in which a thread sleeps."""
    for _ in range(LOOKS):
        if (call := write_call_nowait(thread)) is not None:
            return call
        await trio.sleep(FIRST_DELAY)
    return SleepingWrite()


def write_call_nowait(thread: int) -> SleepingWrite | None:
    """Like `write_call_of`, but None if the thread is not asleep yet."""
    try:
        descriptor = os.open(f"/proc/{thread}/syscall", os.O_RDONLY)
        try:
            number, *arguments = os.read(descriptor, LONGEST_LINE).split()
        finally:
            os.close(descriptor)
    except OSError:
        return SleepingWrite()
    if number == b"running":
        return None
    if int(number) in _VECTOR_WRITES:
        return SleepingWrite(buffers=int(arguments[2], 16))
    return (
        SleepingWrite(length=int(arguments[2], 16)) if int(number) in _WRITES else SleepingWrite()
    )
