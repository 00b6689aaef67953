"""Background uploads of chunks. They overlap with further writes, and commits wait for them."""

import errno
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import NamedTuple

import trio

from dfs.base.disk_limits import LAST_WRITES_SHARE
from dfs.client.chunks.renewal import renew_chunks
from dfs.client.chunks.store import ChunkStore, PreparedChunk, prepare_chunk, sync_chunks
from dfs.client.chunks.waiting import without_waiting
from dfs.client.data.quotas.quota import SPACE_TIMEOUT, Quota
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.data.writing.writebuffer import ChunkUpload
from dfs.client.posix.attributes import fs_error
from dfs.client.scheduler.demand import SMALL, Urgency, call_began, current_demand, transferring
from dfs.client.scheduler.lane import Lane
from dfs.client.session.session import Session
from dfs.errors import DfsError, DiskFull, NoQuorum

# Writers may be this far ahead of the link. That is what `close` and an unlock have to wait for.
BACKLOG_TIME = 1.0  # seconds
MIN_BACKLOG, MAX_BACKLOG = 8 << 20, 32 << 20  # bytes; the link needs a second chunk to stay busy
MAX_OVERTAKING = 1 << 20  # bytes; see `ChunkUploader._may_overtake`
SAME_ATTEMPT = 1.0  # seconds by which an upload may precede a call and still count as its attempt
# The seconds of `ChunkUploader.is_progressing`.
FIRST_BYTES = 0.5  # in which even the kernel of a hung server accepts data
MOVED_LATELY = 3.0
FAILED_LATELY = 10.0
RENEW = (
    6 * 3600.0
)  # seconds after which an uncommitted chunk is put again; leaders accept twice that


class _RunningUpload(NamedTuple):
    began: float
    called: float  # when the call began that has started it
    done: trio.Event


class ChunkUploader:
    """Runs the chunk uploads of one client. The scheduler's `lane` decides when each is sent."""

    def __init__(
        self, session: Session, chunks: ChunkStore, quota: Quota, tasks: BackgroundTasks, lane: Lane
    ) -> None:
        self.bytes = 0  # in running uploads, including data that has been overwritten since
        self.refusals = 0  # requests that have met full disks
        self.backlog_limit = lane.bytes_in(BACKLOG_TIME, MIN_BACKLOG, MAX_BACKLOG)  # for `bytes`
        self._session = session
        self.chunks = chunks
        self._quota = quota
        self._tasks = tasks
        self._clock = session.cluster.clock
        self._running: dict[ChunkUpload, _RunningUpload] = {}  # oldest first
        self._lane = lane
        self._started = trio.lowlevel.ParkingLot()
        self._ended = trio.lowlevel.ParkingLot()
        self._failed_at = -inf
        self._overtaking = 0  # bytes
        session.set_chunk_renewer(self._renew)

    def __len__(self) -> int:
        return len(self._running)

    @property
    def rate(self) -> float:
        """The bytes a second that the link carries, or 0 until that is measured."""
        return self._lane.rate

    def start(
        self, upload: ChunkUpload, *, durable: bool = False, may_overtake: bool = True
    ) -> None:
        """Start an upload. A failure is kept in `upload.error` for the commit that needs it.

        `may_overtake` is False for data for which no `fsync` can come to wait.
        """
        upload.error = None
        self._running[upload] = _RunningUpload(trio.current_time(), call_began(), trio.Event())
        if self._started:
            self._started.unpark_all()
        self.bytes += upload.length
        if durable and may_overtake and self._may_overtake(upload):
            self._overtaking += upload.length
            self._tasks.start_soon(self._upload_urgently, upload)
        else:
            self._tasks.start_soon(self._upload, upload, durable)

    def _may_overtake(self, upload: ChunkUpload) -> bool:
        """Whether to make the only chunk of a commit urgent, although no `fsync` waits for it yet.

        An `fsync` often finds the commit under way, because the data's age or a change of times has
        started it. By then, the chunk could no longer leave the queue of a bulk connection. Only a
        few bytes overtake at a time, so that a copy of many files remains bulk data.
        """
        is_bulk = upload.length >= SMALL and current_demand() is None
        return is_bulk and upload.length <= MAX_OVERTAKING and self._overtaking < MAX_OVERTAKING

    async def _upload_urgently(self, upload: ChunkUpload) -> None:
        try:
            with transferring(Urgency.URGENT):
                await self._upload(upload, durable=True)
        finally:
            self._overtaking -= upload.length

    async def _upload(self, upload: ChunkUpload, durable: bool) -> None:
        try:
            began = self._clock.elapsed_ns()
            upload.generation = self._session.generation
            prepared = await prepare_chunk(self.chunks, upload.pieces, paged=self._is_paged(upload))
            upload.share_memory(prepared)
            upload.gc_epoch = await self.put(prepared, durable=durable) or began
            upload.chunk_id = prepared.chunk_id
            upload.encoded = prepared.buffers
        except DfsError as e:
            upload.error = e
            self._failed_at = trio.current_time()
        except BaseException:  # the client is shutting down; no commit may reference this chunk
            upload.error = fs_error(errno.EIO, "the client has shut down")
            raise
        finally:
            self.bytes -= upload.length
            self._running.pop(upload).done.set()
            ahead = self._lane.bytes_in(BACKLOG_TIME, MIN_BACKLOG, MAX_BACKLOG)
            self.backlog_limit = min(ahead + self._lane.relay_window, MAX_BACKLOG)
            if self._ended:
                self._ended.unpark_all()

    def _is_paged(self, upload: ChunkUpload) -> bool:
        """Whether the data will probably be read at random, as that of a database is."""
        session = self._session
        return (upload.in_place or session.exclusive) and session.allows_format_6

    async def put(self, prepared: PreparedChunk, *, durable: bool) -> int:
        """Put a chunk and return its GC epoch. Retries while space is being freed."""
        least = self._session.min_gc_epoch
        put = partial(self.chunks.put_prepared, prepared, durable=durable, least=least)
        return await self._retry_for_space(put)

    async def _retry_for_space[T](self, request: Callable[[], Awaitable[T]]) -> T:
        deadline = trio.current_time() + SPACE_TIMEOUT
        while True:
            try:
                return await request()
            except DiskFull as e:
                self.refusals += 1
                is_ending = LAST_WRITES_SHARE in self.chunks.reserve_shares
                # A server that is down counts as having space, so the retries need a deadline.
                if is_ending or not self._quota.may_wait(deadline):
                    raise
                if e.details:  # the servers have space, but this user must wait so many seconds
                    await trio.sleep(e.details[0])
                elif not await self._quota.wait_after_disk_full():
                    raise

    async def _renew(self, chunks: Mapping[bytes, int]) -> int:
        least = self._session.min_gc_epoch
        # The commit task must go on while only the chunkservers are away, or it misses recalls.
        return await renew_chunks(
            without_waiting(self.chunks),
            self._clock,
            chunks,
            least=least,
            retained=self._session.retained_chunks(),
        )

    async def wait_below(self, size: int) -> None:
        """Wait until at most `size` bytes are being uploaded, or an upload fails.

        In an outage, the retries of other files would otherwise keep the caller here for ever.
        """
        failed_at = self._failed_at
        while self.bytes > size and self._failed_at == failed_at:
            await self._ended.park()

    def ends(self) -> list[trio.Event]:
        """The ends of the uploads that are running now, from the oldest one on."""
        return [running.done for running in self._running.values()]

    async def wait_running(self) -> None:
        """Wait until an upload starts, unless one is running."""
        if not self._running:
            await self._started.park()

    def is_progressing(self) -> bool:
        """Whether uploads take long although their bytes move, so that timeouts should pause.

        Without a quorum, each new attempt still moves bytes to the remaining servers. That does
        not count, or a wait would outlast any outage.
        """
        oldest = next(iter(self._running.values()), None)
        now = trio.current_time()
        if oldest is None or now < self._failed_at + FAILED_LATELY or self._session.in_outage:
            return False
        return self._lane.moved_at > max(oldest.began + FIRST_BYTES, now - MOVED_LATELY)

    async def wait_durable(self, uploads: Sequence[ChunkUpload]) -> int:
        """Wait until a commit may reference these chunks, and return their oldest GC epoch.

        An upload that has failed or is too old is repeated once. Raises the first upload error.
        """
        least = max(self._clock.elapsed_ns() - int(RENEW * 1e9), self._session.min_gc_epoch)
        for upload in uploads:
            # A new session cannot tell how old the chunks of an earlier one are.
            old = upload.gc_epoch < least or upload.generation != self._session.generation
            if (upload.error is not None or old) and upload not in self._running:
                self.start(upload)
        since = call_began() - SAME_ATTEMPT
        earlier = [u for u in uploads if u in self._running and self._running[u].called < since]
        for upload in earlier:
            await self._wait_for(upload)
            if isinstance(upload.error, NoQuorum):  # Its outage may have ended before this call.
                self.start(upload)
        for upload in uploads:
            await self._wait_for(upload)
            if isinstance(upload.error, NoQuorum):  # Younger uploads would fail only later.
                raise upload.error
        for upload in uploads:
            if upload.error is not None:
                raise upload.error
        sync = partial(sync_chunks, self.chunks, [upload.chunk_id for upload in uploads])
        await self._retry_for_space(sync)  # It may put chunks again.
        return min(upload.gc_epoch for upload in uploads)

    async def _wait_for(self, upload: ChunkUpload) -> None:
        if (running := self._running.get(upload)) is not None:
            await running.done.wait()
