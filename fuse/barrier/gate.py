"""The *gate*: a FUSE file system of one file, which backs the barrier's loop device.

It is in no mount table, and exists only while the loop device has the file open.
"""

import contextlib
import errno
import os
import select
import socket
import stat
import warnings
from collections.abc import Buffer, Callable, Iterator
from functools import partial
from mmap import PAGESIZE

from dfs.fuse import protocol as wire
from dfs.fuse.protocol import Opcode
from dfs.system import linux
from dfs.system.vfs import loop

REQUEST_SIZE = 2 * PAGESIZE + 8192  # bytes of a buffer for requests
_FOREVER = 1 << 32  # seconds
_WITHOUT_REPLY = (Opcode.FORGET, Opcode.BATCH_FORGET, Opcode.INTERRUPT)
_GONE = (errno.ENOENT, errno.ENODEV, errno.ECONNABORTED)  # The reply is no longer awaited.


def reply(gate: int, unique: int, body: bytes = b"", error: int = 0) -> None:
    """Answer a request, unless the kernel no longer waits for it."""
    try:
        os.write(gate, wire.OUT.pack(wire.OUT.size + len(body), -error, unique) + body)
    except OSError as e:
        if e.errno not in _GONE:
            raise


def answer(gate: int, request: Buffer, mode: int = stat.S_IFREG) -> None:
    """Answer a request as a file system whose root has this type: empty, or with only zeros."""
    head = wire.RequestHeader(*wire.HEAD.unpack_from(request))
    match head.opcode:
        case Opcode.INIT:
            body = wire.INIT_OUT.pack(wire.MAJOR, wire.OLDEST, 0, 0, 0, 0, PAGESIZE, 0, 0, 0, 0)
        case Opcode.GETATTR:
            times = (0,) * 6
            body = wire.ATTR_OUT.pack(_FOREVER, 0, 1, PAGESIZE, 0, *times, mode, 1, 0, 0, 0, 0, 0)
        case Opcode.STATFS:
            body = wire.STATFS_OUT.pack(0, 0, 0, 0, 0, PAGESIZE, 255, PAGESIZE)
        case Opcode.OPEN:
            body = wire.OPEN_OUT.pack(0, wire.OPEN_DIRECT)
        case Opcode.READ | Opcode.WRITE:
            _, _, size, *_ = wire.READ_IN.unpack_from(request, wire.HEAD.size)
            body = bytes(size) if head.opcode == Opcode.READ else wire.WRITE_OUT.pack(size)
        case opcode:
            if opcode not in _WITHOUT_REPLY:
                error = errno.ENOENT if opcode == Opcode.LOOKUP else errno.ENOSYS
                reply(gate, head.unique, error=error)
            return
    reply(gate, head.unique, body)


@contextlib.contextmanager
def new_loop_device(gate: int, size_limit: int) -> Iterator[int]:
    """Mount the gate on an open /dev/fuse, and yield a descriptor of a loop device over it.

    Raises `OSError`.
    """
    settings = {"fd": str(gate), "rootmode": "100600", "user_id": "0", "group_id": "0"}
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, root := linux.mount_detached("fuse", "dfs-barrier", settings))
        ours, theirs = map(stack.enter_context, socket.socketpair())
        serve_child(gate, partial(_attach, root, size_limit, theirs))
        _, (device,), _, _ = socket.recv_fds(ours, 1, 1)
        stack.callback(os.close, device)
        os.set_inheritable(device, False)
        yield device


def _attach(root: int, size_limit: int, parent: socket.socket) -> None:
    file = os.open(f"/proc/self/fd/{root}", os.O_RDWR)
    os.fstat(file)  # The kernel learns the size.
    with loop.attach(file, size_limit=size_limit) as attached:
        cache_page(attached.fd)
        socket.send_fds(parent, [b"d"], [attached.fd])


def cache_page(device: int) -> None:
    """Read the loop device's page into the cache. Call this through `serve_child`.

    udev reads each new device. Without the page, that read locks it and waits for the parent, whose
    own calls on the device would then never end.
    """
    # Linux 6.1 drops the page at the first open after the device was attached.
    os.close(os.open(f"/proc/self/fd/{device}", os.O_RDONLY))
    os.pread(device, PAGESIZE, 0)


def serve_child(gate: int, work: Callable[[], None], mode: int = stat.S_IFREG) -> None:
    """Run `work` in a child process, and `answer` its requests. Raises its `OSError`.

    A thread would wait for this process, and after a kill it would keep /dev/fuse open for ever.
    """
    # The child takes no lock that another thread could hold.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()
    if not child:
        status = errno.EIO
        try:
            os.close(gate)
            work()
            status = 0
        except OSError as e:
            status = e.errno or errno.EIO
        finally:
            os._exit(status)
    process = linux.pidfd_open(child)
    try:
        poll = select.poll()
        poll.register(gate, select.POLLIN)
        poll.register(process, select.POLLIN)
        while process not in dict(poll.poll()):
            with contextlib.suppress(BlockingIOError):  # The child was killed.
                answer(gate, os.read(gate, REQUEST_SIZE), mode)
    finally:
        os.close(process)
    if status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        number = status if status > 0 else errno.EINTR
        raise OSError(number, os.strerror(number))
