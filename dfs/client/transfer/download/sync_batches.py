"""Syncs the small files of a download together, because each sync flushes the disk's cache."""

import logging
import os
from dataclasses import dataclass, field

import trio

from dfs.client.transfer.download.partial_files import make_durable
from dfs.system import linux
from dfs.system.vfs.mountinfo import mounts

log = logging.getLogger(__name__)

MAX_FILES = 64  # of a batch; each holds up to three descriptors
MIN_FILES = 4  # for a syncfs(2), which also waits for the data of other programs
MAX_SIZE = 1 << 20  # bytes above which a flush costs less than the file's data
PAUSE = 0.02  # seconds without a further file after which a batch is synced
# On other file systems, such as FUSE, syncfs(2) may succeed without any effect.
_KINDS = frozenset({"btrfs", "ext3", "ext4", "f2fs", "xfs"})


@dataclass(slots=True)
class _Batch:
    gathering: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)
    files: int = 0
    is_synced: bool = False


class SyncBatches:
    """The first file of a batch waits for further ones, and then syncs their file system."""

    def __init__(self) -> None:
        self._devices = {
            os.makedev(*map(int, mount.device.split(":")))
            for mount in mounts()
            if mount.kind in _KINDS
        }
        self._open: dict[int, _Batch] = {}  # by device

    def takes(self, descriptor: int) -> bool:
        """Return whether a complete file may wait for a batch."""
        status = os.fstat(descriptor)
        return 0 < status.st_size <= MAX_SIZE and status.st_dev in self._devices

    async def make_durable(self, descriptor: int) -> None:
        """Like `partial_files.make_durable`, for a file that this object `takes`."""
        device = os.fstat(descriptor).st_dev
        is_first = device not in self._open
        batch = self._open.setdefault(device, _Batch())
        batch.files += 1
        batch.gathering.deadline = trio.current_time() + PAUSE
        if batch.files == MAX_FILES:
            del self._open[device]
            batch.gathering.cancel()
        if is_first:
            try:
                await self._gather(device, batch)
                batch.is_synced = batch.files >= MIN_FILES and await _sync_all(descriptor)
            finally:
                batch.ended.set()
        await batch.ended.wait()
        await make_durable(descriptor, is_synced=batch.is_synced)

    async def _gather(self, device: int, batch: _Batch) -> None:
        try:
            with batch.gathering:
                await trio.sleep_forever()
        finally:
            if self._open.get(device) is batch:
                del self._open[device]


async def _sync_all(descriptor: int) -> bool:
    try:
        await trio.to_thread.run_sync(linux.syncfs, descriptor)
    except OSError as e:  # The error may be that of any file, so each one finds out for itself.
        log.debug("the file system cannot be synced as a whole: %s", e)
        return False
    return True
