"""Short-circuit reads: reading chunks directly from the segment files of a local chunkserver.

A local server passes open descriptors of its segments over a socket (`dfs.rpc.descriptors`). The
reader remembers the location and the verified header of each recently read chunk. A read then costs
one `preadv` and the hashes of the blocks that it covers.

Data is accepted only if it matches the header's digests, like a reply from the network. Safety
therefore needs no revocation: a deleted chunk reads as a hole, segments are never rewritten, and a
flipped bit is detected. After a mismatch the reader asks the server for the location again. If it
is unchanged, the copy is corrupt. The reader reports it, and the caller uses another replica.

`read_nowait` serves ranges from the page cache and short ranges from a fast medium; `read` uses a
thread. Long ranges are read with O_DIRECT. That halves the CPU time and avoids caching them twice,
and they were probably written past the page cache too.
"""

import os
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from time import perf_counter  # used on threads, which have no trio clock
from typing import TYPE_CHECKING, TypeVarTuple

import trio

from dfs.base.buffers import PAGE, allocate, allocate_aligned
from dfs.base.clock import Clock
from dfs.chunks import format as chunks
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Priority, Rpc
from dfs.errors import Corrupt, DfsError
from dfs.rpc import calls
from dfs.rpc.descriptors import Descriptor, DescriptorClient
from dfs.system import linux
from dfs.system.scheduling.threads import ThreadPool
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkLocateRequest, ChunkReportRequest

Ts = TypeVarTuple("Ts")

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

MAX_LOCATIONS = 2048  # 7 KiB each for chunks of 4 MiB
LOCATE_TIMEOUT = 1.0
CONNECT_TIMEOUT = 5.0
REFUSED_DELAY = 60.0  # seconds before a server that offers no socket is asked again
RECONNECT_DELAY = 2.0  # the same for a server that disconnected or did not reply
UNCACHED_READ_BYTES = 256 << 10  # bytes of a range that is read past the kernel's cache
THREADS = 3
SHORT = 64 << 10  # bytes of a range that may be read in the loop
READS = 16  # recent short reads whose median is compared with `QUICK_READ`
QUICK_READ = 0.0004  # seconds, including the hash
STALL = 0.01  # seconds; one slower read discards the measurements


class _LocalServer:
    """The connection to a chunkserver that is, or may be, on this machine."""

    __slots__ = ("connecting", "retry_at", "run_id", "socket")

    def __init__(self) -> None:
        self.connecting = False
        self.retry_at = 0.0
        self.run_id = 0
        self.socket: DescriptorClient | None = None

    def open(self) -> DescriptorClient | None:
        """Return the descriptor-passing socket if it is connected."""
        socket = self.socket
        return None if socket is None or socket.closed else socket


class _Location:
    """The location of a chunk in an open segment file."""

    __slots__ = ("base", "file", "header", "node", "position", "sealer")

    def __init__(
        self, node: int, position: tuple[int, ...], file: Descriptor, sealer: "Sealer | None"
    ) -> None:
        self.node = node
        self.sealer = sealer
        self.position = position  # run_id, segment, offset, stored and plain length
        self.file = file
        self.base = 0  # offset of the first block; 0 until the header is verified
        self.header: chunks.ChunkHeader


class _MediumSpeed:
    """Decides whether short reads are fast enough to run in the event loop.

    Handing a read to a thread and back costs 100 us of CPU time and two wake-ups. Short reads run
    in the loop while their median is below `QUICK_READ`. One stall moves them back to threads.
    `dfs.disk.real.RealDisk.sync` does the same for syncs.
    """

    __slots__ = ("_quick", "_times")

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=READS)
        self._quick = False

    def inline(self, length: int) -> bool:
        """Whether a read of this length may be done in the loop."""
        return self._quick and length <= SHORT

    def timed(self, read: Callable[[*Ts], Buffer | None], *args: *Ts) -> Buffer | None:
        """Do a short read and record its duration."""
        start = perf_counter()
        data = read(*args)
        took = perf_counter() - start
        times = self._times
        if took > STALL:
            times.clear()
        times.append(took)
        self._quick = len(times) == READS and sorted(times)[READS // 2] < QUICK_READ
        return data


class ShortCircuitReader:
    """Reads local chunks once `run` has started. `machine=b""` disables it."""

    def __init__(
        self, rpc: Rpc, get_map: Callable[[], ClusterMap], clock: Clock, machine: bytes
    ) -> None:
        self._rpc = rpc
        self._get_map = get_map
        self._clock = clock
        self._machine = machine
        self.sealer: Sealer | None = None
        self._pool = ThreadPool(THREADS, name="shortcut")
        self._nursery: trio.Nursery | None = None
        self._servers: dict[int, _LocalServer] = {}
        self._locations: dict[bytes, _Location] = {}  # most recently used last
        self._locating: dict[bytes, trio.Event] = {}
        self._quick = _MediumSpeed()
        self._reads = self._bytes = self._locates = self._misses = self._corrupt = 0

    async def run(self) -> None:
        """Host the connections until cancelled, then close every descriptor."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await trio.sleep_forever()
        finally:
            self._nursery = None
            self._locations.clear()
            self._pool.close()

    def __contains__(self, chunk_id: object) -> bool:
        return chunk_id in self._locations

    def statistics(self) -> dict[str, int]:
        """Return counters for metrics and tests."""
        sockets = [n.socket for n in self._servers.values() if n.socket and not n.socket.closed]
        return {
            "local_servers": len(sockets),
            "local_files": sum(map(len, sockets)),
            "local_places": len(self._locations),
            "local_reads": self._reads,
            "local_bytes": self._bytes,
            "local_locates": self._locates,
            "local_misses": self._misses,
            "local_corrupt": self._corrupt,
        }

    # ------------------------------------------------------------------------------------ reading

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """Return verified bytes if the location is known and the read is fast, otherwise None."""
        location = self._locations.pop(chunk_id, None)
        if location is None or location.file.revoked:
            return None
        self._locations[chunk_id] = location
        if not location.base:
            return None
        try:
            data = _read_range(location, offset, length, linux.RWF_NOWAIT)
        except BlockingIOError:
            data = None
        except (OSError, DfsError):  # `read` meets the same error and handles it
            return None
        if data is None:
            if not self._quick.inline(length):
                return None
            try:
                data = self._quick.timed(_read_range, location, offset, length, 0)
            except (OSError, DfsError):
                return None
        self._reads += 1
        self._bytes += length
        return data

    async def read(
        self, chunk_id: bytes, offset: int, length: int, nodes: Callable[[], Iterable[int]]
    ) -> Buffer | None:
        """Return verified bytes, or None if they must come over the network.

        `nodes` returns the servers that may have the chunk, best first. The only error is
        `InvalidArgument`, for a range outside the chunk.
        """
        if not self._machine or self._nursery is None:
            return None
        for _ in range(2):
            location = self._locations.pop(chunk_id, None)
            if location is not None and not location.file.revoked:
                self._locations[chunk_id] = location  # most recently used
            else:
                location = await self._find(chunk_id, nodes)
            if location is None:
                break
            location.file.acquire()
            try:
                if not location.base:
                    data = await self._pool.run(_first_read, location, chunk_id, offset, length)
                elif length <= SHORT:
                    data = await self._pool.run(
                        self._quick.timed, _read_range, location, offset, length, 0
                    )
                else:
                    data = await self._pool.run(_read_range, location, offset, length, 0)
            except OSError:
                self._forget(chunk_id, location)
                break
            except Corrupt:
                self._forget(chunk_id, location)
                if await self._confirm_corrupt(chunk_id, location):
                    break
            else:
                self._reads += 1
                self._bytes += length
                return data
            finally:
                location.file.release()
        self._misses += 1
        return None

    def _forget(self, chunk_id: bytes, location: _Location) -> None:
        if self._locations.get(chunk_id) is location:
            del self._locations[chunk_id]

    async def _confirm_corrupt(self, chunk_id: bytes, location: _Location) -> bool:
        """After a mismatch, report the copy and return True, unless the chunk has moved."""
        if await self._locate(location.node, chunk_id) != location.position:
            return False
        self._corrupt += 1
        address = self._get_map().address(CHUNK, location.node)
        report = ChunkReportRequest(chunk_id)
        calls.notify(self._rpc, address, chunk_rpc.REPORT, report, priority=Priority.NORMAL)
        return True

    # ------------------------------------------------------------------------------------ locations

    async def _find(self, chunk_id: bytes, nodes: Callable[[], Iterable[int]]) -> _Location | None:
        """Locate the chunk on a local server. Concurrent readers share one search."""
        other = self._locating.get(chunk_id)
        if other is not None:
            await other.wait()
            return self._locations.get(chunk_id)
        done = self._locating[chunk_id] = trio.Event()
        try:
            for node in nodes():
                server = self._connected_server(node)
                if server is None:
                    continue
                location = await self._open_location(node, server, chunk_id)
                if location is not None:
                    self._locations[chunk_id] = location
                    if len(self._locations) > MAX_LOCATIONS:
                        del self._locations[next(iter(self._locations))]
                    return location
            return None
        finally:
            del self._locating[chunk_id]
            done.set()

    async def _open_location(
        self, node: int, server: _LocalServer, chunk_id: bytes
    ) -> _Location | None:
        position = await self._locate(node, chunk_id)
        socket = server.open()
        if position is None or socket is None:
            return None
        file = await socket.get(position[1])
        if file is None or file.revoked:
            return None
        return _Location(node, position, file, self.sealer)

    async def _locate(self, node: int, chunk_id: bytes) -> tuple[int, ...] | None:
        """(run, segment, offset, stored, plain) of a chunk at a node; None if it is not there."""
        server = self._servers[node]
        self._locates += 1
        try:
            reply, _ = await calls.call(
                self._rpc,
                self._get_map().address(CHUNK, node),
                chunk_rpc.LOCATE,
                ChunkLocateRequest(chunk_ids=(chunk_id,)),
                timeout=LOCATE_TIMEOUT,
            )
            (found,) = reply.places
        except (DfsError, ValueError, TypeError):
            self._disconnect(server, RECONNECT_DELAY)
            return None
        if reply.run != server.run_id:  # it has restarted, perhaps on another directory
            self._disconnect(server, 0.0)
            return None
        return None if found is None else (reply.run, *found)

    # -------------------------------------------------------------------------------------- servers

    def _connected_server(self, node: int) -> _LocalServer | None:
        """Return the server if it is connected. Otherwise start connecting in the background."""
        server = self._servers.get(node)
        if server is None:
            server = self._servers[node] = _LocalServer()
        if server.open() is not None:
            return server
        if (
            not server.connecting
            and self._nursery is not None
            and self._clock.monotonic() >= server.retry_at
        ):
            server.connecting = True
            self._nursery.start_soon(self._connect, node, server)
        return None

    def _disconnect(self, server: _LocalServer, pause: float) -> None:
        server.retry_at = self._clock.monotonic() + pause
        if server.socket is not None:
            server.socket.close()
            server.socket = None

    async def _connect(self, node: int, server: _LocalServer) -> None:
        """Connect to a server's descriptor-passing socket, and serve it until it closes."""
        server.retry_at = self._clock.monotonic() + REFUSED_DELAY
        try:
            address = self._get_map().address(CHUNK, node)
            door, _ = await calls.call(
                self._rpc, address, chunk_rpc.DOOR, (), timeout=CONNECT_TIMEOUT
            )
            if door.machine != self._machine:
                return
            socket = await DescriptorClient.connect(door.socket, door.token)
        except (DfsError, ValueError, TypeError):
            return  # too old, unreachable, or in another network namespace
        finally:
            server.connecting = False
        server.socket = socket
        server.run_id = door.run
        await socket.run()
        if server.socket is socket:
            self._disconnect(server, RECONNECT_DELAY)


def _verify_header(location: _Location, chunk_id: bytes) -> None:
    """Read the header at a location and verify it against the chunk's ID. Blocks."""
    _, _, offset, _, plain = location.position
    head = chunks.read_header(partial(os.pread, location.file.fd), offset, plain)
    header = chunks.ChunkHeader.parse(head)
    header.verify_id(chunk_id)
    header.sealer = location.sealer
    if header.length != plain:
        raise Corrupt(f"chunk {chunk_id.hex()[:16]} has an unexpected length")
    location.header = header
    location.base = offset + header.size


def _first_read(location: _Location, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
    """Verify the header and read a range, in one job for a thread. Blocks."""
    _verify_header(location, chunk_id)
    return _read_range(location, offset, length, 0)


def _read_range(location: _Location, offset: int, length: int, flags: int) -> Buffer | None:
    """Return verified bytes, or None if RWF_NOWAIT finds only a part. Blocks without that flag."""
    header = location.header
    header.check_range(offset, length)
    first = offset // chunks.BLOCK
    start = header.offsets[first]
    size = header.offsets[chunks.block_count(offset + length)] - start
    start += location.base
    if size >= UNCACHED_READ_BYTES and location.file.direct >= 0 and not flags:
        stored = _read_direct(location.file.direct, start, size)
    else:
        stored = memoryview(allocate(size))
        if not _fill(location.file.fd, stored, start, flags):
            return None
    return header.range(offset, length, stored)


def _fill(fd: int, into: memoryview, start: int, flags: int) -> bool:
    """Fill the buffer. Returns False if RWF_NOWAIT finds only a part."""
    got = linux.preadv(fd, [into], start, flags)
    while got < len(into):
        if flags & linux.RWF_NOWAIT:
            return False
        more = linux.preadv(fd, [into[got:]], start + got, flags)
        if not more:
            raise Corrupt("a segment ends in the middle of a chunk")
        got += more
    return True


def _read_direct(fd: int, start: int, size: int) -> memoryview:
    """Read whole pages around a range, past the kernel's cache."""
    skip = start % PAGE
    pages = allocate_aligned(-(-(skip + size) // PAGE) * PAGE)
    got = os.preadv(fd, [pages], start - skip)
    while got < skip + size:  # only the last page of a file may be short
        if not got or got % PAGE:
            raise Corrupt("a segment ends in the middle of a chunk")
        more = os.preadv(fd, [pages[got:]], start - skip + got)
        if not more:
            raise Corrupt("a segment ends in the middle of a chunk")
        got += more
    return pages[skip : skip + size]
