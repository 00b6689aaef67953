"""Defragmentation: making aged windows sequential again once their writes have ended.

Compaction leaves a window with scattered overwrites alone until a third of it is new, because more
may follow. A metadata node sees when none do, and names as many such windows as the history and the
disks have room for (`dfs.metadata.sums`). `dfs.volume.ageing` has the rule and its cost.

A writer also needs *credit*, which only its own overwrites earn. A small change to a clone or a
restored backup thus does not make it copy what an earlier writer has aged. A mount that takes
the cluster's place needs no credit, unless its volume is a clone (`look_later`).

With pages of 8 KiB, a window qualifies when about an eighth of it is overwritten, so the budget is
eight bytes for each overwritten byte. Windows with fewer overwrites stay as they are. A window
waits until it has not changed for ten minutes, or until no fragmented window of the volume has
changed for about a minute. A pass takes up to 4,096 windows, one at a time, and rests three times
as long as it works. Passes begin at least five minutes apart.

These rules keep shared data shared:

- A pass skips windows that were copied with `copy_file_range` and still share their overwritten
  pages.
- The mounts that take the cluster's place are exclusive mounts and mounts of encrypted volumes. On
  a clone, they need credit while its source or a sibling exists. A user who is restricted to some
  volumes cannot check that, and needs credit for every clone.
- The cluster leaves clones and their source to their writers, because each would get its own copy.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from dfs.client.data.rewriting.cleaning import ChunkCleaner
from dfs.client.data.rewriting.compaction import Compactor
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.session.session import Session
from dfs.client.volumes.directory_sums import SumsReader
from dfs.errors import DfsError, FsError, Outdated
from dfs.volume.entries import FOREIGN
from dfs.volume.items import MAX_EXTENT

log = logging.getLogger(__name__)

CREDIT = 8  # bytes for each overwritten one
INTERVAL = 60.0  # seconds between two requests
FAILURE_REST = 600.0  # seconds
CLONE_REST = 3600.0  # seconds


class Defragmenter:
    """Defragments the volume of one session."""

    def __init__(
        self, session: Session, compactor: Compactor, cleaner: ChunkCleaner, tasks: BackgroundTasks
    ) -> None:
        self.bytes_copied = 0
        self._session = session
        self._compactor = compactor
        self._cleaner = cleaner
        self._tasks = tasks
        self._sums = SumsReader(session.cluster, session.volume)
        self._earned = 0  # bytes, including those that were copied
        self._is_unlimited = False
        self._is_scheduled = False

    def note_overwritten(self, size: int) -> None:
        """Count bytes that a program has written into the middle of a file."""
        self._earned += CREDIT * size
        self._schedule()

    async def look_later(self, is_clone: Callable[[], Awaitable[bool]]) -> None:
        """Also defragment what earlier writers have aged, on a volume where the cluster cannot.

        Like cleaning, this waits for an overwrite if the volume is shared or was received.
        """
        await trio.sleep(INTERVAL)
        while not self._is_unlimited:
            try:
                self._is_unlimited = not await is_clone()
            except DfsError as e:
                log.info("volume %s may be a clone: %s", self._session.volume.hex(), e)
            if not self._is_unlimited:  # The source of a clone may be deleted later.
                await trio.sleep(CLONE_REST)
        if self._earned or (self._session.exclusive and not self._session.params.get(FOREIGN)):
            self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled and self._has_credit:
            self._is_scheduled = True
            self._tasks.start_soon(self._run)

    @property
    def _has_credit(self) -> bool:
        return self._is_unlimited or self._earned >= self.bytes_copied + MAX_EXTENT

    async def _run(self) -> None:
        """Ask until the writes have ended and no window waits for its turn."""
        may_have_work = True
        while may_have_work and self._has_credit:
            earned = self._earned
            copied = self.bytes_copied
            await trio.sleep(INTERVAL)
            try:
                some_wait = await self.defragment(needs_credit=True)
            except DfsError as e:
                log.info("volume %s is not defragmented now: %s", self._session.volume.hex(), e)
                await trio.sleep(FAILURE_REST)
                some_wait = True
            self._cleaner.note_discarded(self.bytes_copied - copied)
            may_have_work = some_wait or self._earned > earned
        self._is_scheduled = False

    async def defragment(self, *, needs_credit: bool = False) -> bool:
        """Rewrite the windows that are due, and return whether others wait. Raises `DfsError`."""
        aged = await self._sums.read_aged()
        failure = None
        for ino, window in aged.windows:
            if needs_credit and not self._has_credit:
                return True
            try:
                copied = await self._compactor.join_aged(ino, window)
            except (FsError, Outdated) as e:  # One lost chunk must not hold up the other windows.
                failure = e
                await self._session.refresh()  # An outage ends the pass here.
            else:
                self.bytes_copied += copied
        if failure is not None:
            raise failure
        return aged.some_wait
