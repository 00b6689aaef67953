"""Waiting for space below an image, whose file system would take ENOSPC for a broken disk.

A file system has to write its journal before it discards the blocks of a deleted file. If all
writes waited, a deletion could never free space. While the cluster is full, an image may therefore
write an *allowance* into the reserve of the disks, and its discards replenish that allowance. The
chunkservers limit what all images together take from their reserve.
"""

import logging
from math import inf

import trio

from dfs.base.disk_limits import IMAGE_SHARE
from dfs.client.chunks.store import using_reserve
from dfs.client.filesystem import FileSystem

log = logging.getLogger(__name__)

ALLOWANCE = 32 << 20  # bytes; enough for the journal entries of tens of thousands of deletions
RETRY_DELAY = 0.5  # seconds between the attempts of a request that has found no space
WARN_EVERY = 60.0  # seconds


class ImageSpace:
    """Decides which writes to an image go ahead in a full cluster, and paces the others."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self._quota = fs.quota
        self._allowance = ALLOWANCE
        self._next_warning = -inf

    @property
    def shortage(self) -> str:
        """Why the cluster is full, or ""."""
        return self._quota.full or self._quota.full_of_data

    def admit_nowait(self, length: int) -> bool:
        """Return whether a write may go ahead, and charge it to the allowance if necessary."""
        if not self.shortage:
            return True
        if length > self._allowance:
            return False
        self._allowance -= length
        return True

    def note_discard(self, length: int) -> None:
        """Replenish the allowance, so that a long deletion can finish."""
        self._allowance = min(ALLOWANCE, self._allowance + length)

    async def wait(self) -> bool:
        """Pause before the next attempt of a request. Returns False if the mount is ending."""
        if not self._quota.may_wait(deadline=inf):
            return False
        if trio.current_time() >= self._next_warning:
            self._next_warning = trio.current_time() + WARN_EVERY
            reason = self.shortage or self._fs.session.disk_full_reason or "a disk is full"
            log.warning("the block volume waits for space: %s", reason)
        await trio.sleep(RETRY_DELAY)
        return True

    async def run(self) -> None:
        """Open the reserve of the disks while the cluster is full, until cancelled."""
        while True:
            while not self.shortage:
                await self._quota.wait_for_change()
            with using_reserve(self._fs.chunk_store, IMAGE_SHARE):
                while self.shortage:
                    await self._quota.wait_for_change()
            self._allowance = ALLOWANCE
