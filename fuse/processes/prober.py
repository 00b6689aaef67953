"""A helper process that calls `stat` on files of the mount, so that the kernel fetches them again.

The mount's own threads must not access the mount (see `dfs.fuse.processes.visitor`), and a new
process per file would cost more than the request that needs it. The helper starts at its first use
and exits when its socket is closed.
"""

import contextlib
import logging
import os
import socket
import subprocess
import sys

import trio

log = logging.getLogger(__name__)

END = 1.0  # seconds that the process may take to end
_PROGRAM = """
import os
from contextlib import suppress

def probe(pid, ino, path):
    with suppress(OSError):
        if os.lstat(path).st_ino == ino:
            return
    for fd in os.listdir(f"/proc/{pid}/fd"):
        with suppress(OSError), open(f"/proc/{pid}/fdinfo/{fd}", "rb") as info:
            if b"ino:\\t%d\\n" % ino in info:
                os.stat(f"/proc/{pid}/fd/{fd}")

while message := os.read(0, 1 << 16):
    pid, ino, path = message.split(b" ", 2)
    with suppress(OSError):
        probe(int(pid), int(ino), path)
    os.write(0, b".")
"""


class StatProber:
    """The connection to a mount's helper process; only one task may use it at a time."""

    def __init__(self, mountpoint: str) -> None:
        self._mountpoint = os.fsencode(mountpoint)
        self._running: tuple[subprocess.Popen[bytes], trio.socket.SocketType] | None = None
        self._unanswered = 0  # a caller that was cancelled leaves its answer behind

    @property
    def pid(self) -> int | None:
        """The ID of the process, if there is one."""
        return None if self._running is None else self._running[0].pid

    async def stat(self, ino: int, path: bytes, pid: int) -> None:
        """Call `stat` on a file by its `path` in the mount, or else by a descriptor of `pid`.

        The path is empty or begins with a slash. Nothing happens if neither leads to the file.
        """
        for _ in range(2):  # the process may have been killed since its last use
            try:
                _, channel = self._running = self._running or self._start()
                await channel.send(b"%d %d %s" % (pid, ino, self._mountpoint + path))
                self._unanswered += 1
                while self._unanswered and await channel.recv(1):
                    self._unanswered -= 1
                if not self._unanswered:
                    return
            except OSError as e:
                log.warning("the process that refreshes the kernel's attributes failed: %s", e)
            self.close()

    def _start(self) -> "tuple[subprocess.Popen[bytes], trio.socket.SocketType]":
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours, theirs:
            process = subprocess.Popen(  # noqa: S603 - our own interpreter and program
                [sys.executable, "-I", "-S", "-c", _PROGRAM, "dfs-prober"],
                cwd="/",
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            return process, trio.socket.from_stdlib_socket(ours.dup())

    def close(self) -> None:
        """End the process, if there is one."""
        if self._running is not None:
            (process, channel), self._running, self._unanswered = self._running, None, 0
            channel.close()
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # it ends with the mount then
                process.wait(END)
