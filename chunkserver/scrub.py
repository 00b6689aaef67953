"""The scrubber, which slowly and continuously verifies every stored chunk.

Without it, bit rot in a chunk that is never read would be found only when the last replica fails. A
pass goes through the IDs in order. The position is saved every minute, so a restart resumes it.
"""

from collections.abc import Awaitable, Callable

import trio

from dfs.base.codec import pack, unpack
from dfs.chunkserver.segments import SegmentStore
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import Corrupt, DiskFull, NotFound, RemoteProtocolError

FILE = "scrub"
VERSION = 1
SAVE_EVERY = 60.0
PAGE = 1000  # chunks


class Scrub(Worker):
    """The worker that verifies all chunks in each pass, at `rate` bytes per second."""

    name = "scrub"

    def __init__(
        self,
        env: Env,
        store: SegmentStore,
        bad: Callable[[bytes, str], Awaitable[None]],
        *,
        rate: float = 16 << 20,
        interval: float = 24 * 3600.0,
    ) -> None:
        """Pause `interval` seconds between passes. `bad(id, reason)` handles a corrupt chunk."""
        super().__init__(env, interval, first=60.0)
        self._store = store
        self._bad = bad
        self._rate = rate
        self.verified = 0  # bytes
        self.found = 0  # bad copies

    async def run_once(self) -> int:
        """Verify everything from the saved cursor to the end; returns the chunks looked at."""
        cursor = await self._env.disk.run(self._load)
        saved = self._env.clock.monotonic()
        looked = 0
        while page := self._store.index.after(cursor, PAGE):
            for chunk_id, entry in page:
                try:
                    self.verified += await self._store.check(chunk_id)
                except NotFound:
                    continue  # deleted since the page was made
                except Corrupt as e:
                    self.found += 1
                    await self._bad(chunk_id, f"scrub: {e}")
                looked += 1
                await trio.sleep(entry.stored / self._rate)
            cursor = page[-1][0]
            share = int.from_bytes(cursor[:2], "big") / 655.36
            self.progress = f"{share:.0f} % of this pass, {self.found} corrupt replicas found"
            if self._env.clock.monotonic() - saved > SAVE_EVERY:
                await self._env.disk.run(self._save, cursor)
                saved = self._env.clock.monotonic()
        await self._env.disk.run(self._save, b"")
        self.progress = f"pass finished, {self.found} corrupt replicas found"
        return looked

    def _load(self) -> bytes:
        try:
            file = self._env.disk.open(FILE)
        except NotFound:
            return b""
        try:
            version, cursor = unpack(file.pread(4096, 0))
        except (RemoteProtocolError, ValueError, TypeError):
            self.last_error = "the saved cursor is unreadable; this pass starts at the beginning"
            return b""
        finally:
            file.close()
        return cursor if version == VERSION and isinstance(cursor, bytes) else b""

    def _save(self, cursor: bytes) -> None:
        try:
            self._env.disk.write_atomic(FILE, pack((VERSION, cursor)))
        except DiskFull as e:
            self.last_error = f"cannot save the cursor: {e}"
