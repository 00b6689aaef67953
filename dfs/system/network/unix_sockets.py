"""Unix sockets at paths of any length, which one process takes over from another."""

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path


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
