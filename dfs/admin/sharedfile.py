"""Files that other programs and users read: replacing one changes its content and nothing else.

The cluster map and `cluster.json` in `/etc/dfs` are written by root and read by daemons and users
that are not.  What a daemon has for itself goes through `dfs.disk.real.RealDisk.write_atomic`.
"""

import contextlib
import os
import shutil
import tempfile
from pathlib import Path


def replace_file(path: Path, data: bytes, *, secret: bool = False) -> None:
    """Write a file so that a crash leaves the old or the new content; raises `OSError`.

    A file that is there keeps its owner, mode, access list and labels, and a symbolic link goes on
    leading to it.  A new one gets the mode that the umask asks for; a `secret` is its owner's only.
    """
    path = path.resolve()
    try:
        _replace(path, data, secret=secret)
    except OSError as e:  # which may name the temporary file
        raise OSError(e.errno, e.strerror, str(path)) from e


def _replace(path: Path, data: bytes, *, secret: bool) -> None:
    descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(descriptor)
        _dress(path, temporary, secret=secret)
        os.replace(temporary, path)  # noqa: PTH105 - a name from tempfile
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)  # noqa: PTH108 - likewise
        raise
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def _dress(path: Path, temporary: str, *, secret: bool) -> None:
    """Give a new file what the one it replaces has."""
    try:
        old = path.stat()
    except FileNotFoundError:
        if secret:
            return  # as mkstemp made it
        mask = os.umask(0o077)
        os.umask(mask)
        os.chmod(temporary, 0o666 & ~mask)  # noqa: PTH101 - likewise
        return
    new = os.stat(temporary)  # noqa: PTH116 - likewise
    if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
        os.chown(temporary, old.st_uid, old.st_gid)
    shutil.copystat(path, temporary)  # mode, access list, labels
    os.utime(temporary)
