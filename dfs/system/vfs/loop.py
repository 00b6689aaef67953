"""Loop devices. Every function raises `OSError`."""

import contextlib
import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from struct import Struct
from typing import NamedTuple

CONTROL = "/dev/loop-control"
ATTEMPTS = 100  # Another program can take a free device first.
READ_ONLY, AUTOCLEAR, DIRECT_IO = 1, 4, 16  # LO_FLAGS_* of <linux/loop.h>
_CLR_FD, _SET_STATUS64, _SET_CAPACITY = 0x4C01, 0x4C04, 0x4C07
_CONFIGURE, _CTL_GET_FREE = 0x4C0A, 0x4C82
_BLKFLSBUF = 0x1261  # <linux/fs.h>
_WRITES, _DISCARDS = 4, 11  # columns of a device's `stat`
_CONTROL_NUMBER = "10:237"
_INFO = Struct("=32xQ12xI176x")  # struct loop_info64: the size limit and the flags
_CONFIG = Struct(f"=II{_INFO.size}s64x")  # struct loop_config: the file, the block size, the above


class LoopDevice(NamedTuple):
    """A loop device. Unless it is open or mounted, it can be given to another file at any time."""

    name: str  # such as loop3

    @property
    def path(self) -> str:
        """The device node, which exists once `opened` has been called."""
        return f"/dev/{self.name}"

    @property
    def sysfs(self) -> Path:
        """The directory with the device's attributes."""
        return Path("/sys/block", self.name)

    def number(self) -> str:
        """Return major:minor, as in the mount table."""
        return (self.sysfs / "dev").read_text().strip()

    def setting(self, name: str) -> int | None:
        """Return `sizelimit`, `autoclear` or the like, or None if no file is attached."""
        try:
            return int((self.sysfs / "loop" / name).read_text())
        except OSError as e:
            if e.errno not in (errno.ENOENT, errno.ENODEV):
                raise
            return None

    def finished_writes(self) -> int:
        """Return the number of writes and discards that the device has completed."""
        columns = (self.sysfs / "stat").read_text().split()
        return int(columns[_WRITES]) + int(columns[_DISCARDS])

    def make_node(self) -> None:
        """Make sure that `path` exists, without opening the device."""
        _make_node(self.path, stat.S_IFBLK, self.number())

    def opened(self, flags: int = os.O_RDONLY) -> contextlib.AbstractContextManager[int]:
        """Open the device, which keeps its file until the end of the block."""
        return _opened_node(self.path, stat.S_IFBLK, self.number(), flags)


class OpenLoop(NamedTuple):
    """A loop device, and a descriptor that keeps its file attached."""

    device: LoopDevice
    fd: int


def attached_devices() -> list[LoopDevice]:
    """Return the machine's devices that have a file, including those of other containers."""
    return [LoopDevice(path.parent.name) for path in Path("/sys/block").glob("loop*/loop")]


def device_id(number: str) -> int:
    """Convert major:minor to the form of `os.mknod`."""
    major, minor = map(int, number.split(":"))
    return os.makedev(major, minor)


def _make_node(path: str, kind: int, number: str) -> None:
    # The /dev of a container has only the nodes that existed when the container started.
    if not os.path.lexists(path):
        with contextlib.suppress(FileExistsError):
            os.mknod(path, kind | 0o600, device_id(number))


@contextlib.contextmanager
def _opened_node(path: str, kind: int, number: str, flags: int) -> Iterator[int]:
    _make_node(path, kind, number)
    fd = os.open(path, flags)
    try:
        yield fd
    finally:
        os.close(fd)


def opened_control() -> contextlib.AbstractContextManager[int]:
    """Open the device that hands out loop devices."""
    return _opened_node(CONTROL, stat.S_IFCHR, _CONTROL_NUMBER, os.O_RDWR)


@contextlib.contextmanager
def attach(
    file: int, *, flags: int = 0, block_size: int = 0, size_limit: int = 0
) -> Iterator[OpenLoop]:
    """Yield a device for an open file. The kernel frees it after the block and its last user."""
    config = _CONFIG.pack(file, block_size, _INFO.pack(size_limit, flags | AUTOCLEAR))
    with opened_control() as control:
        for _ in range(ATTEMPTS):
            device = LoopDevice(f"loop{fcntl.ioctl(control, _CTL_GET_FREE)}")
            with contextlib.ExitStack() as stack:
                try:
                    fd = stack.enter_context(device.opened(os.O_RDWR))
                    fcntl.ioctl(fd, _CONFIGURE, config)
                except OSError as e:
                    if e.errno not in (errno.EBUSY, errno.ENXIO):
                        raise
                else:
                    yield OpenLoop(device, fd)
                    return
    raise OSError(errno.EBUSY, "other programs keep taking the free devices")


def keep_attached(loop: OpenLoop) -> None:
    """Keep the file attached without any user, until `detach` is called."""
    fcntl.ioctl(loop.fd, _SET_STATUS64, _INFO.pack(loop.device.setting("sizelimit"), 0))


def detach(fd: int) -> None:
    """Let the kernel free an open device when its last user closes it."""
    fcntl.ioctl(fd, _CLR_FD)


def write_out(fd: int) -> None:
    """Sync an open device and its file system, even one that is detached or being unmounted."""
    fcntl.ioctl(fd, _BLKFLSBUF)
    os.fsync(fd)


def update_capacity(fd: int) -> None:
    """Give an open device the present size of its file."""
    fcntl.ioctl(fd, _SET_CAPACITY)
