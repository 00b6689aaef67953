"""Ends a program together with the processes that it has started."""

import contextlib
import os
import signal
from pathlib import Path

from tests.support.waiting import wait_until


def end_group(leader, number=signal.SIGKILL, timeout=60):
    """Signal the process group of a `Popen`, and wait until each of its threads has exited.

    The others can outlive the leader for a moment, and their open files would keep a mount busy.
    """
    with contextlib.suppress(ProcessLookupError):
        os.killpg(leader.pid, number)
    leader.wait(timeout)
    wait_until(lambda: not _has_live_thread(leader.pid), timeout, f"group {leader.pid} has ended")


def _has_live_thread(group):
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(ProcessLookupError):  # It has ended since the listing.
            if os.getpgid(int(process.name)) == group and any(
                map(_is_live, process.glob("task/*"))
            ):
                return True
    return False


def _is_live(thread):
    """A zombie has closed its files, and a container may have no process that reaps it."""
    try:
        state = (thread / "stat").read_bytes().rpartition(b")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state not in b"ZX"
