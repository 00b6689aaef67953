"""Draining: keeping the stray bytes of one session few, by moving them into chunks.

The limit applies to all files together, open or closed. The files with the most stray bytes go
first, because each file needs a chunk of its own. What a session leaves behind is found by
cleaning (`cleaning.py`).

These are the thresholds:

- Above 1 MiB, a writer moves its inline data into chunks.
- Above 8 MiB, it stores further writes in chunks at once.
- When its session ends, it spends up to 3 s on the rest, unless that is less than 32 KiB.
- If a volume has more than 4 MiB, cleaning moves all of it. This covers killed and short-lived
  writers, older releases and existing volumes.

Short overwrites that are spread over thousands of files become very small chunks, as do short
appends by one writer to more than 32,768 files in turn.
"""

import logging

import trio

from dfs.client.data import stray_extents
from dfs.client.data.rewriting.moving import ExtentMover, is_inline
from dfs.client.data.stray_extents import Lengths, StrayExtents, weight
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.volume.ageing import KeyRange
from dfs.volume.items import extent_key

log = logging.getLogger(__name__)

SETTLE = 0.75  # seconds in which a spill takes an extent, if it ever does
PARALLEL = 8  # files
RETRY_DELAY = 10.0  # seconds after a failure
LEFT_BEHIND = 32 << 10  # bytes that do not delay the end of a session
FINISH_TIMEOUT = 3.0  # seconds


class InlineDrainer:
    """Works off the list of one session."""

    def __init__(
        self, session: Session, mover: ExtentMover, strays: StrayExtents, tasks: BackgroundTasks
    ) -> None:
        self._strays = strays
        self._session = session
        self._mover = mover
        self._tasks = tasks
        self._is_scheduled = False
        self._draining = trio.Lock()

    async def finish(self) -> None:
        """Drain for a limited time before the session ends."""
        if self._strays.size <= LEFT_BEHIND:
            return
        with trio.move_on_after(FINISH_TIMEOUT):
            try:
                async with self._draining:
                    self._strays.settle()
                    await self._drain(keep=0)
                await self._session.commit_pending()
            except DfsError as e:
                log.info("small writes stay in the metadata until the volume is cleaned: %s", e)

    def schedule(self) -> None:
        """Drain in the background until the list is within its limit."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._tasks.start_soon(self._run)

    async def _run(self) -> None:
        while self._strays.size > stray_extents.LIMIT:
            self._strays.settle()
            await trio.sleep(SETTLE)
            try:
                async with self._draining:
                    await self._drain(keep=stray_extents.LIMIT // 2)
            except DfsError as e:
                log.info("small writes stay in the metadata for %g s: %s", RETRY_DELAY, e)
                await trio.sleep(RETRY_DELAY)
        self._is_scheduled = False

    async def _drain(self, keep: int) -> None:
        """Move settled extents until at most `keep` bytes of them are left. Raises `DfsError`."""
        files = self._strays.settled()
        due = []
        for ino in sorted(files, key=lambda ino: weight(files[ino])):
            keep -= weight(files[ino])
            if keep < 0:
                due.append(ino)
        failures: list[DfsError] = []

        async def work() -> None:
            while due and not failures:
                ino = due.pop()
                try:
                    await self._drain_file(ino, files[ino])
                except DfsError as e:
                    failures.append(e)

        async with trio.open_nursery() as nursery:
            for _ in range(min(PARALLEL, len(due))):
                nursery.start_soon(work)
        if failures:
            raise failures[0]

    async def _drain_file(self, ino: int, lengths: Lengths) -> None:
        done = await self._mover.move(_key_ranges(ino, lengths), is_inline)
        if done.failure is not None:
            raise done.failure
        self._strays.remove_settled(ino, lengths)


def _key_ranges(ino: int, lengths: Lengths) -> list[KeyRange]:
    """Return disjoint ranges with the extents, and the parts into which writes have cut them."""
    ends: dict[int, int] = {}  # by start
    start = end = -1
    for offset in sorted(lengths):
        if offset > end:
            start = offset
        end = max(end, offset + lengths[offset])
        ends[start] = end
    return [(extent_key(ino, start), extent_key(ino, end)) for start, end in ends.items()]
