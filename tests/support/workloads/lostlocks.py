"""Provokes the conflict that fences a mount."""

import contextlib
import fcntl
import os
import signal
import subprocess

from dfs.mounts.serving import fenced_processes, servers_of, serving


@contextlib.contextmanager
def losing_locks(mounts, other):
    """Pause mounts until `other` has taken a lock from each, in 15 s. The block has those files open.

    `other` is a mount of the same volume.
    """
    with contextlib.ExitStack() as files:
        servers = []
        for where in mounts:
            file = files.enter_context(opened(where / "lock", os.O_CREAT))
            fcntl.flock(file, fcntl.LOCK_SH)
            (pid,) = set(serving(where)) - fenced_processes(where).keys()
            servers += servers_of(pid) or [pid]
        # A child that inherits a file of a paused mount would wait for that mount to close it.
        command = ["sh", "-c", 'echo; read -r _; exec flock --timeout 60 "$0" true', other / "lock"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as taker:
            taker.stdout.readline()
            try:
                for pid in servers:
                    os.kill(pid, signal.SIGSTOP)
                taker.communicate(b"\n", timeout=90)
            finally:
                for pid in servers:
                    os.kill(pid, signal.SIGCONT)
        assert taker.returncode == 0
        yield


@contextlib.contextmanager
def opened(path, flags=os.O_RDONLY):
    """A descriptor on a mount that may get fenced, which then fails `close`."""
    file = os.open(path, flags)
    try:
        yield file
    finally:
        with contextlib.suppress(OSError):
            os.close(file)
