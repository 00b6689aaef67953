"""Chunks on their way to the servers: sent while more is written, awaited by commits."""

import errno
from collections.abc import Mapping, Sequence

import trio

from dfs.client.chunks.renewal import renew_chunks
from dfs.client.chunks.store import ChunkStore
from dfs.client.data.quota import ROOM_PATIENCE, Quota
from dfs.client.data.writebuffer import ChunkUpload
from dfs.client.posix.attributes import fs_error
from dfs.client.session.session import Session
from dfs.errors import DfsError, DiskFull

SLOTS = 4  # chunks on their way at once
RENEW = 6 * 3600.0  # seconds after which a chunk is put again before it is named; homes take twice


class ChunkUploader:
    """Those that have not ended, the oldest first."""

    def __init__(self, session: Session, chunks: ChunkStore, quota: Quota) -> None:
        """Nothing is sent before `begin`."""
        self._session = session
        self._chunks = chunks
        self._quota = quota
        self._clock = session.cluster.clock
        self._ends: dict[ChunkUpload, trio.Event] = {}
        self._slots = trio.Semaphore(SLOTS)
        self._nursery: trio.Nursery | None = None
        self.bytes = 0  # in them; what was written over since is only there
        session.renews(self._renewed)

    def begin(self, nursery: trio.Nursery) -> None:
        """Send from now on, in tasks of this nursery."""
        self._nursery = nursery

    def __len__(self) -> int:
        """How many have not ended."""
        return len(self._ends)

    def send(self, upload: ChunkUpload, *, durable: bool = False) -> None:
        """Put a chunk; what goes wrong is kept in `upload.error`, for the commit that wants it."""
        upload.error = None
        self._ends[upload] = trio.Event()
        self.bytes += upload.length
        if self._nursery is None:
            raise RuntimeError("Files.run is not running")
        self._nursery.start_soon(self._put, upload, durable)

    async def _put(self, upload: ChunkUpload, durable: bool) -> None:
        try:
            async with self._slots:
                began, upload.session = self._clock.elapsed_ns(), self._session.generation
                prepared = await self._chunks.prepare(upload.pieces)
                upload.exchange(prepared)
                least = self._session.least_stamp
                give_up = self._clock.monotonic() + ROOM_PATIENCE
                while True:
                    try:
                        stamp = await self._chunks.put_prepared(
                            prepared, durable=durable, least=least
                        )
                        break
                    except DiskFull as e:
                        # A server that is down counts as one with room: that may go on for long.
                        if self._clock.monotonic() > give_up:
                            raise
                        if e.details:  # the servers have room, but not for us before that time
                            await trio.sleep(e.details[0])
                        elif not await self._quota.notice():
                            raise
                upload.stamp = stamp or began
                upload.chunk_id = prepared.chunk_id
        except DfsError as e:
            upload.error = e  # the commit tries again and reports
        except BaseException:  # the end of the client: nobody may commit what is not stored
            upload.error = fs_error(errno.EIO, "the client has shut down")
            raise
        finally:
            self.bytes -= upload.length
            self._ends.pop(upload).set()

    async def _renewed(self, named: Mapping[bytes, int]) -> int:
        least = self._session.least_stamp
        return await renew_chunks(self._chunks, self._clock, named, least=least)

    async def keep_below(self, size: int) -> None:
        """Wait until no more than `size` bytes are on their way."""
        while self.bytes > size:
            await next(iter(self._ends.values())).wait()

    async def store(self, wanted: Sequence[ChunkUpload]) -> int:
        """Have chunks durable and young enough to be named; the stamp of the oldest.

        Raises what went wrong with one that was sent again, or that is on its way.
        """
        late = max(self._clock.elapsed_ns() - int(RENEW * 1e9), self._session.least_stamp)
        for upload in wanted:
            # Nobody knows how old it may be for a session that began later.
            old = upload.stamp < late or upload.session != self._session.generation
            if (upload.error is not None or old) and upload not in self._ends:
                self.send(upload)
        for upload in wanted:
            event = self._ends.get(upload)
            if event is not None:
                await event.wait()
        for upload in wanted:
            if upload.error is not None:
                raise upload.error
        await self._chunks.sync()
        return min(upload.stamp for upload in wanted)
