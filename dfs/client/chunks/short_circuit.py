"""Short-circuit reads: reading chunks directly from the segment files of a local chunkserver.

A local server passes open descriptors of its segments over a socket (`dfs.rpc.descriptors`). The
reader remembers the location and the verified header of each recently read chunk. A read then costs
one `preadv` and the hashes of the blocks that it covers.

Data is accepted only if it matches the header's digests, like a reply from the network. Safety
therefore needs no revocation: a deleted chunk reads as a hole, segments are never rewritten, and a
flipped bit is detected. After a mismatch the reader asks the server for the location again. If it
is unchanged, the copy is corrupt. The reader reports it, and the caller uses another replica.

Threads do the reading, and are left behind if the disk hangs. Small ranges take a `DiskLane`, which
uses the same locations. Long ranges do not stay in the page cache, because callers cache them.

O_DIRECT would save a copy, but its wait cannot be interrupted even by SIGKILL. With a hung disk, a
command would then never end, and a mount process could not be replaced.
"""

import errno
import logging
import os
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from time import perf_counter  # used on threads, which have no trio clock
from typing import TYPE_CHECKING

import trio

from dfs.base.buffers import allocate
from dfs.base.clock import Clock
from dfs.base.ids import WHOLE, index_of, is_paged
from dfs.chunks import format as chunks
from dfs.chunks.excerpts import decode_excerpt, read_excerpt
from dfs.client.chunks.local_usage import LocalReadReporter
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.client.scheduler.speeds import SLOW, pace_of
from dfs.cluster.address import is_local
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Priority, Rpc
from dfs.errors import Corrupt, DeadlineExceeded, DfsError
from dfs.rpc import calls
from dfs.rpc.descriptors import Descriptor, DescriptorClient
from dfs.rpc.peers import peers_of
from dfs.system import linux
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkLocateRequest, ChunkReportRequest

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

log = logging.getLogger(__name__)

MAX_LOCATIONS = 2048  # 7 KiB each for chunks of 4 MiB
LOCATE_TIMEOUT = 1.0
CONNECT_TIMEOUT = 5.0
REFUSED_DELAY = 60.0  # seconds before a server that offers no socket is asked again
RECONNECT_DELAY = 2.0  # the same for a server that disconnected or did not reply
UNCACHED_READ_BYTES = 256 << 10  # bytes of a range that does not stay in the page cache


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


class ChunkLocation:
    """The location of a chunk in an open segment file."""

    __slots__ = ("base", "chunk_id", "file", "header", "node", "position", "sealer")

    def __init__(
        self,
        chunk_id: bytes,
        node: int,
        position: tuple[int, ...],
        file: Descriptor,
        sealer: "Sealer | None",
    ) -> None:
        self.chunk_id = chunk_id
        self.node = node
        self.sealer = sealer
        self.position = position  # run_id, segment, offset, stored and plain length
        self.file = file
        self.base = 0  # offset of the first block; 0 until the header is verified
        self.header: chunks.ChunkHeader

    def read(self, offset: int, length: int) -> Buffer:
        """Return verified plain bytes. Blocks, and raises `OSError` or `DfsError`."""
        self.file.allow_read_ahead(length >= UNCACHED_READ_BYTES)
        if length < chunks.BLOCK and is_paged(self.chunk_id):
            _, _, start, _, plain = self.position
            pread = partial(os.pread, self.file.fd)
            if excerpt := read_excerpt(pread, start, self.chunk_id, plain, offset, length):
                return decode_excerpt(excerpt, self.chunk_id, offset, length, self.sealer)
        if not self.base:  # An excerpt has its own proof, so only whole blocks need the header.
            _verify_header(self, self.chunk_id)
        return _read_range(self, offset, length)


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
        scheduler = scheduler_of(rpc, clock)
        self._disks = scheduler.disks
        self._speeds = scheduler.speeds
        self._peers = peers_of(rpc, clock)
        self._usage = LocalReadReporter(rpc, get_map)
        self._nursery: trio.Nursery | None = None
        self._servers: dict[int, _LocalServer] = {}
        self._locations: dict[bytes, ChunkLocation] = {}  # most recently used last
        self._all_remote_until = -inf  # No search can find a local server before this time.
        self._locating: dict[bytes, trio.Event] = {}
        self._reads = self._bytes = self._locates = self._misses = self._corrupt = 0

    async def run(self) -> None:
        """Host the connections until cancelled, then close every descriptor."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await self._usage.run()
        finally:
            self._nursery = None
            self._locations.clear()

    def __contains__(self, chunk_id: object) -> bool:
        return chunk_id in self._locations

    def statistics(self) -> dict[str, int]:
        """Return counters for metrics and tests."""
        sockets = [socket for s in self._servers.values() if (socket := s.open()) is not None]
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

    async def read(
        self, chunk_id: bytes, offset: int, length: int, nodes: Callable[[], Iterable[int]]
    ) -> Buffer | None:
        """Return verified bytes, or None if they must come over the network.

        `nodes` returns the servers that may have the chunk, best first. The only error is
        `InvalidArgument`, for a range outside the chunk.
        """
        if not self._machine or self._nursery is None:
            return None
        if self._clock.monotonic() < self._all_remote_until:
            self._misses += 1
            return None
        for _ in range(2):
            location = self._locations.pop(chunk_id, None)
            if location is not None and not location.file.revoked:
                self._locations[chunk_id] = location  # most recently used
            else:
                location = await self._find(chunk_id, nodes)
            if location is None or location.file.revoked or self._shuns(location.node, nodes):
                break
            try:
                return await self._read_on_thread(location, offset, length)
            except DeadlineExceeded as e:
                name = self._get_map().name_of(location.node)
                log.info("reading other replicas, because the disk of %s is slow: %s", name, e)
                break
            except OSError:
                self._forget(chunk_id, location)
                break
            except Corrupt:
                self._forget(chunk_id, location)
                if await self._confirm_corrupt(chunk_id, location):
                    break
        self._misses += 1
        return None

    def is_hung(self, node: int) -> bool:
        """Whether the node's disk is local, and still works on a read that was given up."""
        return node in self._disks and bool(self._disks[node].overdue)

    def _shuns(self, node: int, nodes: Callable[[], Iterable[int]]) -> bool:
        """Whether a local disk hangs, or is so slow that another server goes first."""
        if self.is_hung(node):
            return True
        # The speed also covers the server's replies, of which the first waits for a connection.
        if self._peers.chunk[node].disk_pace <= SLOW:
            return False
        (seconds,) = self._speeds.costs([node])
        return seconds > SLOW and next(iter(nodes()), node) != node

    async def _read_on_thread(self, location: ChunkLocation, offset: int, length: int) -> Buffer:
        seconds = 0.0

        def read() -> Buffer:
            nonlocal seconds
            began = perf_counter()
            data = location.read(offset, length)
            seconds = perf_counter() - began
            return data

        def release() -> None:
            location.file.release()
            if seconds:  # also for a read that was given up
                self.note_speed(location.node, length, seconds)

        location.file.acquire()
        data = await self._disks[location.node].run(read, length, release)
        self.count_reads(location.node, length)
        return data

    def note_speed(self, node: int, size: int, seconds: float) -> None:
        """Record how long a read from a node's disk has taken."""
        self._speeds.note(node, size, seconds)
        self._peers.chunk[node].disk_pace = pace_of(size, seconds)

    def count_reads(self, node: int, size: int, reads: int = 1) -> None:
        """Count reads of `size` bytes in all, and report them to their server."""
        self._reads += reads
        self._bytes += size
        self._usage.add(node, size)

    def _forget(self, chunk_id: bytes, location: ChunkLocation) -> None:
        if self._locations.get(chunk_id) is location:
            del self._locations[chunk_id]

    async def _confirm_corrupt(self, chunk_id: bytes, location: ChunkLocation) -> bool:
        """After a mismatch, report the copy and return True, unless the chunk has moved."""
        if await self._locate(location.node, chunk_id) != location.position:
            return False
        self._corrupt += 1
        address = self._get_map().address(CHUNK, location.node)
        report = ChunkReportRequest(chunk_id)
        calls.notify(self._rpc, address, chunk_rpc.REPORT, report, priority=Priority.NORMAL)
        return True

    # ------------------------------------------------------------------------------------ locations

    def healthy_location(self, chunk_id: bytes) -> ChunkLocation | None:
        """Return a chunk's known location, unless its disk is hung or slow."""
        location = self._locations.pop(chunk_id, None)
        if location is None or location.file.revoked:
            return None
        self._locations[chunk_id] = location  # most recently used
        node = location.node
        is_slow = self._peers.chunk[node].disk_pace > SLOW and self._speeds.costs([node])[0] > SLOW
        return None if is_slow or self.is_hung(node) else location

    def locate_soon(self, chunk_id: bytes, nodes: Iterable[int]) -> None:
        """Look for a chunk in the background, on those of `nodes` that are local."""
        if not self._machine or self._nursery is None or chunk_id in self._locations:
            return
        if local := [*filter(self._connected_server, nodes)]:
            self._nursery.start_soon(self._find, chunk_id, lambda: local)

    async def _find(
        self, chunk_id: bytes, nodes: Callable[[], Iterable[int]]
    ) -> ChunkLocation | None:
        """Locate the chunk on a local server. Concurrent readers share one search."""
        other = self._locating.get(chunk_id)
        if other is not None:
            await other.wait()
            return self._locations.get(chunk_id)
        done = self._locating[chunk_id] = trio.Event()
        try:
            for node in nodes():
                server = self._connected_server(node)
                if server is None or self.is_hung(node):
                    continue
                location = await self._open_location(node, server, chunk_id)
                if location is not None:
                    self._locations[chunk_id] = location
                    if len(self._locations) > MAX_LOCATIONS:
                        del self._locations[next(iter(self._locations))]
                    return location
            if index_of(chunk_id) == WHOLE:  # The search for a fragment covers only its homes.
                self._pause_if_all_remote()
            return None
        finally:
            del self._locating[chunk_id]
            done.set()

    def _pause_if_all_remote(self) -> None:
        """Skip the next searches, but only briefly, because a local server may join the cluster."""
        servers = self._servers.values()
        if not any(server.connecting or server.socket is not None for server in servers):
            soon = self._clock.monotonic() + RECONNECT_DELAY
            self._all_remote_until = min([soon, *(server.retry_at for server in servers)])

    async def _open_location(
        self, node: int, server: _LocalServer, chunk_id: bytes
    ) -> ChunkLocation | None:
        position = await self._locate(node, chunk_id)
        socket = server.open()
        if position is None or socket is None:
            return None
        file = await socket.get(position[1])
        if file is None or file.revoked:
            return None
        return ChunkLocation(chunk_id, node, position, file, self.sealer)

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
        except DfsError, ValueError, TypeError:
            self._disconnect(server, RECONNECT_DELAY)
            return None
        if reply.run != server.run_id:  # it has restarted, perhaps on another directory
            self._disconnect(server, 0.0)
            return None
        return None if found is None else (reply.run, *found)

    # -------------------------------------------------------------------------------------- servers

    def connect_local_servers(self) -> None:
        """Start connecting to the servers whose address shows that they are on this machine.

        Otherwise the first read starts the connections, and does not wait for them.
        """
        for node in self._get_map().nodes:
            if self._machine and node.chunk_addr and is_local(node.chunk_addr):
                self._connected_server(node.number)

    def is_connected(self, node: int) -> bool:
        """Whether a server passes descriptors to this reader, and so is on this machine."""
        return node in self._servers and self._servers[node].open() is not None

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
            socket = await DescriptorClient.connect(door.socket, door.token, path=door.path or "")
        except DfsError, ValueError, TypeError:
            if server.run_id:  # It was local before, and is probably restarting.
                server.retry_at = self._clock.monotonic() + RECONNECT_DELAY
            return  # too old, unreachable, or in another network namespace
        finally:
            server.connecting = False
        server.socket = socket
        server.run_id = door.run
        await socket.run()
        if server.socket is socket:
            self._disconnect(server, RECONNECT_DELAY)


def _verify_header(location: ChunkLocation, chunk_id: bytes) -> None:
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


def _stored_range(location: ChunkLocation, offset: int, length: int) -> tuple[int, int]:
    """Return the offset in the segment, and the size, of the blocks that cover a plain range."""
    header = location.header
    header.check_range(offset, length)
    start = header.offsets[offset // chunks.BLOCK]
    return location.base + start, header.offsets[chunks.block_count(offset + length)] - start


def _read_range(location: ChunkLocation, offset: int, length: int) -> Buffer:
    """Return verified bytes. Blocks."""
    start, size = _stored_range(location, offset, length)
    fd = location.file.fd
    stored = memoryview(allocate(size))
    if size < UNCACHED_READ_BYTES:
        _fill(fd, stored, start)
    else:
        try:
            _fill(fd, stored, start, linux.RWF_DONTCACHE)
        except OSError as e:  # The flag needs Linux 6.14, and a file system that supports it.
            if e.errno not in (errno.EOPNOTSUPP, errno.EAGAIN):
                raise
            _fill(fd, stored, start)
            os.posix_fadvise(fd, start, size, os.POSIX_FADV_DONTNEED)
    return location.header.range(offset, length, stored)


def _fill(fd: int, into: memoryview, start: int, flags: int = 0) -> None:
    got = 0
    while got < len(into):
        more = linux.preadv(fd, [into[got:]], start + got, flags)
        if not more:
            raise Corrupt("a segment ends in the middle of a chunk")
        got += more
