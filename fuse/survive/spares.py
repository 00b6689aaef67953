"""Spare processes, which let a mount recover without loading the program again.

After an upgrade, the supervisor has an outdated program, so a mount process forks a spare before it
serves.  The spare waits until the supervisor calls it, and then forks the next spare first.
Recovery therefore never waits for imports, and the processes share most of their memory.

The supervisor adopts a spare whose parent has died.  A thread of the parent that is blocked in the
kernel delays the adoption until the new process has answered the request that it waits for.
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
from dfs.fuse.survive.supervisor import LOADED, PROCESS_NAME
from dfs.system.memory.shared_heap import prepare_for_forks

POLL_INTERVAL = 0.05  # seconds
_PDEATHSIG, _SET_NAME = 1, 15
_prctl = ctypes.CDLL(None).prctl


class SupervisorHandoff(NamedTuple):
    """The descriptors that the supervisor passes to a mount process, and its own process ID."""

    log: int
    supervisor_socket: int
    device: int  # -1: nothing is mounted yet
    session_file: int  # also -1 in that case
    supervisor: int
    predecessor: int = -1  # in a takeover, the connection to the supervisor that has the mount


def wait_until_called(held: str, on_spare: Callable[[], None]) -> SupervisorHandoff | None:
    """Fork a spare, and return in the process that is to serve; None means that it must exit.

    `held` is the value of `--held`: `log:socket:device:session file:call socket:serve|wait`.
    Each spare calls `on_spare` to close what belongs to the first process alone.
    """
    supervisor = os.getppid()
    *descriptors, mode = held.split(":")
    log_file, control, device, session_file, calls = map(int, descriptors)
    handoff = SupervisorHandoff(log_file, control, device, session_file, supervisor)
    with socket.socket(fileno=calls) as call_socket:
        waits = mode == "wait"
        if waits and not readable(log_file):
            return None  # the running process keeps the mount
        prepare_for_forks()
        while waits or not os.fork():
            waits = False
            on_spare()
            _prctl(_SET_NAME, b"dfs-spare")
            os.write(control, b"%b%d %d" % (LOADED, os.getpid(), calls))
            message, passed, _, _ = socket.recv_fds(call_socket, 1, 2)
            if not message:
                return None
            handoff = handoff._replace(device=passed[0], session_file=passed[1])
    return handoff if become_mount_process(handoff) else None


def become_mount_process(handoff: SupervisorHandoff) -> bool:
    """Prepare this process to serve; returns False if the supervisor has died."""
    _prctl(_SET_NAME, PROCESS_NAME)
    if os.getppid() == handoff.supervisor:
        _prctl(_PDEATHSIG, signal.SIGKILL)  # without a supervisor, no process could take over
    return _supervisor_alive(handoff)


def _supervisor_alive(handoff: SupervisorHandoff) -> bool:
    poll = select.poll()
    poll.register(handoff.supervisor_socket, 0)
    return not poll.poll(0)  # with an empty mask, poll reports only a hang-up


async def exit_with_supervisor(handoff: SupervisorHandoff) -> None:
    """Make the kernel kill this process with the supervisor, as soon as that is its parent."""
    while os.getppid() != handoff.supervisor:
        if not _supervisor_alive(handoff):
            os.kill(os.getpid(), signal.SIGKILL)
        await trio.sleep(POLL_INTERVAL)
    _prctl(_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != handoff.supervisor:
        os.kill(os.getpid(), signal.SIGKILL)
