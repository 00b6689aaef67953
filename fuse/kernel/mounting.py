"""Mounting and unmounting, by system call or, for unprivileged users, by fusermount3.

The options are those of libfuse: `ro`, `noexec`, `noatime`, `dev`, `suid`, `allow_other`,
`default_permissions`, `fsname=` (the source) and `subtype=`, which /proc/mounts shows as
`fuse.SUBTYPE`. With `blkdev=NUMBER`, it is `fuseblk.SUBTYPE`, on the block device of that number.
"""

import contextlib
import ctypes
import errno
import os
import socket
import subprocess
from collections.abc import Collection
from functools import partial
from mmap import PAGESIZE

from dfs.errors import ConfigError
from dfs.fuse.kernel.block_device import mount_by_name
from dfs.fuse.protocol import DEVICE
from dfs.system.vfs.mountinfo import has_block_device, mounts_at

HELPER = "fusermount3"  # a setuid program from Debian's package fuse3
HELPER_TIMEOUT = 20.0  # seconds that it may take
MS_RDONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC, MS_NOATIME = 1, 2, 4, 8, 1024
MNT_FORCE, MNT_DETACH = 1, 2
_FLAGS = {"ro": MS_RDONLY, "noexec": MS_NOEXEC, "noatime": MS_NOATIME}
_CLEARED_FLAGS = {"dev": MS_NODEV, "suid": MS_NOSUID}
_libc = ctypes.CDLL(None, use_errno=True)


def mount(mountpoint: str, options: Collection[str]) -> int:
    """Mount on a directory and return the open FUSE device; raise `ConfigError` on failure."""
    try:
        device = os.open(DEVICE, os.O_RDWR | os.O_CLOEXEC)
    except PermissionError:  # the helper can open the device
        return _mount_by_helper(mountpoint, options)
    except OSError as e:
        raise ConfigError(f"cannot mount on {mountpoint}: {DEVICE}: {e.strerror}") from e
    try:
        error = _mount(device, mountpoint, options)
    except OSError as e:
        error = e.errno or errno.EIO
    if not error:
        return device
    os.close(device)
    if error != errno.EPERM or any(option.startswith("blkdev=") for option in options):
        raise ConfigError(f"cannot mount on {mountpoint}: {os.strerror(error)}")
    return _mount_by_helper(mountpoint, options)


def _mount(device: int, mountpoint: str, options: Collection[str]) -> int:
    """Call mount(2); returns its errno, or 0."""
    flags = MS_NOSUID | MS_NODEV
    words = [f"fd={device}", "rootmode=40000", f"user_id={os.getuid()}", f"group_id={os.getgid()}"]
    named = {"fsname": "fuse", "subtype": "", "blkdev": ""}
    for option in sorted(options):
        key, _, value = option.partition("=")
        if key in named:
            named[key] = value
        elif key in _FLAGS:
            flags |= _FLAGS[key]
        elif key in _CLEARED_FLAGS:
            flags &= ~_CLEARED_FLAGS[key]
        else:
            words.append(option)

    def mount_as(kind: str, source: str) -> int:
        texts = map(os.fsencode, (source, mountpoint, f"{kind}.{named['subtype']}".rstrip(".")))
        if _libc.mount(*texts, ctypes.c_ulong(flags), os.fsencode(",".join(words))):
            return ctypes.get_errno()
        return 0

    if number := named["blkdev"]:
        words.append(f"blksize={PAGESIZE}")  # A change of the size would wait for the device.
        return mount_by_name(int(number), named["fsname"], partial(mount_as, "fuseblk"))
    return mount_as("fuse", named["fsname"])


def _mount_by_helper(mountpoint: str, options: Collection[str]) -> int:
    """Have fusermount3 mount; it sends the device through a socket."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        try:
            done = subprocess.run(  # noqa: S603 - a program of the system
                [HELPER, "-o", ",".join(sorted(options)), "--", mountpoint],
                pass_fds=[theirs.fileno()],
                env={**os.environ, "_FUSE_COMMFD": str(theirs.fileno())},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                check=False,
                timeout=HELPER_TIMEOUT,
            )
        except (OSError, subprocess.TimeoutExpired) as e:
            raise ConfigError(f"cannot mount on {mountpoint}: {HELPER}: {e}") from e
        theirs.close()
        device = _received(ours)
    if done.returncode or device is None:
        stderr = done.stderr.decode(errors="replace").strip().replace("\n", "; ")
        raise ConfigError(
            f"cannot mount on {mountpoint}: {stderr or f'{HELPER}: status {done.returncode}'}"
        )
    os.set_inheritable(device, False)
    return device


def _received(ours: socket.socket) -> int | None:
    """The descriptor that was sent, if one was."""
    with contextlib.suppress(OSError):
        _, descriptors, _, _ = socket.recv_fds(ours, 1, 1)
        return next(iter(descriptors), None)
    return None


def unmount(mountpoint: str) -> None:
    """Detach the mount even if it is in use.

    Close the device first. Otherwise the unmount's write-back would wait for this process.
    """
    flags = MNT_DETACH
    if any(has_block_device(there.device) for there in mounts_at(mountpoint)[-1:]):
        flags |= MNT_FORCE  # A supervisor keeps the device open, and nothing would answer DESTROY.
    if _libc.umount2(os.fsencode(mountpoint), flags) and ctypes.get_errno() == errno.EPERM:
        subprocess.run(  # noqa: S603 - a program of the system
            [HELPER, "-u", "-q", "-z", "--", mountpoint], check=False, stdin=subprocess.DEVNULL
        )
