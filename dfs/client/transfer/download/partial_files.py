"""The incomplete file of a download, which outlives a failure so that the next run can reuse it.

Its name depends only on the user and on the final name, so a run finds it after a reboot too. The
writer holds an flock(2) on it. Concurrent downloads to one name each take the next of a few names.

Nothing records how far the file has got or what its source was, because the next run verifies every
byte that it reuses. The file therefore needs no fsync until it is complete.

A file is kept only if it can help. After a lack of space, it would fill the disk for all programs.
"""

import contextlib
import errno
import fcntl
import logging
import os
import re
import stat
from collections.abc import Iterator
from typing import NamedTuple

import trio

from dfs.base.hashing import digest
from dfs.system import linux

log = logging.getLogger(__name__)

PREFIX = b".dfs-get-"
PARTIAL_NAME = re.compile(re.escape(PREFIX) + b"[0-9a-f]{16}")
NAMES = 4  # for one target
WORTH_KEEPING = 64 << 10  # bytes; less than a block can rarely be verified
NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_FUTILE = (*NO_SPACE, errno.EFBIG, errno.EBUSY)  # The last one means that the source is changing.


class PartialFile(NamedTuple):
    """A locked file that only this user can open."""

    path: bytes
    descriptor: int


def partial_paths(target: bytes) -> list[bytes]:
    """Return the paths that this user's partial files for a target can have."""
    directory, name = os.path.split(target)
    stem = PREFIX + digest(b"%d/%s" % (os.geteuid(), name)).hex()[:15].encode()
    return [os.path.join(directory, b"%s%x" % (stem, number)) for number in range(NAMES)]


@contextlib.contextmanager
def partial_file(target: bytes) -> Iterator[PartialFile | None]:
    """Yield a leftover or a new file, which becomes `target` if the block succeeds.

    Yields None if all names are taken, or if the file system has no locks.
    """
    paths = partial_paths(target)
    file = next(filter(None, map(_adopt, paths)), None)
    file = file or next(filter(None, map(_create, paths)), None)
    if file is None:
        yield None
        return
    try:
        yield file
        os.rename(file.path, target)
    except BaseException as e:
        if _has_its_name(file) and not _may_help(file, e):
            os.unlink(file.path)
        raise
    finally:
        os.close(file.descriptor)
    for leftover in filter(None, map(_adopt, paths)):
        try:
            os.unlink(leftover.path)
        finally:
            os.close(leftover.descriptor)


def _may_help(file: PartialFile, error: BaseException) -> bool:
    if any(getattr(each, "errno", None) in _FUTILE for each in (error, error.__cause__)):
        return False
    status = os.fstat(file.descriptor)
    return status.st_size >= WORTH_KEEPING and _is_private(status)


@contextlib.contextmanager
def unused(path: bytes) -> Iterator[bool]:
    """Yield whether no download writes a partial file. None begins to during the block."""
    with contextlib.ExitStack() as held:
        is_unused = True
        try:
            file = PartialFile(path, os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK))
            held.callback(os.close, file.descriptor)
            is_unused = _lock(file)
        except OSError as e:
            log.debug("%r cannot be locked: %s", path, e)
        yield is_unused


def remove_leftovers(directory: bytes) -> int:
    """Remove this user's partial files that no download is writing, and return their number."""
    removed = 0
    with os.scandir(directory) as entries:
        paths = [entry.path for entry in entries if PARTIAL_NAME.fullmatch(entry.name)]
    for path in paths:
        with unused(path) as is_unused, contextlib.suppress(FileNotFoundError):
            if is_unused and _is_private(os.lstat(path)):
                os.unlink(path)
                removed += 1
    return removed


async def make_durable(descriptor: int, *, is_synced: bool = False) -> None:
    """Sync a complete file, so that no power failure leaves a part of it under its final name.

    This can be slow. It must precede the final mode, with which a killed run's file is not reused.
    `is_synced` means that the whole file system was synced, so that only the result is missing.
    """
    try:
        os.close(os.dup(descriptor))  # A network file system reports failed writes here.
        if is_synced:
            linux.check_writeback(descriptor)
        elif os.fstat(descriptor).st_size:
            await trio.to_thread.run_sync(os.fdatasync, descriptor)
    except OSError as e:
        if e.errno not in (errno.EINVAL, errno.ENOTSUP):
            # The next run would verify cached pages that the kernel will never write again.
            os.ftruncate(descriptor, 0)
            raise
        log.debug("the file system cannot sync: %s", e)


def _create(path: bytes) -> PartialFile | None:
    try:
        file = PartialFile(path, os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
    except FileExistsError:
        return None
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(os.close, file.descriptor)
        try:
            if _lock(file):
                cleanup.pop_all()
                return file
        except OSError as e:
            log.debug("%r cannot be locked: %s", path, e)
            os.unlink(path)
    return None


def _adopt(path: bytes) -> PartialFile | None:
    """Lock a private leftover of this user. Any other unused file is removed if possible."""
    if not os.access(path, os.F_OK, effective_ids=True):
        return None
    with contextlib.ExitStack() as cleanup:
        try:
            found = os.lstat(path)
            if not stat.S_ISREG(found.st_mode):
                return None
            access = os.O_RDWR if _is_private(found) else os.O_RDONLY
            file = PartialFile(path, os.open(path, access | os.O_NOFOLLOW | os.O_NONBLOCK))
            cleanup.callback(os.close, file.descriptor)
            if not _lock(file):
                return None
            if access == os.O_RDWR and _is_private(os.fstat(file.descriptor)):
                cleanup.pop_all()
                return file
            # It was planted, or its run was killed after setting the final owner and mode. Other
            # users may have it open, and would see whatever is written to it now.
            os.unlink(path)
        except OSError as e:
            log.debug("%r is not reused: %s", path, e)
    return None


def _lock(file: PartialFile) -> bool:
    try:
        fcntl.flock(file.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    # Between the open and the lock, the previous holder may have made this file the target.
    return _has_its_name(file)


def _has_its_name(file: PartialFile) -> bool:
    try:
        return os.path.samestat(os.lstat(file.path), os.fstat(file.descriptor))
    except FileNotFoundError:
        return False


def _is_private(status: os.stat_result) -> bool:
    """A second link may be another user's attempt to have one of our files overwritten."""
    return (
        status.st_mode == stat.S_IFREG | 0o600
        and status.st_uid == os.geteuid()
        and status.st_nlink == 1
    )
