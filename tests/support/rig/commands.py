"""Running commands, on the host or in a network namespace."""

import contextlib
import ctypes
import subprocess
from pathlib import Path

NAMESPACES = Path("/run/netns")
libc = ctypes.CDLL(None, use_errno=True)


def run(*command, check=True, timeout=120, **options):
    """Run a command and return its `CompletedProcess`. A failure is an AssertionError."""
    words = [str(word) for word in command]
    options.setdefault("text", True)
    done = subprocess.run(words, capture_output=True, timeout=timeout, check=False, **options)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(words)}: {done.returncode}\n{done.stdout}{done.stderr}")
    return done


def within(netns):
    """The command prefix that enters a network namespace.

    `ip netns exec` would give it a mount namespace as well, in which whatever is mounted at that
    moment stays mounted: a FUSE mount of another test would not end with its `umount`.
    """
    return ("nsenter", f"--net={NAMESPACES / netns}")


@contextlib.contextmanager
def entered(netns):
    """Move this thread, and what it starts, into the network namespace of this name or path."""
    with open("/proc/thread-self/ns/net") as here, open(NAMESPACES / netns) as there:
        _enter(there)
        try:
            yield
        finally:
            _enter(here)


def _enter(namespace):
    if libc.setns(namespace.fileno(), 0):
        raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")


def batch(netns, program, *lines):
    """Run several commands of `ip` or `tc` in a network namespace."""
    run(*within(netns), program, "-batch", "-", input="\n".join(lines) + "\n")
