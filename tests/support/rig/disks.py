"""The disk of a machine: an ext4 or XFS file system on a loop device."""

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
SHUTDOWN = 0x8004587D  # the ioctl of both ext4 and XFS
NO_LOG_FLUSH = struct.pack("I", 2)
LOWEST_RATE = 2  # bytes per second, at which one block takes half an hour
FORMAT_OPTIONS = {"ext4": ("-m0", "-b4096", "-E", "lazy_itable_init,lazy_journal_init"), "xfs": ()}
# After a power cut, another mount namespace may still hold the dead file system with its UUID.
MOUNT_OPTIONS = {"ext4": "noinit_itable", "xfs": "nouuid"}


class Disk:
    """A file system at `path`, in a sparse image beside it."""

    def __init__(self, path, size, file_system="ext4"):
        self.path = path
        self._image = path.with_suffix(".img")
        self._saved_image = path.with_suffix(".saved")
        self._size = size
        self._file_system = file_system
        self._device = None  # MAJOR:MINOR while the disk is attached
        self._limits = Faults(self._set_limits)

    def format(self):
        require("loop", "losetup", f"mkfs.{self._file_system}")
        self.path.mkdir(parents=True)
        with self._image.open("xb") as image:
            image.truncate(self._size)
        run(f"mkfs.{self._file_system}", "-q", *FORMAT_OPTIONS[self._file_system], self._image)

    def attach(self):
        """Mount the disk. With direct I/O, the host does not cache its blocks a second time."""
        loop = run("losetup", "--find", "--show", "--direct-io=on", self._image).stdout.strip()
        try:
            options = MOUNT_OPTIONS[self._file_system]
            run("mount", "-t", self._file_system, "-o", options, loop, self.path)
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
            fcntl.ioctl(top, SHUTDOWN, NO_LOG_FLUSH)
        run("umount", "--lazy", self.path)
        self._device = None

    def remove(self):
        self.lose_power()
        self._image.unlink(missing_ok=True)
        self._saved_image.unlink(missing_ok=True)

    def save_image(self):
        """Copy the running disk, like a snapshot of a virtual machine."""
        assert self._device, f"{self.path} has no power: call `power_on` first"
        run("fsfreeze", "--freeze", self.path)
        try:
            run("cp", "--sparse=always", self._image, self._saved_image)
        finally:
            run("fsfreeze", "--unfreeze", self.path)

    def revert(self):
        """Replace the disk with the copy that `save_image` has made."""
        assert not self._device, f"{self.path} is in use: call `power_off` first"
        self._saved_image.replace(self._image)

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
