"""A helper process that accesses files of the mount, so that the kernel fetches their attributes.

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

def descriptors(pid, ino):
    for fd in os.listdir(f"/proc/{pid}/fd"):
        with suppress(OSError), open(f"/proc/{pid}/fdinfo/{fd}", "rb") as info:
            if b"ino:\\t%d\\n" % ino in info:
                yield f"/proc/{pid}/fd/{fd}"

def stat(path, pid, ino):
    with suppress(OSError):
        if os.lstat(path).st_ino == ino:
            return
    for descriptor in descriptors(pid, ino):
        with suppress(OSError):
            os.stat(descriptor)

def set_atime_at(path, flags, identity, atime):
    import ctypes  # `os.utime` cannot leave the mtime alone.

    # The path can lead anywhere by now, so one descriptor serves both the check and the change.
    fd = os.open(path, os.O_PATH | flags)
    try:
        found = os.fstat(fd)
        if (found.st_dev, found.st_ino) != identity:
            return False
        omit = (1 << 30) - 2  # UTIME_OMIT
        times = (ctypes.c_long * 4)(*divmod(atime, 10**9), 0, omit)
        return ctypes.CDLL(None).utimensat(-1, b"/proc/self/fd/%d" % fd, times, 0) == 0
    finally:
        os.close(fd)

def set_atime(path, pid, ino, device, atime):
    with suppress(OSError):
        if set_atime_at(path, os.O_NOFOLLOW, (device, ino), atime):
            return
    for descriptor in descriptors(pid, ino):
        with suppress(OSError):
            if set_atime_at(descriptor, 0, (device, ino), atime):
                return

def prepare(path):
    import ctypes

ACTIONS = {b"stat": stat, b"set_atime": set_atime, b"prepare": prepare}
while message := os.read(0, 1 << 16):
    head, path = message.split(b":", 1)
    action, *numbers = head.split()
    with suppress(OSError):
        ACTIONS[action](path, *map(int, numbers))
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
        await self._call(b"stat %d %d" % (pid, ino), path)

    async def set_atime(self, ino: int, path: bytes, pid: int, device: str, atime: int) -> None:
        """Set only the atime, in nanoseconds, of a file that is found as for `stat`.

        Nothing happens to a file that is not on `device`, which has the form MAJOR:MINOR.
        """
        major, minor = map(int, device.split(":"))
        await self._call(
            b"set_atime %d %d %d %d" % (pid, ino, os.makedev(major, minor), atime), path
        )

    async def wait_started(self) -> None:
        """Start the process if there is none, so that the next `set_atime` acts at once."""
        if self._running is None:
            await self._call(b"prepare", b"")

    async def _call(self, command: bytes, path: bytes) -> None:
        for _ in range(2):  # the process may have been killed since its last use
            try:
                _, channel = self._running = self._running or self._start()
                await channel.send(command + b":" + self._mountpoint + path)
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
