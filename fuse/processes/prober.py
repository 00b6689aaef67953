"""A helper process that accesses files of the mount, so that the kernel fetches their attributes.

The mount's own threads must not access the mount (see `dfs.fuse.processes.visitor`), and a new
process per file would cost more than the request that needs it. The helper starts at its first use
and exits when its socket is closed.
"""

import contextlib
import logging
import math
import os
import socket
import subprocess
import sys

import trio

log = logging.getLogger(__name__)

END = 1.0  # seconds that the process may take to end
LONGEST_ANSWER = 32  # bytes
_PROGRAM = """
import os
from contextlib import suppress

MOUNTPOINT = os.environb[b"MOUNTPOINT"]
AT_EMPTY_PATH, AT_STATX_FORCE_SYNC, AT_STATX_DONT_SYNC = 0x1000, 0x2000, 0x4000
STATX_BASIC_STATS = 0x7FF
FILEID_INO64_GEN = 0x81
UNREACHABLE = -1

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

def set_atime_of(fd, atime):
    import ctypes  # `os.utime` cannot leave the mtime alone.

    omit = (1 << 30) - 2  # UTIME_OMIT
    times = (ctypes.c_long * 4)(*divmod(atime, 10**9), 0, omit)
    return ctypes.CDLL(None).utimensat(-1, b"/proc/self/fd/%d" % fd, times, 0) == 0

def set_atime_at(path, flags, identity, atime):
    # The path can lead anywhere by now, so one descriptor serves both the check and the change.
    fd = os.open(path, os.O_PATH | flags)
    try:
        found = os.fstat(fd)
        return (found.st_dev, found.st_ino) == identity and set_atime_of(fd, atime)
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

def identity_and_size(fd, sync):
    import ctypes, struct

    result = ctypes.create_string_buffer(256)  # It stays zero after a failure.
    ctypes.CDLL(None).statx(fd, b"", AT_EMPTY_PATH | sync, STATX_BASIC_STATS, result)
    ino, size, major, minor = struct.unpack_from("=32xQQ88xII", result)
    return (os.makedev(major, minor), ino), size

def open_candidates(path, pid, ino):
    import ctypes, struct

    with suppress(OSError):
        for descriptor in descriptors(pid, ino):
            yield os.open(descriptor, os.O_PATH)
    with suppress(OSError):
        root = os.open(MOUNTPOINT, os.O_DIRECTORY)
        handle = struct.pack("=5I", 12, FILEID_INO64_GEN, *divmod(ino, 1 << 32), 0)
        fd = ctypes.CDLL(None).open_by_handle_at(root, handle, os.O_PATH)
        os.close(root)
        if fd >= 0:
            yield fd
    with suppress(OSError):
        yield os.open(path, os.O_PATH | os.O_NOFOLLOW)
    with suppress(OSError):  # pyfuse3 does not name the reader.
        for other in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):
                for descriptor in descriptors(other, ino):
                    yield os.open(descriptor, os.O_PATH)

def report_and_lower(report, path, pid, ino, device, limit, atime):
    for fd in open_candidates(path, pid, ino):
        identity, size = identity_and_size(fd, AT_STATX_DONT_SYNC)
        is_wanted = identity == (device, ino)
        if is_wanted and size > limit:
            report(size)
            _, fetched = identity_and_size(fd, AT_STATX_FORCE_SYNC)
            _, kept = identity_and_size(fd, AT_STATX_DONT_SYNC)
            if kept > fetched:
                set_atime_of(fd, atime)
            os.close(fd)
            return
        os.close(fd)  # before the report, because it keeps the mount busy
        if is_wanted:
            report(size)
            return
    report(UNREACHABLE)

def lower_size(*arguments):
    import queue, threading

    # A thread that has lowered the size then waits for the pages of unanswered READs. If that
    # happens in its lookup of the path, another thread must make the report.
    sizes = queue.SimpleQueue()
    for attempt in range(9):
        threading.Thread(target=report_and_lower, args=(sizes.put, *arguments), daemon=True).start()
        with suppress(queue.Empty):
            return sizes.get(timeout=0.05 * 2**attempt)
    return UNREACHABLE

def lock_and_unlock(path, pid, ino, device, atime):
    for fd in open_candidates(path, pid, ino):
        identity, _ = identity_and_size(fd, AT_STATX_DONT_SYNC)
        is_wanted = identity == (device, ino)
        if is_wanted:
            set_atime_of(fd, atime)
        os.close(fd)
        if is_wanted:
            return True
    return False

def pass_inode_lock(path, milliseconds, *file):
    import queue, threading

    if not milliseconds:
        return lock_and_unlock(path, *file)
    results = queue.SimpleQueue()
    threading.Thread(target=lambda: results.put(lock_and_unlock(path, *file)), daemon=True).start()
    with suppress(queue.Empty):
        return results.get(timeout=milliseconds / 1000)
    return False

def prepare(path):
    import ctypes

ACTIONS = {f.__name__.encode(): f for f in (stat, set_atime, lower_size, pass_inode_lock, prepare)}
while message := os.read(0, 1 << 16):
    head, path = message.split(b":", 1)
    action, *numbers = head.split()
    result = None
    with suppress(OSError):
        result = ACTIONS[action](path, *map(int, numbers))
    os.write(0, str(result).encode())
"""


_running: set[int] = set()  # the IDs of this process's helpers, each of which leads a session


def is_prober(thread: int) -> bool:
    """Return whether a request comes from a helper, which only needs what the mount has."""
    try:
        return bool(_running and thread) and os.getsid(thread) in _running
    except OSError:  # The thread has ended.
        return False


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

    def has_thread(self, thread: int) -> bool:
        """Return whether a thread belongs to the process, which leads a session of its own."""
        try:
            return os.getsid(thread) == self.pid
        except OSError:  # The thread has ended.
            return False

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

    async def lower_size(
        self, ino: int, path: bytes, pid: int, device: str, limit: int, atime: int
    ) -> int | None:
        """Return the size that the kernel has cached for a file, or None if it is out of reach.

        If that size exceeds `limit`, the helper goes on to fetch the attributes, and sets the
        `atime` if the kernel ignores them. A privileged helper needs no path or descriptor.
        """
        number = os.makedev(*map(int, device.split(":")))
        command = b"lower_size %d %d %d %d %d" % (pid, ino, number, limit, atime)
        answer = await self._call(command, path)
        return int(answer) if answer.isdigit() else None

    async def pass_inode_lock(
        self, ino: int, path: bytes, pid: int, device: str, atime: int, timeout: float = 0
    ) -> bool:
        """Wait for a file's lock in the kernel, by trying to set its `atime`.

        Return False if the file is out of reach, or after a `timeout` other than 0. The file is
        found as for `lower_size`.
        """
        number = os.makedev(*map(int, device.split(":")))
        milliseconds = math.ceil(timeout * 1000)
        command = b"pass_inode_lock %d %d %d %d %d" % (milliseconds, pid, ino, number, atime)
        return await self._call(command, path) == b"True"

    async def wait_started(self) -> None:
        """Start the process if there is none, so that the next `set_atime` acts at once."""
        if self._running is None:
            await self._call(b"prepare", b"")

    async def _call(self, command: bytes, path: bytes) -> bytes:
        for _ in range(2):  # the process may have been killed since its last use
            try:
                _, channel = self._running = self._running or self._start()
                await channel.send(command + b":" + self._mountpoint + path)
                self._unanswered += 1
                while answer := await channel.recv(LONGEST_ANSWER):
                    self._unanswered -= 1
                    if not self._unanswered:
                        return answer
            except OSError as e:
                log.warning("the process that refreshes the kernel's attributes failed: %s", e)
            self.close()
        return b""

    def _start(self) -> tuple[subprocess.Popen[bytes], trio.socket.SocketType]:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours, theirs:
            process = subprocess.Popen(  # noqa: S603 - our own interpreter and program
                [sys.executable, "-I", "-S", "-c", _PROGRAM, "dfs-prober"],
                env={**os.environb, b"MOUNTPOINT": self._mountpoint},
                cwd="/",
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            _running.add(process.pid)
            return process, trio.socket.from_stdlib_socket(ours.dup())

    def close(self) -> None:
        """End the process, if there is one."""
        if self._running is not None:
            (process, channel), self._running, self._unanswered = self._running, None, 0
            _running.discard(process.pid)
            channel.close()
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # it ends with the mount then
                process.wait(END)
