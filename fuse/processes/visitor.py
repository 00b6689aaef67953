"""Using the mount that this process serves, by a process of its own.

Who waits for the answer of a FUSE file system cannot be killed.  A thread that waits for answers of
its own process would, after a `kill -9`, keep /dev/fuse open: the kernel would never learn that
nobody answers any more, and every program that uses the mount would hang for ever.
"""

import os
import subprocess

import trio

from dfs.fuse.callers import read_proc


async def run_visitor(*command: str) -> str:
    """Run a program that uses the mount; what it complains about, "" if nothing.

    When this is cancelled the program is left alone: it ends with the mount at the latest.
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
        said = done.stderr.decode(errors="replace").strip()
        return said or (f"{command[0]}: status {done.returncode}" if done.returncode else "")

    return await trio.to_thread.run_sync(run, abandon_on_cancel=True)


def is_visitor(pid: int) -> bool:
    """Whether a process was started by this one, as those of `visit` are."""
    stat = read_proc(pid, "stat")
    return stat is not None and int(stat.rpartition(b")")[2].split()[1]) == os.getpid()
