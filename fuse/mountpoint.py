"""Checks of the mount point, and the lock that keeps two processes from mounting on it.

The kernel stacks mounts silently, so a second mount on a directory would hide the first. A process
therefore holds an flock on the directory while it checks and mounts. The lock is on the directory
below the mount and ends with the process. An established mount needs no lock, because the next
process sees it in the mount table.
"""

import errno
import fcntl
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from dfs.errors import ConfigError
from dfs.system.mountinfo import mounts_at

log = logging.getLogger(__name__)

LOCK_TIMEOUT = 10.0  # seconds for another process to mount, which takes milliseconds
POLL = 0.01  # seconds


def check_mountpoint(mountpoint: str) -> None:
    """Raise `ConfigError` if an absolute path without symbolic links is unfit as a mount point."""
    path = Path(mountpoint)
    try:
        if not path.is_dir():
            what = "is not a directory" if path.exists() else "does not exist; create it first"
            raise ConfigError(f"mount point {path} {what}")
        _check_free(mountpoint)
        if any(path.iterdir()):
            raise ConfigError(f"mount point {path} is not empty; a mount would hide its content")
    except OSError as e:
        if e.errno == errno.ENOTCONN:
            raise ConfigError(
                f"mount point {path} holds a dead mount; remove it with `fusermount3 -uz {path}`"
            ) from e
        raise ConfigError(f"mount point {path} is not usable: {e.strerror}") from e


def _check_free(mountpoint: str) -> None:
    mounted = mounts_at(mountpoint)
    if mounted:
        raise ConfigError(
            f"mount point {mountpoint} is busy: {mounted[-1]} is mounted there;"
            f" `umount {mountpoint}` unmounts it"
        )


@asynccontextmanager
async def lock_mountpoint(mountpoint: str) -> AsyncIterator[None]:
    """Lock a free mount point for the duration of the block.

    Raises `ConfigError` if it is in use, or if another process holds the lock for too long.
    """
    _check_free(mountpoint)
    try:
        directory = os.open(mountpoint, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as e:
        raise ConfigError(f"mount point {mountpoint} is not usable: {e.strerror}") from e
    try:
        await _lock(directory, mountpoint)
        _check_free(mountpoint)  # the previous owner of the lock may have mounted
        yield
    finally:
        os.close(directory)


async def _lock(directory: int, mountpoint: str) -> None:
    give_up = trio.current_time() + LOCK_TIMEOUT
    while True:
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if trio.current_time() >= give_up:
                raise ConfigError(
                    f"mount point {mountpoint} is locked by another process, which has been"
                    f" preparing to mount there for {LOCK_TIMEOUT:g} s: find it with `lslocks`,"
                    " then stop it or wait"
                ) from None
            await trio.sleep(POLL)
        except OSError as e:  # not every file system can lock a directory
            log.warning("mount point %s cannot be locked: %s", mountpoint, e.strerror)
            return
        else:
            return
