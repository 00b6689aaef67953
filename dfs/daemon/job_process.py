"""The child process of `dfs.daemon.job_pool`, which runs jobs until its standard input ends.

A frame in either direction is a little-endian u32 length followed by MessagePack. A job is
(function, args). An answer is (True, result) or (False, (code, message, details)). Anything that a
job prints goes to standard error, so that it cannot corrupt the frames.

The arguments are the parent's PID and the descriptor of a file. That file begins with the current
`JobUrgency`. After that byte, the child keeps the sum of the pauses of its deferred jobs.
"""

import contextlib
import ctypes
import importlib
import inspect
import os
import signal
import struct
import sys
import traceback
from typing import BinaryIO

import trio

from dfs.base.codec import pack, unpack
from dfs.daemon.job_pacer import JobPacer, JobUrgency, paced_by
from dfs.errors import DfsError, leaves, to_wire
from dfs.system.log_level import allow_log_level_changes
from dfs.system.logs import start_logging
from dfs.system.memory.allocator import trim_heap, trim_heap_periodically
from dfs.system.scheduling import timeslice

LENGTH = struct.Struct("<I")
PR_SET_PDEATHSIG = 1
NICE = 10
PAUSED_AT = 1  # the offset in that file
PAUSED = struct.Struct("<d")  # seconds


def serve(jobs: BinaryIO, answers: BinaryIO) -> None:
    """Answer jobs until the input ends."""
    while True:
        head = jobs.read(LENGTH.size)
        if len(head) < LENGTH.size:
            return
        (length,) = LENGTH.unpack(head)
        data = jobs.read(length)
        if len(data) < length:
            return
        job = [data]
        del data
        answer = pack(_answer(job))
        answers.write(LENGTH.pack(len(answer)) + answer)
        answers.flush()
        del answer
        trim_heap()  # until the next job, which may be far away


def _answer(job: list[bytes]) -> tuple[bool, object]:
    """Run the job, which is popped from the list so that its bytes are freed after decoding."""
    try:
        function, args = unpack(job.pop())
        result = _call(function, args)
        pack(result)  # a result that cannot be sent is the job's error
    except Exception as e:
        if not all(isinstance(leaf, DfsError) for leaf in leaves(e)):
            traceback.print_exc()  # the answer alone does not explain an unexpected error
        return False, to_wire(e)
    return True, result


def _call(function: str, args: tuple[object, ...]) -> object:
    module, _, name = function.partition(":")
    target = getattr(importlib.import_module(module), name)
    if inspect.iscoroutinefunction(target):

        async def run() -> object:
            trio.lowlevel.spawn_system_task(trim_heap_periodically)  # Some jobs run for months.
            try:
                return await target(*args)
            finally:
                # Trio closes the socket to which signals write before it withdraws that descriptor.
                # In between, the pacer's timer would write to a closed or reused descriptor.
                signal.set_wakeup_fd(-1)

        return trio.run(run)
    return target(*args)


def _pacing(arguments: list[str]) -> contextlib.AbstractContextManager[None]:
    if not arguments:  # COMPAT(0.6): its running daemon sets the CPU share of this process.
        return contextlib.nullcontext()
    urgency = int(arguments[0])
    pacer = JobPacer(
        urgency=lambda: JobUrgency(os.pread(urgency, 1, 0)),
        report=lambda seconds: os.pwrite(urgency, PAUSED.pack(seconds), PAUSED_AT),
    )
    return paced_by(pacer)


def main() -> None:
    """Set up the process and serve on standard input and output."""
    parent = int(sys.argv[1])
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # it died before the call
        return
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # ^C is for the parent, which then ends us
    with contextlib.suppress(OSError):
        os.nice(NICE)
    timeslice.set_timeslice(timeslice.DEFAULT)
    start_logging("warning")
    allow_log_level_changes(parent)
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    with _pacing(sys.argv[2:]):
        serve(sys.stdin.buffer, answers)


if __name__ == "__main__":
    main()
