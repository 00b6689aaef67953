"""Writes local files so that they survive a power failure. Everything here raises `OSError`.

A daemon writes its private files with `RealDisk` instead, which the simulator can replace.
"""

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from io import FileIO
from pathlib import Path

from dfs.system.vfs import pathcheck


@contextmanager
def errors_named(path: Path | str) -> Iterator[None]:
    """Attribute the block's `OSError`s to `path`, the name that the user knows."""
    try:
        yield
    except OSError as e:
        raise OSError(e.errno, e.strerror, str(path)) from e


def private_opener(path: str | os.PathLike[str], flags: int) -> int:
    """An `opener` for `open`, with which only the owner can read a new file."""
    return os.open(path, flags, 0o600)


def sync_directory(path: Path) -> None:
    """Make the names in a directory durable."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    except PermissionError:  # the user may write to the directory, but not read it
        os.sync()
        return
    try:
        os.fsync(descriptor)
    except OSError as e:
        if e.errno not in (errno.EINVAL, errno.ENOTSUP):  # some network file systems cannot
            raise
    finally:
        os.close(descriptor)


def make_directory(path: Path, mode: int = 0o700) -> None:
    """Create a directory durably, unless it exists."""
    if not pathcheck.is_dir(path):
        path.mkdir(mode, exist_ok=True)
        sync_directory(path.parent)


@contextmanager
def replacing(
    path: Path, temporary: str, *, secret: bool = False, shared: bool = False
) -> Iterator[FileIO]:
    """Open a file named `temporary`, which atomically replaces `path` if the block succeeds.

    A new file gets its mode from the umask, unless it is `secret`. An existing file keeps its
    owner, mode, ACL and labels. If those cannot be set, the file becomes private, or the
    call fails if the file is `shared` with users who must keep their access. Unless it is shared,
    a secret also stays private if every user could read the existing file.
    """
    staged = path.with_name(temporary)
    with errors_named(path):
        mode = 0o600 if secret or pathcheck.exists(path) else 0o666
        staged.unlink(missing_ok=True)  # left by a crash
        file = FileIO(staged, "x", opener=partial(os.open, mode=mode))
    try:
        yield file
        with errors_named(path):
            with suppress(FileNotFoundError if shared else OSError):
                _copy_permissions(path, file.fileno(), secret=secret, shared=shared)
            os.fsync(file.fileno())
            # The verification of a backup must read the disk, not the page cache.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            file.close()
            staged.replace(path)
            sync_directory(path.parent)
    finally:
        with closing(file):
            staged.unlink(missing_ok=True)


def _copy_permissions(source: Path, target: int, *, secret: bool, shared: bool) -> None:
    """`target` is a descriptor, because another user may have replaced its name with a link."""
    old = source.stat()
    new = os.fstat(target)
    is_foreign = old.st_uid != new.st_uid
    if (secret or not shared) and is_foreign and source.parent.stat().st_mode & stat.S_ISVTX:
        return  # in a directory such as /tmp, anybody can create the name to obtain the data
    if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
        os.chown(target, old.st_uid, old.st_gid)
    if secret and not shared and old.st_mode & stat.S_IROTH:
        return
    try:
        os.removexattr(target, "system.posix_acl_access")  # inherited from the directory
    except OSError as e:
        if e.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
    shutil.copystat(source, target)  # type: ignore[arg-type]  # its calls all take descriptors
    os.utime(target)
