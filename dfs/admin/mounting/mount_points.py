"""Protects the directory under a mount, so that no program writes there while the mount is absent.

The protection is the immutable flag. It stops root too, survives a reboot, and allows mounting. A
read-only placeholder mount would not survive a reboot, and systemd, kubelet and `mount -a` would
take it for the volume. Where the flag cannot be set, mode 0 stops all users but root.
"""

import contextlib
import ctypes
import errno
import fcntl
import json
import logging
import os
import shlex
import stat
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

from dfs.block.stack import stack_of
from dfs.errors import ConfigError
from dfs.system.vfs.mountinfo import KIND, canonical, mounts, mounts_at

log = logging.getLogger(__name__)

_GET_FLAGS, _SET_FLAGS, _IMMUTABLE = 0x80086601, 0x40086602, 0x10  # see ioctl_iflags(2)
_OPEN_TREE, _OPEN_TREE_CLONE = 428, 1  # the system call number of open_tree(2), and its flag
_UNSUPPORTED = (errno.ENOTTY, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS)
_SHARED = ("fuse", "nfs", "cifs", "smb", "ceph", "9p", "virtiofs", "lustre", "gfs", "ocfs")
BY_USERS = {"user", "users", "owner", "group"}  # fusermount3 needs a writable mount point


def protect(where: Path, *, only_if_empty: bool = False) -> bool:
    """Create and protect a mount point; return whether root is stopped too.

    A volume may be mounted there. Raises `ConfigError`.
    """
    path = canonical(where)
    with _local_directory(path, create=True) as directory:
        has_files = bool(os.listdir(directory))  # noqa: PTH208 - a descriptor
        if has_files and only_if_empty:
            log.warning(f"{path} is not protected, because it has local files: move them away")
            return False
        if kind := _shared_file_system(directory):
            log.warning(f"{path} is not protected, because other machines may use it ({kind})")
            return False
        try:
            _set_immutable(directory, immutable=True)
        except OSError as e:
            if e.errno == errno.EROFS:  # A read-only file system already stops all writers.
                return True
            if e.errno not in (*_UNSUPPORTED, errno.EPERM):
                raise
            if not has_files:  # their users must still reach them
                os.fchmod(directory, 0)
            log.warning(
                f"{'programs' if has_files else 'root'} can write to {path} while no volume is "
                f"mounted there, because it cannot be made immutable ({e.strerror}): that needs "
                "CAP_LINUX_IMMUTABLE and a file system such as ext4 or XFS"
            )
            return False
    if has_files:
        log.warning(
            f"{path} contains local files, which prevent mounting: run `dfs mount-point release "
            f"{shlex.quote(str(path))}`, and move them away"
        )
    return True


def release(where: Path) -> None:
    """Make a mount point a plain directory again, if it exists. Raises `ConfigError`."""
    path = canonical(where)
    if not (mounts_at(path) or os.path.lexists(path)):
        return
    with _local_directory(path, create=False) as directory:
        try:
            _set_immutable(directory, immutable=False)
        except OSError as e:
            if e.errno not in _UNSUPPORTED:
                raise
        # Undo the mode 0 that `protect` sets where it cannot set the flag.
        if not stat.S_IMODE(os.fstat(directory).st_mode):
            os.fchmod(directory, 0o755)


def try_to_protect(where: Path) -> None:
    """Like `protect`, but only warn of a failure, which must not keep a volume unmounted.

    A directory with files is left alone, because a mistake in /etc/fstab can name /var or /home.
    """
    try:
        protect(where, only_if_empty=True)
    except ConfigError as e:
        log.warning(f"{e}")


def fstab_mount_points() -> list[Path]:
    """Return the mount points of the dfs entries in /etc/fstab that only root may mount."""
    command = ["findmnt", "--fstab", "--types=dfs", "--json", "--output=TARGET,OPTIONS"]
    # It prints nothing and fails if there is no such entry.
    output = subprocess.run(command, capture_output=True, check=False).stdout  # noqa: S603 - constant
    return [
        canonical(Path(entry["target"]))
        for entry in (json.loads(os.fsdecode(output))["filesystems"] if output else ())
        if BY_USERS.isdisjoint((entry["options"] or "").split(","))
    ]


def _shared_file_system(directory: int) -> str:
    """Return the type of a directory's file system, or "" if that is local."""
    number = os.fstat(directory).st_dev
    device = f"{os.major(number)}:{os.minor(number)}"
    return next((m.kind for m in mounts() if m.device == device and m.kind.startswith(_SHARED)), "")


def _set_immutable(directory: int, *, immutable: bool) -> None:
    (flags,) = struct.unpack_from("I", fcntl.ioctl(directory, _GET_FLAGS, bytes(8)))
    if bool(flags & _IMMUTABLE) != immutable:
        fcntl.ioctl(directory, _SET_FLAGS, struct.pack("I4x", flags ^ _IMMUTABLE))
        os.fsync(directory)


@contextlib.contextmanager
def _local_directory(path: Path, *, create: bool) -> Iterator[int]:
    """Open the directory under any volumes at a path. Turns `OSError` into `ConfigError`."""
    problem = f"cannot change the protection of mount point {path}"
    if os.geteuid():
        raise ConfigError(f"{problem}: run the command as root")
    mounted = mounts_at(path)
    if others := [mount for mount in mounted if mount.kind != KIND and not stack_of(mount)]:
        raise ConfigError(f"{problem}: {others[-1]} is mounted there; choose another directory")
    try:
        with contextlib.ExitStack() as stack:
            parent = None
            if mounted:
                parent = _open_without_submounts(path.parent)
                stack.callback(os.close, parent)
            elif create:
                path.mkdir(parents=True, exist_ok=True)
            flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
            directory = os.open(path.name if mounted else path, flags, dir_fd=parent)
            stack.callback(os.close, directory)
            yield directory
    except OSError as e:
        raise ConfigError(f"{problem}: {e.strerror}") from e


def _open_without_submounts(path: Path) -> int:
    """Open a directory in a detached copy of its mount, which shows what other mounts cover."""
    libc = ctypes.CDLL(None, use_errno=True)
    tree: int = libc.syscall(_OPEN_TREE, -1, bytes(path), _OPEN_TREE_CLONE | os.O_CLOEXEC)
    if tree < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return tree
