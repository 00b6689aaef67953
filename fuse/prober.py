"""A small process that calls `lstat` on paths of the mount, so that the kernel fetches attributes.

The mount's own threads must not use the mount (`dfs.fuse.visitor`), and a new process for each path
would cost more than the lock that needs it.  This one starts at its first use, and ends when its
socket is closed.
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
while path := os.read(0, 1 << 16):
    os.path.lexists(path)
    os.write(0, b".")
"""


class Prober:
    """The process of one mount; one task at a time may use it."""

    def __init__(self, mountpoint: str) -> None:
        """Nothing is started yet."""
        self._mountpoint = os.fsencode(mountpoint)
        self._running: tuple[subprocess.Popen[bytes], trio.socket.SocketType] | None = None
        self._unanswered = 0  # a caller that was cancelled leaves its answer behind

    async def stat(self, path: bytes) -> None:
        """Look at a path of the mount, which begins with a slash.  Failures are only logged."""
        for _ in range(2):  # the process may have been killed since its last use
            try:
                _, channel = self._running = self._running or self._start()
                await channel.send(self._mountpoint + path)
                self._unanswered += 1
                while self._unanswered and await channel.recv(1):
                    self._unanswered -= 1
                if not self._unanswered:
                    return
            except OSError as e:
                log.warning("the process that refreshes file sizes after a lock failed: %s", e)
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
