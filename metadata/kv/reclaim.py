"""Frees the disk space of values that were deleted or replaced by smaller ones.

To the storage engine, a tombstone is a put, and the size of the value that it hides is unknown. The
replica knows both sizes. This module adds up the differences, and has the store compacted when they
reach the share that `dfs.metadata.store.policy` allows. The row `ndead` keeps the sum, as a u64,
across restarts.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from dfs.errors import DfsError
from dfs.metadata.digests import Op
from dfs.metadata.store.engine import Store

log = logging.getLogger(__name__)

ROW = b"ndead"
MIN_BYTES = 1 << 20  # bytes that are worth a compaction
SAVE_STEP = 1 << 16  # bytes by which the stored sum may be wrong
# seconds between checks, which also lets a series of deletes share one compaction
POLL_INTERVAL = 5.0


class SpaceReclaimer:
    """The dead bytes of a node's KV entries. `spawn` starts a background task."""

    def __init__(
        self, store: Store, spawn: Callable[[Callable[[], Awaitable[None]]], None]
    ) -> None:
        self._store = store
        self._spawn = spawn
        self._watching = False
        self.dead = self._saved()

    def _saved(self) -> int:
        return int.from_bytes(self._store.get(ROW) or b"")

    def ops(self, freed: int) -> list[Op]:
        """The operations to add to a batch that makes `freed` more bytes dead."""
        dead = self.dead + freed
        return [(ROW, dead.to_bytes(8))] if freed and abs(dead - self._saved()) >= SAVE_STEP else []

    def stored(self, freed: int) -> None:
        """Count the bytes of a batch that is in the store."""
        self.dead += freed
        if self.dead >= MIN_BYTES and not self._watching:
            self._watching = True
            self._spawn(self._watch)

    async def _watch(self) -> None:
        while self.dead >= MIN_BYTES:
            await trio.sleep(POLL_INTERVAL)
            dead = self.dead
            try:
                if self._store.is_worth_compacting(dead):
                    await self._store.compact()
                    self.dead -= dead
                    await self._store.batch([(ROW, self.dead.to_bytes(8))], shrinks=True)
            except DfsError as e:
                log.warning("cannot free the space of deleted KV entries yet: %s", str(e))
        self._watching = False
