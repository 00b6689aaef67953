"""The disk of a machine: an ext4 file system on a loop device."""

import contextlib
import fcntl
import os
import re
import struct
from pathlib import Path

import pytest

from tests.support.plugins.needs import require
from tests.support.rig.commands import run
from tests.support.rig.faults import Faults

BLKIO = Path("/sys/fs/cgroup/blkio")
EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = struct.pack("I", 2)
LOWEST_RATE = 2  # bytes per second, at which one block takes half an hour


class Disk:
    """A file system at `path`, in a sparse image beside it."""

    def __init__(self, path, size):
        self.path = path
        self._image = path.with_suffix(".img")
        self._size = size
        self._device = None  # MAJOR:MINOR while the disk is attached
        self._limits = Faults(self._set_limits)

    def format(self):
        require("loop", "losetup", "mkfs.ext4")
        self.path.mkdir(parents=True)
        with self._image.open("xb") as image:
            image.truncate(self._size)
        lazily = "lazy_itable_init,lazy_journal_init"
        run("mkfs.ext4", "-q", "-m0", "-b4096", "-E", lazily, self._image)

    def attach(self):
        """Mount the disk. With direct I/O, the host does not cache its blocks a second time."""
        loop = run("losetup", "--find", "--show", "--direct-io=on", self._image).stdout.strip()
        try:
            run("mount", "-t", "ext4", "-o", "noinit_itable", loop, self.path)
        finally:
            run("losetup", "--detach", loop)  # takes effect at the unmount
        device = self.path.stat().st_dev
        self._device = f"{os.major(device)}:{os.minor(device)}"

    def lose_power(self):
        """End the disk's faults, and unmount it without writing what has not been synced."""
        if self._device is None:
            return
        self.heal()  # the next user of the loop device would inherit the limits
        with _opened(self.path) as top:
            fcntl.ioctl(top, EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH)
        run("umount", "--lazy", self.path)
        self._device = None

    def remove(self):
        self.lose_power()
        self._image.unlink(missing_ok=True)

    def drop_caches(self):
        """Sync the disk, and drop the cached pages of its files."""
        run("sync", "--file-system", self.path)
        for directory, _, names in os.walk(self.path):
            for path in filter(Path.is_file, (Path(directory, name) for name in names)):
                # A daemon may delete the file in the meantime.
                with contextlib.suppress(FileNotFoundError), _opened(path) as file:
                    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)

    def limit(self, iops=0, bytes_per_second=0):
        """Limit reads and writes, each by itself. Where limits overlap, the lowest one applies."""
        if not os.access(BLKIO, os.W_OK):
            pytest.skip(f"needs the blkio controller of cgroup v1, writable at {BLKIO}")
        assert self._device, f"{self.path} has no power: call `power_on` first"
        return self._limits.add({"iops": iops, "bps": bytes_per_second})

    def hang(self):
        """Block reads and writes in the kernel. Cached pages stay readable."""
        return self.limit(bytes_per_second=LOWEST_RATE)

    def heal(self):
        """End all faults of the disk."""
        self._limits.clear()

    def _set_limits(self, limits):
        """Limit this device for our processes, and for the kernel's writeback in the root group."""
        own = re.search(r":blkio:/(.*)", Path("/proc/self/cgroup").read_text())[1]
        # A container may have its own group mounted as the root.
        for group in filter(Path.is_dir, {BLKIO, BLKIO / own}):
            for unit in ("iops", "bps"):
                lowest = min((limit[unit] for limit in limits if limit[unit]), default=0)
                for direction in ("read", "write"):
                    setting = group / f"blkio.throttle.{direction}_{unit}_device"
                    setting.write_text(f"{self._device} {lowest}")


@contextlib.contextmanager
def _opened(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
