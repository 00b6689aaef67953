"""Unix sockets: at paths of any length, and as a place to keep descriptors."""

import contextlib
import os
import socket
from array import array
from collections.abc import Iterator
from pathlib import Path

MAX_QUEUED = 8  # descriptors


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a path to the same file that fits into the 108 bytes of a socket address."""
    descriptor = os.open(path, os.O_PATH)
    try:
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def listen_in_place(path: Path, kind: socket.SocketKind) -> socket.socket:
    """Listen for this user only, in place of any socket at `path`; raises `OSError`."""
    new = path.with_name(f".{os.getpid()}.sock")
    new.unlink(missing_ok=True)
    with short_path(new.parent) as directory, socket.socket(socket.AF_UNIX, kind) as listener:
        listener.bind(f"{directory}/{new.name}")
        new.chmod(0o600)
        listener.listen()
        new.rename(path)
        return listener.dup()


def keep_in_socket(descriptor: int) -> int:
    """Return a new socket that has a copy of a descriptor in its queue.

    When a process is killed, the kernel closes that copy after all files of the process.
    """
    sender, keeper = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with sender, keeper:
        socket.send_fds(sender, [b"k"], [descriptor])
        return keeper.detach()


def queued_descriptors(keeper: int, *, remove: bool = False) -> list[int]:
    """Return copies of the descriptors of a socket's first message, if it has one."""
    flags = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC | (0 if remove else socket.MSG_PEEK)
    found = array("i")
    with socket.socket(fileno=os.dup(keeper)) as queue, contextlib.suppress(BlockingIOError):
        _, parts, _, _ = queue.recvmsg(1, socket.CMSG_SPACE(MAX_QUEUED * found.itemsize), flags)
        for _level, _kind, data in parts:
            found.frombytes(data)
    return found.tolist()


def close_queued(keeper: int) -> None:
    """Close the descriptors of a socket's first message, in their order."""
    for descriptor in queued_descriptors(keeper, remove=True):
        os.close(descriptor)
