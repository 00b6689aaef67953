"""Answers the small reads that arrive on lanes (`dfs.rpc.lanes`), each on its lane's thread.

A thread takes no part in the store's life. A chunk may thus move or vanish between the lookup and
the read. That is safe, because the bytes of a record never belong to another chunk: the read finds
the old copy or a hole, and the client verifies it. Any error becomes an empty reply. The client
then sends `chunk.get`, whose handler explains the error and starts a repair.
"""

import logging
import threading
from collections.abc import Callable, Iterator

from dfs.base.clock import current_clock
from dfs.chunkserver.store.index import ChunkIndex
from dfs.chunkserver.store.open_segments import segment_name
from dfs.chunkserver.store.reading import read_range
from dfs.disk.real import RealFile
from dfs.env import Answer, Disk, DiskFile, Handler, RequestContext
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc
from dfs.wire.page_records import REPLY_HEAD, PageRequestParser

log = logging.getLogger(__name__)

MAX_OPEN = 128  # segment files


class LaneFiles:
    """The segment files that all lanes share. A file closes when its last reference is dropped."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk
        self._lock = threading.Lock()  # for changes of the next two fields
        self._files: dict[int, DiskFile] = {}  # oldest first
        self._removals = 0

    def get(self, number: int) -> DiskFile:
        """Return an open segment; blocking."""
        if (file := self._files.get(number)) is not None:
            return file
        removals = self._removals
        file = self.disk.open(segment_name(number), read_only=True)
        if isinstance(file, RealFile):
            file.disable_read_ahead()
        with self._lock:
            # The segment may have been removed since it was opened. Its space would then stay
            # allocated for as long as the table has the file.
            if removals == self._removals:
                self._files[number] = file
            if len(self._files) > MAX_OPEN:
                del self._files[next(iter(self._files))]
        return file

    def forget(self, number: int) -> None:
        """Drop a segment that was unlinked."""
        with self._lock:
            self._removals += 1
            self._files.pop(number, None)

    def clear(self) -> None:
        """Drop all segments."""
        with self._lock:
            self._removals += 1
            self._files.clear()


class PageService:
    """The handler of `chunk.lane`, and the reads of all lanes."""

    def __init__(
        self, index: ChunkIndex, files: LaneFiles, on_read: Callable[[float], None]
    ) -> None:
        """The threads call `on_read` with the time of each request."""
        self._index = index
        self._files = files
        self._on_read = on_read
        self._now = current_clock()  # Unlike `trio.current_time`, it works on any thread.
        self.reads = 0  # Racing threads may lose an update of these two.
        self.served_bytes = 0

    def handlers(self) -> dict[str, Handler]:
        """Return the handler of `chunk.lane`."""
        return dict([calls.serve(chunk_rpc.LANE, self._open_lane)])

    def _open_lane(
        self, ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[tuple[()]]:
        ctx.lane = _PageResponder(self, self._files.disk)
        return (), b""

    def read(self, chunk_id: bytes, offset: int, length: int) -> bytes:
        """Return the payload of a reply; blocking."""
        self._on_read(self._now())
        entry = self._index.get_from_thread(chunk_id)
        if entry is None or offset + length > entry.plain:
            return b""
        try:
            file = self._files.get(entry.segment)
            payload = b"".join(read_range(file, entry, chunk_id, offset, length))
        except DfsError as e:
            log.debug("a lane cannot read chunk %s: %s", chunk_id.hex()[:16], e)
            return b""
        self.reads += 1
        self.served_bytes += len(payload)
        return payload


class _PageResponder:
    """The `LaneResponder` of one connection."""

    stands_for = chunk_rpc.GET.name

    def __init__(self, service: PageService, disk: Disk) -> None:
        self.disk = disk
        self._service = service
        self._parser = PageRequestParser()

    def respond(self, data: bytes) -> Iterator[bytes]:
        for tag, chunk_id, offset, length in self._parser.feed(data):
            payload = self._service.read(chunk_id, offset, length)
            yield REPLY_HEAD.pack(tag, len(payload)) + payload
