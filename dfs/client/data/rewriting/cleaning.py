"""Cleaning: copying the live parts of mostly dead chunks, and stray inline bytes, into new chunks.

`dfs.volume.dead_space` and `dfs.volume.ageing` have the rules. A metadata node knows how much of
each chunk is in use (`dfs.metadata.sums`), and names the chunks and the places to visit. A client
asks it only when it has itself overwritten or removed enough data to make cleaning due.

An exclusive mount keeps the cluster's cleaning out, so it also asks once without such a change. It
does not do so on a received volume, where the next stream would then find local changes.
"""

import logging

import trio

from dfs.client.data.rewriting.moving import ExtentMover, MoveOutcome, is_inline
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.session.session import Session
from dfs.client.volumes.directory_sums import SumsReader
from dfs.errors import DfsError, DiskFull
from dfs.volume import items
from dfs.volume.dead_space import ALLOWANCE, ID_PREFIX, DataSpace
from dfs.volume.entries import FOREIGN
from dfs.wire.methods.sums_rpc import WastefulReply

log = logging.getLogger(__name__)

FIRST_MARGIN = ALLOWANCE // 2  # bytes; see `DataSpace.margin`
MIN_MARGIN = 4 << 20
_STILL_DUE = -1  # a margin that is exceeded even if nothing more is discarded
MAX_PASSES = 8  # in one call
REST_FACTOR = 4.0  # the pause between two requests for sums, relative to their duration
FAILURE_REST, MAX_FAILURE_REST = 30.0, 3600.0  # seconds; the rest doubles with each failure
FIRST_LOOK = 60.0  # seconds after which a mount looks at what earlier writers have left
RECENT = 120.0  # seconds; the age of the sums from which `finish` decides
FINISH_TIMEOUT = 10.0  # seconds
_ALL_KEYS = b"", b"\xff" * items.GROUP_SIZE


class ChunkCleaner:
    """Cleans the volume of one session."""

    def __init__(self, session: Session, mover: ExtentMover, tasks: BackgroundTasks) -> None:
        self.bytes_copied = 0
        self._session = session
        self._mover = mover
        self._tasks = tasks
        self._sums = SumsReader(session.cluster, session.volume)
        self._discarded = 0  # bytes, since the last request for sums began
        self._margin = FIRST_MARGIN  # cleaning may be due once `_discarded` exceeds it
        self._is_scheduled = False
        self._cleaning = trio.Lock()
        self._asking_took = 0.0  # seconds

    def note_discarded(self, size: int) -> None:
        """Count data that this client overwrites or removes, and clean if that may be due."""
        self._discarded += size
        if self._discarded > self._margin and not self._is_scheduled:
            self._is_scheduled = True
            self._tasks.start_soon(self._run)

    async def look_later(self) -> None:
        """Clean what earlier writers have left. The cluster cannot do so for every volume."""
        await trio.sleep(FIRST_LOOK)
        if self._session.exclusive and not self._session.params.get(FOREIGN):
            self._margin = _STILL_DUE
        else:
            self._margin = min(self._margin, 0)  # One discarded byte is now enough.
        self.note_discarded(0)

    async def finish(self) -> None:
        """Clean for a limited time before the session ends.

        The cluster cannot clean an encrypted volume later, because only clients have its key.
        """
        with trio.move_on_after(FINISH_TIMEOUT):
            if self._cleaning.locked() or await self._may_be_due():
                await self._try_clean()

    async def _may_be_due(self) -> bool:
        """Decide from the sums that a node already has. The request makes it keep them."""
        try:
            answer = await self._sums.read((), max_age=RECENT, wait=0.0)
        except DfsError as e:
            log.debug("the dead space of volume %s is unknown: %s", self._session.volume.hex(), e)
            return False
        return self._discarded > max(0, (answer.space or DataSpace()).margin)

    async def _run(self) -> None:
        failure_rest = FAILURE_REST
        try:
            while self._discarded > self._margin:
                while not await self._try_clean():
                    await trio.sleep(failure_rest)
                    failure_rest = min(2 * failure_rest, MAX_FAILURE_REST)
                await trio.sleep(REST_FACTOR * self._asking_took)
        finally:
            self._is_scheduled = False

    async def _try_clean(self) -> bool:
        try:
            await self.clean()
        except DfsError as e:
            log.info(
                "the dead space of volume %s is not freed now: %s", self._session.volume.hex(), e
            )
            return False
        return True

    async def clean(self, *, takes_leases: bool = False) -> None:
        """Free dead space and move stray bytes, if that is due. Raises `DfsError`.

        Files under another session's write lease are left to it, unless this one `takes_leases`.
        """
        async with self._cleaning:
            for _ in range(MAX_PASSES):
                if not await self._pass(await self._ask(), takes_leases):
                    return
            self._margin = _STILL_DUE  # Writers make dead space as fast as it is freed.

    async def _ask(self) -> WastefulReply:
        """Return what is to be cleaned, and start counting to a new margin."""
        self._discarded = 0
        self._margin = max(self._margin, MIN_MARGIN)
        began = trio.current_time()
        await self._session.commit_pending()
        space, due = await self._sums.read_wasteful()
        self._asking_took = trio.current_time() - began
        self._margin = max(space.margin, MIN_MARGIN)
        return due

    async def _pass(self, due: WastefulReply, takes_leases: bool) -> bool:
        """Return whether anything was copied. If not, raise the error of a skipped file."""
        wasteful = set(due.prefixes)
        ranges = [place.key_range for place in due.places or ()]
        if wasteful and due.places is None:  # COMPAT(0.5): its nodes name no places.
            ranges = [_ALL_KEYS]
        dead = await self._mover.move(
            ranges,
            lambda extent: extent.chunk_id[:ID_PREFIX] in wasteful,
            takes_leases=takes_leases,
            frees_chunks=True,
        )
        self.bytes_copied += dead.copied
        ranges = [place.key_range for place in due.stray or ()]
        try:
            stray = await self._mover.move(ranges, is_inline, takes_leases=takes_leases)
        except DiskFull as e:  # The rest after a failure would delay the passes that free space.
            log.info("small writes stay in the metadata until the next cleaning: %s", e)
            stray = MoveOutcome()
        self.bytes_copied += stray.copied
        if dead.copied or stray.copied:
            return True
        if failure := dead.failure or stray.failure:
            raise failure
        return False
