"""Atomic replacement of files that other programs and users read.

Root writes the map and `cluster.json` in `/etc/dfs`, but unprivileged daemons and users read them.
A daemon writes its private files with `RealDisk.write_atomic` instead.
"""

import contextlib
import os
import shutil
import tempfile
from pathlib import Path


def replace_file(path: Path, data: bytes, *, secret: bool = False) -> None:
    """Write a file so that a crash leaves the old or the new content. Raises `OSError`.

    An existing file keeps its owner, mode, ACL and labels, and a symbolic link keeps pointing to
    it. A new file gets its mode from the umask, or is private to its owner if it is `secret`.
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
        _copy_permissions(path, temporary, secret=secret)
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


def _copy_permissions(path: Path, temporary: str, *, secret: bool) -> None:
    """Give the temporary file the owner and permissions of the file that it replaces."""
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
