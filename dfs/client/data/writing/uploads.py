"""Background uploads of chunks. They overlap with further writes, and commits wait for them."""

import errno
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

import trio

from dfs.base.disk_limits import LAST_WRITES_SHARE
from dfs.client.chunks.renewal import renew_chunks
from dfs.client.chunks.store import ChunkStore, PreparedChunk
from dfs.client.chunks.waiting import without_waiting
from dfs.client.data.quotas.quota import SPACE_TIMEOUT, Quota
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.data.writing.writebuffer import ChunkUpload
from dfs.client.posix.attributes import fs_error
from dfs.client.session.session import Session
from dfs.errors import DfsError, DiskFull

T = TypeVar("T")
SLOTS = 4  # concurrent uploads, at least
SENDING = 2  # uploads that can be on the network while every thread prepares another
RENEW = (
    6 * 3600.0
)  # seconds after which an uncommitted chunk is put again; leaders accept twice that


class ChunkUploader:
    """Runs the chunk uploads of one client."""

    def __init__(
        self, session: Session, chunks: ChunkStore, quota: Quota, tasks: BackgroundTasks
    ) -> None:
        self.bytes = 0  # in running uploads, including data that has been overwritten since
        self._session = session
        self._chunks = chunks
        self._quota = quota
        self._tasks = tasks
        self._clock = session.cluster.clock
        self._running: dict[ChunkUpload, trio.Event] = {}  # oldest first
        self._slots = trio.Semaphore(max(SLOTS, chunks.threads + SENDING))
        session.set_chunk_renewer(self._renew)

    def __len__(self) -> int:
        return len(self._running)

    def start(self, upload: ChunkUpload, *, durable: bool = False) -> None:
        """Start an upload. A failure is kept in `upload.error` for the commit that needs it."""
        upload.error = None
        self._running[upload] = trio.Event()
        self.bytes += upload.length
        self._tasks.start_soon(self._upload, upload, durable)

    async def _upload(self, upload: ChunkUpload, durable: bool) -> None:
        try:
            async with self._slots:
                began = self._clock.elapsed_ns()
                upload.generation = self._session.generation
                prepared = await self._chunks.prepare(upload.pieces)
                upload.share_memory(prepared)
                upload.gc_epoch = await self.put(prepared, durable=durable) or began
                upload.chunk_id = prepared.chunk_id
        except DfsError as e:
            upload.error = e
        except BaseException:  # the client is shutting down; no commit may reference this chunk
            upload.error = fs_error(errno.EIO, "the client has shut down")
            raise
        finally:
            self.bytes -= upload.length
            self._running.pop(upload).set()

    async def put(self, prepared: PreparedChunk, *, durable: bool) -> int:
        """Put a chunk and return its GC epoch. Retries while space is being freed."""
        least = self._session.min_gc_epoch
        put = partial(self._chunks.put_prepared, prepared, durable=durable, least=least)
        return await self._retry_for_space(put)

    async def _retry_for_space(self, request: Callable[[], Awaitable[T]]) -> T:
        deadline = trio.current_time() + SPACE_TIMEOUT
        while True:
            try:
                return await request()
            except DiskFull as e:
                is_ending = LAST_WRITES_SHARE in self._chunks.reserve_shares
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
        return await renew_chunks(without_waiting(self._chunks), self._clock, chunks, least=least)

    async def wait_below(self, size: int) -> None:
        """Wait until at most `size` bytes are being uploaded."""
        while self.bytes > size:
            await next(iter(self._running.values())).wait()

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
        for upload in uploads:
            if (done := self._running.get(upload)) is not None:
                await done.wait()
        for upload in uploads:
            if upload.error is not None:
                raise upload.error
        await self._retry_for_space(self._chunks.sync)  # It may put chunks again.
        return min(upload.gc_epoch for upload in uploads)
