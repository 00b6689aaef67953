"""Child processes that access the mount on behalf of the mount process.

A thread that waits for a FUSE reply cannot be killed. If it waited for its own process, it would
keep /dev/fuse open after a `kill -9`, and every program on the mount would hang.
"""

import os
import subprocess

import trio

from dfs.fuse.callers import read_proc


async def run_visitor(*command: str) -> str:
    """Run a command that accesses the mount; return its error message, or an empty string.

    Cancellation leaves the command running. It ends with the mount at the latest.
    """

    def run() -> str:
        done = subprocess.run(  # noqa: S603 - programs of the system, named by our own code
            command,
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env={**os.environ, "LC_ALL": "C"},
            check=False,
        )
        stderr = done.stderr.decode(errors="replace").strip()
        return stderr or (f"{command[0]}: status {done.returncode}" if done.returncode else "")

    return await trio.to_thread.run_sync(run, abandon_on_cancel=True)


def is_visitor(pid: int) -> bool:
    """Return whether a process is a child of this process."""
    stat = read_proc(pid, "stat")
    return stat is not None and int(stat.rpartition(b")")[2].split()[1]) == os.getpid()
