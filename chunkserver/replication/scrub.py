"""The scrubber, which verifies every stored chunk once per scrub period.

Without it, bit rot in a chunk that is never read would be found only when the last replica fails. A
pass goes through the IDs in order, and begins one period after the previous pass began.

The file `scrub` holds the `dfs.base.codec` tuple (version, *`ScrubState`). It is saved every minute
of a pass, so a restart neither repeats nor postpones work.
"""

import math
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from dfs.base.codec import pack, unpack
from dfs.chunkserver.store.segments import SegmentStore
from dfs.cluster.settings import SCRUB_PERIOD
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import Corrupt, DfsError, DiskFull, NotFound, StoreFailed
from dfs.wire.reports.node_status import ScrubStatus

FILE = "scrub"
VERSION = 2
SAVE_EVERY = 60.0  # seconds
RECHECK = 60.0  # seconds until a waiting scrubber notices a new period or a step of the clock
PAGE = 1000  # chunks
BUSY_SHARE = 0.75  # of the period that a pass may take; the rest allows for downtime and growth
CONTENDED_SHARE = 0.1  # of the disk's time that a pass takes while programs use the disk
MAX_READ = 1.0  # seconds; a single longer read has waited for something other than the disk
MAX_BURST = 1.0  # seconds of delay that a pass makes up for by reading faster


class ScrubState(NamedTuple):
    """What survives a restart. Times are nanoseconds of the wall clock."""

    cursor: bytes  # the last ID that this pass has verified; b"" between passes
    began: int  # the current or last pass; 0 before the first
    finished: int  # the last complete pass; before the first, when the state was created
    passes: int  # complete ones


class Scrub(Worker):
    """The worker that verifies all chunks in each pass."""

    name = "scrub"

    def __init__(
        self,
        env: Env,
        store: SegmentStore,
        bad: Callable[[bytes, str], Awaitable[None]],
        *,
        rate: float = 16 << 20,
        interval: float | Callable[[], float] = SCRUB_PERIOD,
        contended: Callable[[], bool] = bool,
    ) -> None:
        """Load the saved state. `bad(id, reason)` handles a corrupt chunk.

        `rate` is the usual rate of a pass, in bytes per second. `interval` is or returns the
        period in seconds. With a period of 0, a pass begins only on request. `contended` says
        whether programs use the disk. The pass then slows down as far as the period allows.
        """
        super().__init__(env, RECHECK)
        self._store = store
        self._bad = bad
        self._min_rate = rate
        self._contended = contended
        self._last_read = 0.0  # seconds that the previous verification took
        self.period = interval if callable(interval) else lambda: interval
        self.verified = 0  # bytes
        self.found = 0  # bad copies
        self._pass = self._load()

    def age(self) -> float:
        """Seconds since the last complete pass ended, or since the first one became due."""
        return max(0, self._env.clock.time_ns() - self._pass.finished) / 1e9

    def share_done(self) -> float:
        """The verified share of the current pass. IDs are hashes, so the cursor tells it."""
        return int.from_bytes(self._pass.cursor[:2], "big") / 65536

    def fields(self) -> ScrubStatus:
        """The field `scrub` of `node.status`."""
        return {
            "period": self.period(),
            "age": self.age(),
            "passes": self._pass.passes,
            "fraction": self.share_done(),
        }

    def postponed(self) -> float:
        """See `Worker`."""
        if not (period := self.period()):
            return math.inf
        state = self._pass
        now = self._env.clock.time_ns()
        if state.cursor or not state.passes or not state.began <= state.finished <= now:
            return 0.0  # a pass was interrupted, or the clock was set back
        return max(0.0, period - (now - state.began) / 1e9)

    async def run_once(self) -> int:
        """Verify everything from the saved cursor to the end; returns the chunks looked at."""
        clock = self._env.clock
        if not (self._pass.cursor and self._pass.began):
            self._pass = self._pass._replace(began=clock.time_ns())
        await self._env.disk.run(self._save)
        saved = ready = clock.monotonic()
        looked = 0
        while page := self._store.index.after(self._pass.cursor, PAGE):
            for chunk_id, entry in page:
                began = clock.monotonic()
                looked += await self._verify(chunk_id)
                self._pass = self._pass._replace(cursor=chunk_id)
                self.fraction = self.share_done()
                self._report(f"{100 * self.fraction:.0f} % of this pass")
                now = clock.monotonic()
                ready = max(ready, now - MAX_BURST) + self._allot(entry.stored, now - began)
                await trio.sleep(max(0.0, ready - now))
                if now - saved > SAVE_EVERY:
                    await self._env.disk.run(self._save)
                    saved = now
                await self._wait_resumed()
        self._pass = ScrubState(b"", self._pass.began, clock.time_ns(), self._pass.passes + 1)
        await self._env.disk.run(self._save)
        self._report("pass finished")
        return looked

    async def _verify(self, chunk_id: bytes) -> bool:
        """Verify one chunk; False if it was deleted meanwhile."""
        try:
            size = await self._store.check(chunk_id)
        except NotFound:
            return False
        except Corrupt as e:
            self.found += 1
            await self._bad(chunk_id, f"scrub: {e}")
        else:
            self.verified += size
            self.did(1, size)
        return True

    def _allot(self, size: int, took: float) -> float:
        """The seconds of the pass for a chunk whose verification `took` so many of them."""
        seconds = size / self._min_rate
        at_disk = min(took, max(MAX_READ, self._last_read))  # Two long reads show a slow disk.
        self._last_read = took
        if self._contended():
            seconds = max(seconds, at_disk / CONTENDED_SHARE)
        whole_pass = BUSY_SHARE * (self.period() or SCRUB_PERIOD)
        return min(seconds, whole_pass * size / max(1, self._store.index.stored_bytes))

    def _report(self, position: str) -> None:
        self.progress = f"{position}, {self.found} corrupt replicas found"

    def _load(self) -> ScrubState:
        fresh = ScrubState(b"", 0, self._env.clock.time_ns(), 0)
        try:
            file = self._env.disk.open(FILE)
            try:
                saved = unpack(file.pread(4096, 0))
            finally:
                file.close()
        except NotFound:
            return fresh
        except DfsError:
            saved = None
        match saved:
            case (2, bytes(cursor), int(began), int(finished), int(passes)):
                return ScrubState(cursor, began, finished, passes)
            case (1, bytes(cursor)):  # COMPAT(0.2)
                return fresh._replace(cursor=cursor)
        self.last_error = "the saved position is unreadable, so a pass starts at the beginning"
        return fresh

    def _save(self) -> None:
        try:
            self._env.disk.write_atomic(FILE, pack((VERSION, *self._pass)))
        except (DiskFull, StoreFailed) as e:  # verifying is still useful
            self.last_error = f"cannot save the position: {e}"
