"""Checks of the mount point, and the lock that keeps two processes from mounting on it.

The kernel stacks mounts silently, so a second mount on a directory would hide the first. A process
therefore holds an flock on the directory while it checks and mounts. The lock is on the directory
below the mount and ends with the process. An established mount needs no lock, because the next
process sees it in the mount table.

A fenced mount is the exception: the new mount replaces it.
"""

import errno
import fcntl
import logging
import os
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import trio

from dfs.errors import ConfigError
from dfs.fuse.kernel.mounting import unmount
from dfs.mounts.serving import fence_at, fenced_processes
from dfs.mountservice import mountcalls
from dfs.system.vfs import pathcheck
from dfs.system.vfs.fuse_support import mount_obstacle
from dfs.system.vfs.mountinfo import mounts_at

log = logging.getLogger(__name__)

LOCK_TIMEOUT = 10.0  # seconds for another process to mount, which takes milliseconds
POLL = 0.01  # seconds


class NewMount(NamedTuple):
    """The result of `mount_at`."""

    device: str  # as in /proc/self/mountinfo
    replaces_fenced: bool = False


def check_mountpoint(mountpoint: str) -> None:
    """Raise `ConfigError` if an absolute path without symbolic links is unfit as a mount point."""
    path = Path(mountpoint)
    if fence_at(path):
        return
    try:
        if not pathcheck.is_dir(path):
            what = (
                "is not a directory"
                if pathcheck.exists(path)
                else "does not exist; create it first"
            )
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


async def mount_at(mountpoint: str, mount: Callable[[str], None]) -> NewMount:
    """Mount on a free directory, or in place of a fenced mount. Raises `ConfigError`.

    `mount(directory)` makes the mount. For a replacement, it may get a temporary directory.
    """
    path = Path(mountpoint)
    fence = fence_at(path)
    with ExitStack() as stack:
        if fence is not None:
            # A fenced mount cannot be opened, so its process stands in for the locked directory.
            for pid in sorted(fenced_processes(path)):
                with suppress(FileNotFoundError):  # It has just exited.
                    stack.callback(os.close, process := os.open(f"/proc/{pid}", os.O_RDONLY))
                    await _lock(process, mountpoint)
        if fence is not None and fence == fence_at(path):  # It may have been replaced meanwhile.
            log.warning("replacing the fenced mount on %s: %s", mountpoint, fence.reason)
            if _exchange(mountpoint, mount):
                return NewMount(mounts_at(mountpoint)[-1].device, replaces_fenced=True)
            unmount(mountpoint)
        async with lock_mountpoint(mountpoint):
            _mount_or_explain(mountpoint, mount)
            return NewMount(mounts_at(mountpoint)[-1].device, replaces_fenced=fence is not None)


def _mount_or_explain(mountpoint: str, mount: Callable[[str], None]) -> None:
    """Mount. If this process cannot mount anywhere, the error has the advice of `dfs doctor`."""
    try:
        mount(mountpoint)
    except ConfigError as e:
        if obstacle := mount_obstacle():
            raise ConfigError(f"{e}; {obstacle}") from e
        raise


def _exchange(mountpoint: str, mount: Callable[[str], None]) -> bool:
    """Mount elsewhere, and move the mount in place of the old one; False if that needs root."""
    with ExitStack() as stack:
        try:
            stack.callback(os.close, old := mountcalls.find(mountpoint))
            os.close(mountcalls.copy(old))  # needs the same privileges as the exchange
            temporary = os.path.realpath(tempfile.mkdtemp(prefix="dfs-mount-"))
        except OSError as e:
            log.info("the fenced mount is unmounted before the new one is made: %s", e)
            return False
        stack.callback(os.rmdir, temporary)
        mount(temporary)
        try:
            try:
                stack.callback(os.close, place := mountcalls.find(temporary))
                stack.callback(os.close, new := mountcalls.copy(place))
            finally:
                mountcalls.detach(temporary)
            mountcalls.exchange(old, mountpoint, new)
        except OSError as e:
            raise ConfigError(
                f"cannot replace the fenced mount on {mountpoint} ({e}): run `dfs umount --lazy"
                f" {mountpoint}` first"
            ) from e
    return True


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
