"""Page lanes: queues of small reads that one thread answers in order, without a task for each.

The thread belongs to a chunkserver (`NetworkLane`), or to this process if the replica is on this
machine (`DiskLane`). A lane knows nothing of retries, hedges or repairs. Each read ends in exactly
one callback, with verified bytes or with None. After None, the caller takes the general path.
"""

import logging
import socket
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from queue import SimpleQueue
from typing import NamedTuple

import trio

from dfs.base.clock import current_clock
from dfs.chunks.format import decode_range
from dfs.client.chunks.reader import ChunkReader
from dfs.client.chunks.short_circuit import ChunkLocation
from dfs.client.scheduler.disk import LocalDiskQueue
from dfs.env import Buffer, LaneOpener
from dfs.errors import Corrupt, DeadlineExceeded, DfsError, RemoteProtocolError
from dfs.system.scheduling.poller import current_poller
from dfs.system.scheduling.threads import run_on_own_thread
from dfs.wire.methods import chunk_rpc
from dfs.wire.page_records import REQUEST, PageReplyParser

log = logging.getLogger(__name__)

POLL = 0.1  # seconds; a pause of the whole process counts as one poll, however long it is
TIMEOUT = 2 * POLL  # seconds without any result, after which a lane with reads ends
IDLE = 30.0  # seconds without a read, after which a lane frees its thread
MAX_PENDING = 32  # reads; their requests always fit into the socket's buffer

OnPages = Callable[[Buffer | None], None]
OnFailedChunk = Callable[[bytes], None]  # runs before the callback of the failed read


class LaneState(Enum):
    """The life cycle of a lane. Only an open one takes reads."""

    OPENING = auto()
    OPEN = auto()
    ENDED = auto()


@dataclass(slots=True)
class LaneUsage:
    """What a lane has done since its last report."""

    reads: int = 0  # successful ones
    size: int = 0
    seconds: float = 0.0
    failed_reads: int = 0


@dataclass(slots=True)
class _PendingRead:
    chunk_id: bytes
    offset: int
    length: int
    then: OnPages
    sent_at: float


class PageLane(ABC):
    """The queue and the timeouts of a lane."""

    def __init__(self, report: Callable[[LaneUsage], None], on_failure: OnFailedChunk) -> None:
        """`report` is called a few times a second while the lane is in use."""
        self.state = LaneState.OPENING
        self.pending: deque[_PendingRead] = deque()
        self._report = report
        self._on_failure = on_failure
        self._usage = LaneUsage()
        self._now = current_clock()
        self._used: trio.Event | None = None  # present while the lane is idle

    async def run(self) -> None:
        """Serve reads until the lane is idle, or raise the trouble in an exception group.

        The owner calls `end` afterwards, once it has drawn its conclusions from the trouble.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._carry)
            await self._watch()
            nursery.cancel_scope.cancel()

    def end(self) -> None:
        """Fail the pending reads."""
        self.state = LaneState.ENDED
        while self.pending:
            self._finish(None)
        self._report(self._usage)

    async def wait_closed(self) -> None:  # noqa: B027 - Only a `DiskLane` has to wait.
        """Wait until the lane occupies no thread of this process."""

    @abstractmethod
    async def _carry(self) -> None:
        """Open the lane, and pass its results to `_finish` until cancelled."""

    async def _watch(self) -> None:
        silence = 0.0
        while self.pending or await self._wait_for_use():
            await trio.sleep(POLL)
            usage, self._usage = self._usage, LaneUsage()
            self._report(usage)
            silence = 0.0 if usage.reads or usage.failed_reads else silence + POLL
            if silence >= TIMEOUT:
                raise DeadlineExceeded(f"no read has returned for {TIMEOUT:g} s")

    async def _wait_for_use(self) -> bool:
        self._used = used = trio.Event()
        with trio.move_on_after(IDLE):
            await used.wait()
        return used.is_set()

    def _expect(self, chunk_id: bytes, offset: int, length: int, then: OnPages) -> None:
        self.pending.append(_PendingRead(chunk_id, offset, length, then, self._now()))
        if self._used is not None:
            self._used.set()
            self._used = None

    def _finish(self, data: Buffer | None) -> None:
        """End the oldest read."""
        read = self.pending.popleft()
        usage = self._usage
        if data is None:
            usage.failed_reads += 1
            self._on_failure(read.chunk_id)
        else:
            usage.reads += 1
            usage.size += read.length
            usage.seconds += self._now() - read.sent_at
        read.then(data)


class NetworkLane(PageLane):
    """A connection to a thread of a chunkserver. It is its own `LaneReceiver`."""

    def __init__(
        self,
        report: Callable[[LaneUsage], None],
        on_failure: OnFailedChunk,
        *,
        rpc: LaneOpener,
        reader: ChunkReader,
        node: int,
        address: str,
    ) -> None:
        super().__init__(report, on_failure)
        self._rpc = rpc
        self._reader = reader
        self._node = node
        self._address = address
        self._parser = PageReplyParser()
        self._answered = 0  # This is also the tag of the oldest pending read.
        self._send: Callable[[bytes], None]

    def read(self, chunk_id: bytes, offset: int, length: int, then: OnPages) -> None:
        """Request plain bytes of a chunk."""
        tag = self._answered + len(self.pending)
        self._send(REQUEST.pack(tag, chunk_id, offset, length))
        self._expect(chunk_id, offset, length, then)

    async def _carry(self) -> None:
        await self._rpc.run_lane(self._address, chunk_rpc.LANE.name, self)

    def opened(self, send: Callable[[bytes], None]) -> None:
        """See `LaneReceiver`."""
        self._send = send
        self.state = LaneState.OPEN

    def received(self, data: bytes) -> None:
        """See `LaneReceiver`."""
        for tag, payload in self._parser.feed(data):
            if tag != self._answered or not self.pending:
                raise RemoteProtocolError(f"{self._address} has sent an unexpected page reply")
            self._answered += 1
            self._finish(self._verify(self.pending[0], payload) if payload else None)

    def _verify(self, read: _PendingRead, payload: bytes) -> Buffer | None:
        sealer = self._reader.sealer
        try:
            return decode_range(payload, read.chunk_id, read.offset, read.length, sealer)
        except Corrupt:  # The general path may choose another replica, and never see this one.
            self._reader.report_corrupt(self._node, read.chunk_id)
            return None


class _DiskJob(NamedTuple):
    location: ChunkLocation
    offset: int
    length: int


class DiskLane(PageLane):
    """A thread that reads the segment files of a local chunkserver.

    The event loop never waits for the thread, which is left behind if the disk hangs. Each job
    keeps its descriptor open until the thread has returned its result or has ended.
    """

    def __init__(
        self, report: Callable[[LaneUsage], None], on_failure: OnFailedChunk, disk: LocalDiskQueue
    ) -> None:
        super().__init__(report, on_failure)
        self._disk = disk
        self._jobs: SimpleQueue[_DiskJob | None] = SimpleQueue()  # None ends the thread.
        self._results: deque[Buffer | None] = deque()
        self._in_use: deque[ChunkLocation] = deque()
        self._has_thread = False

    def read(self, location: ChunkLocation, offset: int, length: int, then: OnPages) -> None:
        """Read plain bytes of a chunk whose descriptor is not revoked."""
        location.file.acquire()
        self._in_use.append(location)
        self._expect(location.chunk_id, offset, length, then)
        self._jobs.put(_DiskJob(location, offset, length))

    async def _carry(self) -> None:
        ours, theirs = socket.socketpair()  # The thread sends one byte for each result.

        def clean_up() -> None:
            theirs.close()
            self._has_thread = False

        with ours:
            ours.setblocking(False)
            async with trio.open_nursery() as nursery:
                serve = current_poller().serve
                nursery.start_soon(serve, ours.fileno(), lambda: self._take_results(ours))
                self._has_thread = True
                self.state = LaneState.OPEN
                await run_on_own_thread(lambda: self._work(theirs), clean_up)

    def _work(self, signal: socket.socket) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                data = job.location.read(job.offset, job.length)
            except (OSError, DfsError) as e:  # The general path meets it again, and reports it.
                log.debug("a lane cannot read chunk %s: %s", job.location.chunk_id.hex()[:16], e)
                data = None
            self._results.append(data)
            # Once the lane has ended, this raises, and so skips the remaining jobs.
            signal.send(b"\0", socket.MSG_NOSIGNAL)

    def _take_results(self, signal: socket.socket) -> bool:
        try:
            count = len(signal.recv(MAX_PENDING))
        except BlockingIOError:  # Another task has led the poller, and has taken them.
            return True
        for _ in range(count):
            self._in_use.popleft().file.release()
            self._finish(self._results.popleft())
        return count > 0

    def end(self) -> None:
        """See `PageLane.end`."""
        self._jobs.put(None)
        if self.pending:  # The general path must not wait for the same disk again.
            self._disk.overdue.add(self)
        super().end()

    async def wait_closed(self) -> None:
        """See `PageLane.wait_closed`."""
        try:
            while self._has_thread:  # noqa: ASYNC110 - The thread may outlive the event loop.
                await trio.sleep(POLL)
        finally:
            self._disk.overdue.discard(self)
        while self._in_use:
            self._in_use.popleft().file.release()
