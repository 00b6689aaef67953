"""Turns: which process of a mount that outlives them serves it.

A process that has loaded the program makes a copy of itself before it serves.  The copy, a
*spare*, waits to be called by the holder (`dfs.fuse.survive.supervisor`), and begins by making a copy again.
So to go on after a kill takes no time for loading, however soon the next one comes, and most memory
is shared.

The holder adopts a spare whose parent is dead.  A thread that hangs in the kernel delays that,
until whoever serves now has answered what it waits for.
"""

import ctypes
import os
import select
import signal
import socket
from collections.abc import Callable
from typing import NamedTuple

import trio

from dfs.fuse.survive.handoff_log import readable
from dfs.fuse.survive.supervisor import LOADED, NAME

LOOK = 0.05  # seconds
_PDEATHSIG, _SET_NAME = 1, 15
_prctl = ctypes.CDLL(None).prctl


class SupervisorHandoff(NamedTuple):
    """What the holder gives to the process that serves: descriptors, and its own number."""

    log: int
    supervisor_socket: int
    device: int  # -1: nothing is mounted yet
    session_file: int  # -1 then, too
    supervisor: int


def wait_until_called(told: str, leave: Callable[[], None]) -> SupervisorHandoff | None:
    """Wait until it is our turn to serve; None if that never comes.

    `told`: by the holder, `slate:socket:device:trace:calls:how`.  `leave` is called in spares, to
    let go of what is only the first one's.
    """
    holder = os.getppid()
    slate, ours, device, trace, calls, *how = told.split(":")
    found = SupervisorHandoff(int(slate), int(ours), int(device), int(trace), holder)
    if not how:  # that holder is of an older version, and has only one process wait, at a pipe
        if int(calls) >= 0 and not os.read(int(calls), 1):
            return None
    else:
        with socket.socket(fileno=int(calls)) as heard:
            waits = how[0] == "wait"
            if waits and not readable(found.log):
                return None  # whoever serves now had better go on
            while waits or not os.fork():
                waits = False
                leave()
                _prctl(_SET_NAME, b"dfs-spare")
                os.write(
                    found.supervisor_socket, b"%b%d %d" % (LOADED, os.getpid(), heard.fileno())
                )
                said, passed, _, _ = socket.recv_fds(heard, 1, 2)
                if not said:
                    return None
                found = found._replace(device=passed[0], session_file=passed[1])
    _prctl(_SET_NAME, NAME)
    if os.getppid() == holder:
        _prctl(_PDEATHSIG, signal.SIGKILL)  # nobody would start the next one
    return found if _holder_lives(found) else None


def _holder_lives(turn: SupervisorHandoff) -> bool:
    poll = select.poll()
    poll.register(turn.supervisor_socket, 0)
    return not poll.poll(0)  # it says only that the other side is closed


async def exit_with_supervisor(turn: SupervisorHandoff) -> None:
    """End with the holder, also if it was not our parent yet when our turn came."""
    while os.getppid() != turn.supervisor:
        if not _holder_lives(turn):
            os.kill(os.getpid(), signal.SIGKILL)
        await trio.sleep(LOOK)
    _prctl(_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != turn.supervisor:
        os.kill(os.getpid(), signal.SIGKILL)
