"""Syncs the small files of a download together, because each sync flushes the disk's cache."""

import logging
import os
from dataclasses import dataclass, field
from math import inf

import trio

from dfs.client.transfer.download.partial_files import make_durable
from dfs.system import linux
from dfs.system.vfs.mountinfo import mounts

log = logging.getLogger(__name__)

MAX_FILES = 64  # of a batch
DESCRIPTORS_PER_FILE = 3  # at most
MIN_FILES = 4  # for a syncfs(2), which also waits for the data of other programs
MAX_SIZE = 1 << 20  # bytes above which a flush costs less than the file's data
PAUSE = 0.02  # seconds without a further file after which a batch is synced
# A syncfs(2) that takes longer, in seconds, is mostly waiting for the data of other programs. Files
# are then synced one by one, for this many times as long.
SLOW_SYNC, ABSTENTION = 0.5, 20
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
        self._avoided_until: dict[int, float] = {}  # the same

    def takes(self, descriptor: int) -> bool:
        """Return whether a complete file may wait for a batch."""
        status = os.fstat(descriptor)
        return 0 < status.st_size <= MAX_SIZE and self._may_sync(status.st_dev)

    def _may_sync(self, device: int) -> bool:
        is_avoided = trio.current_time() < self._avoided_until.get(device, -inf)
        return device in self._devices and not is_avoided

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
                if batch.files >= MIN_FILES and self._may_sync(device):
                    batch.is_synced = await self._timed_sync(device, descriptor)
            finally:
                batch.ended.set()
        await batch.ended.wait()
        await make_durable(descriptor, is_synced=batch.is_synced)

    async def _timed_sync(self, device: int, descriptor: int) -> bool:
        began = trio.current_time()
        is_synced = await _sync_all(descriptor)
        ended = trio.current_time()
        if ended - began > SLOW_SYNC:
            self._avoided_until[device] = ended + ABSTENTION * (ended - began)
        return is_synced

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
