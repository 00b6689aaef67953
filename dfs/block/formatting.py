"""Makes the file system of a new image, and checks that of an existing one."""

import contextlib
import logging
import os
import shutil
import stat
import subprocess

from dfs.block.filesystems import FILE_SYSTEMS
from dfs.errors import ConfigError, Corrupt, DfsError
from dfs.system import linux
from dfs.system.vfs.loop import OpenLoop

log = logging.getLogger(__name__)

_CORRECTED = (1, 2, 3)  # exit statuses of fsck(8)


def find_program(name: str, fs_type: str) -> str:
    """Return the path of one of a file system's programs. Raises `ConfigError`."""
    # mount(8) and cron give their children no PATH with these directories.
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")
    if path is None:
        package = FILE_SYSTEMS[fs_type].package
        raise ConfigError(f"{name} is not installed: install the package {package}")
    return path


def run_on(loop: OpenLoop, fs_type: str, command: tuple[str, ...]) -> tuple[int, str]:
    """Run a file system's program on a device, and return its exit status and its output."""
    name, *arguments = command
    done = subprocess.run(  # noqa: S603 - a command of `FILE_SYSTEMS`
        [find_program(name, fs_type), *arguments, loop.device.path],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        # If this process is killed, the path must not come to mean the device of another volume.
        pass_fds=[loop.fd],
        check=False,
    )
    return done.returncode, " ".join(done.stdout.decode(errors="replace").split())


def mkfs_command(fs_type: str) -> tuple[str, ...]:
    """Return the command for the installed mkfs, which refuses to omit a feature that it lacks."""
    kind = FILE_SYSTEMS[fs_type]
    if not kind.too_new:
        return kind.mkfs
    usage = subprocess.run(  # noqa: S603 - a command of `FILE_SYSTEMS`
        [find_program(kind.mkfs[0], fs_type)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    ).stderr.decode(errors="replace")
    omitted = [f"{flag}{name}=0" for flag, name in kind.too_new if f"{name}=" in usage]
    return (*kind.mkfs, *omitted)


def make_file_system(loop: OpenLoop, fs_type: str, like: os.stat_result) -> None:
    """Format a device. Its root directory is empty, and has the owner and mode of `like`."""
    status, output = run_on(loop, fs_type, mkfs_command(fs_type))
    if status:
        raise DfsError(f"mkfs.{fs_type} failed with status {status}: {output}")
    with contextlib.ExitStack() as stack:
        mount = linux.mount_detached(fs_type, loop.device.path)
        stack.callback(os.close, mount)
        root = os.open(".", os.O_RDONLY, dir_fd=mount)
        stack.callback(os.close, root)
        # initdb and others refuse a directory that is not empty. e2fsck makes it when it needs it.
        with contextlib.suppress(FileNotFoundError):
            os.rmdir("lost+found", dir_fd=root)
        os.fchown(root, like.st_uid, like.st_gid)
        os.fchmod(root, stat.S_IMODE(like.st_mode))
        os.fsync(root)


def check_file_system(loop: OpenLoop, fs_type: str) -> None:
    """Make the repairs that need no operator, as a boot does. Raises `Corrupt` if others remain."""
    command = FILE_SYSTEMS[fs_type].check
    if not command:
        return
    status, output = run_on(loop, fs_type, command)
    if status in _CORRECTED:
        log.warning("the file system was repaired: %s", output)
    elif status:
        raise Corrupt(f"`{' '.join(command)}` failed with status {status}: {output}")
