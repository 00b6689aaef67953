"""Runs a function in a forked process, and finds the ancestors of a process."""

import contextlib
import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path


def fork(main: Callable[[], int]) -> int:
    """Run `main`, which returns an exit status, in a child process; return the child's ID.

    The caller must have no other threads.  The child never returns to the caller's frames, so it
    runs none of the parent's cleanup.
    """
    if pid := os.fork():
        return pid
    status = 1
    try:
        status = main()
    except SystemExit as e:
        status = e.code if isinstance(e.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        try:
            sys.stderr.flush()
        finally:
            os._exit(status)


def inherited_descriptors() -> list[int]:
    """Return the descriptors that this process got from its parent; Python marks its own ones."""
    found = []
    for entry in list(Path("/proc/self/fd").iterdir()):
        with contextlib.suppress(OSError):  # the descriptor of the listing is closed by now
            if os.get_inheritable(int(entry.name)):
                found.append(int(entry.name))
    return found


def close_all_except(*descriptors: int) -> None:
    """Close all other descriptors, apart from the standard streams."""
    first = 3
    for kept in sorted(fd for fd in descriptors if fd >= first):
        os.closerange(first, kept)
        first = kept + 1
    highest = max(int(entry.name) for entry in Path("/proc/self/fd").iterdir())
    os.closerange(first, highest + 1)


def is_descendant(pid: int, ancestor: int) -> bool:
    """Whether a running process descends from another, or was adopted by it."""
    current = pid
    while current not in (0, ancestor):
        try:
            current = int(Path(f"/proc/{current}/stat").read_bytes().rpartition(b")")[2].split()[1])
        except FileNotFoundError, ProcessLookupError:
            if current == pid:
                return False
            current = pid  # an ancestor has just exited, so its children have a new parent
    return current == ancestor
