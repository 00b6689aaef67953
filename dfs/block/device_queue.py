"""Keeps the kernel from queueing a copy's writes in front of those of a commit."""

import errno
import logging

from dfs.system.vfs import pathcheck
from dfs.system.vfs.loop import LoopDevice

log = logging.getLogger(__name__)

# Upper limits for the device's queue. The mount process lets small writes overtake large ones
# (`dfs.fuse.image.pace`), so none may wait behind a copy in the kernel. FUSE passes on at most 64
# requests at once. A full queue admits new ones only after an eighth of it has been served, which
# is 2 MiB here. Write-back throttling would make all buffered writes wait in one line.
QUEUE_SETTINGS = {"nr_requests": 32, "max_sectors_kb": 512, "wbt_lat_usec": 0}


def shorten_queue(device: LoopDevice) -> None:
    """Apply `QUEUE_SETTINGS`. The kernel first waits for the requests that are in flight."""
    for name, value in QUEUE_SETTINGS.items():
        setting = device.sysfs / "queue" / name
        try:
            if pathcheck.exists(setting) and int(setting.read_text()) > value:
                setting.write_text(str(value))
        except OSError as e:
            if e.errno != errno.EINVAL:  # The kernel has no such throttle for this device.
                log.warning(
                    "%s cannot be set (%s), so a large write can delay the syncs of other"
                    " programs: make /sys writable for the mount",
                    setting,
                    e.strerror,
                )
