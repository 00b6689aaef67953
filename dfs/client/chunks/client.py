"""Writing chunks to their homes, and the barrier that makes them durable.

A put is sent to all its homes at once and returns when W servers have the chunk; the last copy
finishes behind the caller's back, bounded by a byte budget.  A home that cannot take it is replaced
by the next node of the preference list, which hands the chunk over later.  Puts are acknowledged
from the page cache; `sync` is the barrier before a commit may name them: every server that
acknowledged something is asked to sync, and answers with its `run_id`, the random number of its
run. A server that restarted between put and sync may have lost the put, shows another run_id, and
proves nothing: then the chunk is put again from the buffers, which are kept until W servers proved
it.

Nothing here retries for ever; what fails names every server's answer.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary, finalize

import trio

from dfs.base.buffers import immutable
from dfs.base.clock import Clock
from dfs.base.gc_epochs import gc_cycle_of
from dfs.base.ids import with_copies
from dfs.chunks import format as chunks
from dfs.client.chunks.put import ChunkPut
from dfs.client.chunks.reader import ChunkReader
from dfs.client.chunks.store import PreparedChunk
from dfs.client.chunks.touch import ChunkTouch
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Priority, Rpc
from dfs.errors import DfsError, StaleEpoch
from dfs.rpc.descriptors import boot_id as this_machine
from dfs.system.threads import ThreadPool

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

log = logging.getLogger(__name__)

INLINE = 64 << 10  # bytes encoded or verified in the loop rather than on a thread
SHORT = 64 << 10  # bytes; pieces of a chunk that are shorter on average are copied into one
IN_FLIGHT = 256 << 20  # bytes of puts that some server has not answered yet
THREADS = 2  # that hash and compress
PER_SERVER = 64 << 20  # the same for one server; one that is so far behind is passed over
KEEP = 64 << 20  # bytes of un-synced buffers that start a barrier; at twice that, puts wait for it
WRITE_TIMEOUT = 60.0  # of a put with all its attempts
PATIENCE = 2.0  # seconds before a silent server is backed up by another
SYNC_TIMEOUT = 20.0
AGAIN = 8  # chunks that a barrier puts again at once

Offload = Callable[..., Awaitable[Any]]


class ChunkClient:
    """Puts and reads chunks of one volume family; see the module's docstring.

    Concurrency: any number of tasks may put, read and sync.  `sync` covers every put that returned
    before it was called.  `put` copies mutable buffers; those given to `prepare` must not change.
    """

    reader_class: type[ChunkReader] = ChunkReader

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        clock: Clock,
        *,
        salt: bytes,
        compress: bool = True,
        copies: Callable[[], int] = lambda: 0,
        random: Random,
        host: str = "",
        offload: Offload | None = None,
        machine: bytes | None = None,
    ) -> None:
        """`host`: name of our own host in the map, whose chunkserver is read first.

        `copies`: how many there are to be of what is written now, 0: as many as the cluster keeps.
        `offload`: how to run hashing and compression of large chunks; default: two threads.
        `machine`: see `dfs.rpc.descriptors`; default: the real one, b"": read nothing directly.
        """
        self.rpc = rpc
        self.get_map = get_map
        self.clock = clock
        self._salt = salt
        self._compress = compress
        self._copies = copies
        self._sealer: Sealer | None = None
        if offload is None:
            pool = ThreadPool(THREADS, name="chunks")
            finalize(self, pool.close)
            offload = pool.run
        self._offload = offload
        self._reader = self.reader_class(
            rpc,
            get_map,
            clock,
            random=random,
            host=host,
            offload=self._offload,
            inline=INLINE,
            machine=this_machine() if machine is None else machine,
        )
        # Chunks that no server has yet; who prepared them owns them.
        self._prepared: WeakValueDictionary[bytes, PreparedChunk] = WeakValueDictionary()
        self._unsynced: dict[bytes, ChunkPut] = {}
        self._unsynced_bytes = 0
        self._in_flight = 0
        self._behind: dict[int, int] = {}  # node -> bytes sent to it and not answered
        self._room = trio.lowlevel.ParkingLot()
        self._barrier = trio.Lock()
        self._nursery: trio.Nursery | None = None
        self._background = False
        self._puts = self._put_bytes = self._syncs = self._reputs = 0

    @property
    def encrypts(self) -> bool:
        """Whether `encrypt` was called."""
        return self._sealer is not None

    def encrypt(self, sealer: "Sealer") -> None:
        """Seal what is written from now on, and open what is read; before the first of either."""
        self._sealer = self._reader.sealer = self._reader.short_circuit.sealer = sealer

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Home of the barriers that `put` starts in the background; nothing outlives it."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._reader.short_circuit.run)
            task_status.started()

    def quorum(self, cluster: ClusterMap, chunk_id: bytes = b"") -> int:
        """How many servers must have a chunk before it counts as written.

        COMPAT(0.1): without `chunk_id`, for a chunk with the cluster's number of copies.
        """
        return chunk_replicas.quorum(cluster, chunk_id)

    # ------------------------------------------------------------------------------------ writing

    async def put(self, data: Buffer | Sequence[Buffer], *, durable: bool = False) -> bytes:
        """Store plain data (1 byte to 4 MiB) as a chunk on >= W servers; returns its id.

        Without `durable` the chunk may be named in a commit only after `sync`.  Raises `DiskFull`,
        `NoQuorum` naming what each server said, `StaleEpoch` when the map stays too old.
        """
        pieces = [data] if isinstance(data, bytes | bytearray | memoryview) else data
        prepared = await self.prepare([immutable(piece) for piece in pieces])
        await self.put_prepared(prepared, durable=durable)
        return prepared.chunk_id

    async def prepare(self, data: Buffer | Sequence[Buffer]) -> PreparedChunk:
        """Hash and encode a chunk; see `dfs.client.chunks.store.ChunkStore.prepare`.

        Does not yield up to 64 KiB.  Raises `InvalidArgument` for a size outside the limits.
        """
        pieces = [data] if isinstance(data, bytes | bytearray | memoryview) else list(data)
        copies = self._copies()
        if sum([len(p) for p in pieces]) <= INLINE:
            pieces, chunk_id, buffers = self._encode(pieces)
        else:
            pieces, chunk_id, buffers = await self._offload(partial(self._encode, pieces))
        chunk_id = with_copies(chunk_id, copies)
        prepared = self._prepared.get(chunk_id)  # equal data under way already: one object for both
        if prepared is None:
            prepared = self._prepared[chunk_id] = PreparedChunk(chunk_id, buffers, pieces)
        return prepared

    def _encode(self, pieces: list[Buffer]) -> tuple[list[Buffer], bytes, list[Buffer]]:
        """The pieces as they are kept from now on, the chunk's id and its buffers; on a thread."""
        if len(pieces) > 1 and sum([len(p) for p in pieces]) < SHORT * len(pieces):
            # Hundreds of buffers would be counted, cut and handed on for each of the servers.
            pieces = [b"".join([_whole(p) for p in pieces])]
        chunk_id, buffers = chunks.encode(
            pieces, self._salt, compress=self._compress, sealer=self._sealer
        )
        return pieces, chunk_id, buffers

    async def put_prepared(
        self, prepared: PreparedChunk, *, durable: bool = False, least: int = 0
    ) -> int:
        """Send a prepared chunk to >= W servers; see `put` for what that means and raises.

        Returns the stamp of their copies, see `dfs.client.chunks.store.ChunkStore.put_prepared`.
        """
        put = ChunkPut(
            self, prepared.chunk_id, prepared.buffers, durable=durable, least=gc_cycle_of(least)
        )
        await self._wait_for_room(put)
        await self._send(put)
        stamp = put.settled()
        self._prepared.pop(prepared.chunk_id, None)
        self._puts += 1
        self._put_bytes += put.size
        if not durable:
            self._keep(put)
            await self._limit()
        return stamp

    def has_room(self, node: int) -> bool:
        """Whether the server is not too far behind to be sent more."""
        return self._behind.get(node, 0) < PER_SERVER

    def sent(self, node: int, size: int) -> None:
        """Account for bytes sent to a server (or answered by it, then negative)."""
        self._behind[node] = self._behind.get(node, 0) + size
        if size < 0:
            self._room.unpark_all()

    async def _wait_for_room(self, put: ChunkPut) -> None:
        """Wait until the budget of bytes allows the put, and W servers take it."""
        put.aim()
        while (self._in_flight and self._in_flight + put.size > IN_FLIGHT) or not put.is_quorum(
            [*filter(self.has_room, put.preference)]
        ):
            await self._room.park()

    async def _send(self, put: ChunkPut) -> None:
        """Send until W servers have it; raises when they cannot be had."""
        self._in_flight += put.size
        put.start()
        deadline = self.clock.monotonic() + WRITE_TIMEOUT
        stale = 0
        while not put.enough():
            with trio.move_on_after(PATIENCE):
                await put.changed.wait()
            put.changed = trio.Event()
            if put.enough():
                break
            if self.clock.monotonic() >= deadline:
                raise put.error("timed out")
            if put.open and not put.outdated:
                put.send_next()  # somebody is silent: let another stand in
                continue
            old = [e for e in put.errors.values() if isinstance(e, StaleEpoch)]
            if not old or stale >= 10:
                raise old[0] if old else put.error("not written")
            stale += 1
            if not put.outdated:
                await trio.sleep(0.1 * stale)  # whoever owns our map is fetching a newer one
            put.outdated = False
            if not put.open:
                self._in_flight += put.size
            put.start()

    def put_ended(self, put: ChunkPut) -> None:
        """Every server asked so far has answered: its bytes are not in flight any more."""
        self._in_flight -= put.size
        self._room.unpark_all()

    def _keep(self, put: ChunkPut) -> None:
        old = self._unsynced.pop(put.chunk_id, None)
        self._unsynced_bytes += put.size - (old.size if old else 0)
        self._unsynced[put.chunk_id] = put

    async def _limit(self) -> None:
        """Start a barrier when many buffers are kept; wait for it when there are too many."""
        if self._unsynced_bytes < KEEP:
            return
        if self._nursery is not None and not self._background:
            self._background = True
            self._nursery.start_soon(self._sync_behind)
        if self._unsynced_bytes >= 2 * KEEP:
            await self._sync_all()

    async def _sync_behind(self) -> None:
        try:
            await self._sync_all()
        except DfsError as e:  # the buffers are kept; the next `sync` tries again and raises
            log.warning("a barrier in the background failed: %s", e)
        finally:
            self._background = False

    # ------------------------------------------------------------------------------------ barrier

    async def sync(self) -> None:
        """Make every chunk put by this client durable on >= W servers.

        Raises `NoQuorum` or `DiskFull`; then the chunks are still kept and the next call tries
        again.
        """
        await self._sync_all()

    async def _sync_all(self) -> None:
        wanted = list(self._unsynced)
        if not wanted:
            return
        async with self._barrier:  # who waited here finds that the one before did its work
            # By id: the same chunk may have been put again meanwhile.
            puts = [self._unsynced[chunk_id] for chunk_id in wanted if chunk_id in self._unsynced]
            if not puts:
                return
            self._syncs += 1
            unproven = await self._sync_servers(puts)
            again = [p for p in puts if p.chunk_id in unproven]
            for put in puts:
                if put.chunk_id not in unproven:
                    self._proven(put)
            if again:
                await self._put_all_again(again)

    def _proven(self, put: ChunkPut) -> None:
        """W servers have it durably: its buffers need not be kept, unless for a later put."""
        if self._unsynced.get(put.chunk_id) is put:
            del self._unsynced[put.chunk_id]
            self._unsynced_bytes -= put.size

    async def _sync_servers(self, puts: list[ChunkPut]) -> set[bytes]:
        """Ask every server that acknowledged something to sync; ids that fewer than W proved.

        Returns as soon as every chunk is proven, or when all answered or were silent for long.
        """
        cluster = self.get_map()
        # Only acknowledgements that are here when the requests leave are covered by the answers.
        acks = {
            p.chunk_id: {n: run for n, run in p.acks.items() if p.rounds.get(n, 0) >= p.least}
            for p in puts
        }
        runs: dict[int, int] = {}
        waiting: set[int] = set()
        changed = trio.Event()

        def answered(node: int, answer: tuple[Any, Buffer] | DfsError) -> None:
            waiting.discard(node)
            if not isinstance(answer, DfsError):
                runs[node] = answer[0][0]
            changed.set()

        members = {node.number for node in cluster.nodes}  # who left proves nothing any more
        for node in sorted({n for a in acks.values() for n in a} & members):
            waiting.add(node)
            self.rpc.request(
                cluster.address(CHUNK, node),
                "chunk.sync",
                (),
                timeout=SYNC_TIMEOUT,
                on_reply=partial(answered, node),
                priority=Priority.NORMAL,
            )
        while True:
            left = {
                p.chunk_id for p in puts if not p.is_quorum(self.provers(acks[p.chunk_id], runs))
            }
            if not left or not waiting:
                return left
            with trio.move_on_after(PATIENCE) as scope:
                await changed.wait()
            if scope.cancelled_caught:
                return left
            changed = trio.Event()

    def provers(self, acks: dict[int, int], runs: dict[int, int]) -> list[int]:
        """The servers that proved a chunk durable: they synced in the run that acknowledged it."""
        return [node for node, run_id in acks.items() if runs.get(node) == run_id]

    def proven(self, acks: dict[int, int], runs: dict[int, int]) -> int:
        """COMPAT(0.2): the number of `provers`."""
        return len(self.provers(acks, runs))

    async def _put_all_again(self, puts: list[ChunkPut]) -> None:
        """Servers restarted or vanished since they acknowledged: send the kept buffers again.

        Each waits for disks, which a few at a time share.  After an error nothing new is sent.
        """
        left = iter(puts)
        errors: list[DfsError] = []

        async def send() -> None:
            for put in left:
                again = ChunkPut(self, put.chunk_id, put.buffers, durable=True, least=put.least)
                self._reputs += 1
                try:
                    await self._send(again)
                except DfsError as e:
                    errors.append(e)
                else:
                    self._proven(put)
                if errors:
                    return

        async with trio.open_nursery() as nursery:
            for _ in range(min(AGAIN, len(puts))):
                nursery.start_soon(send)
        if errors:
            raise errors[0]

    async def touch(self, ids: Iterable[bytes]) -> list[bool]:
        """Renew chunks that may exist already: True = W homes hold it durably, stamp renewed.

        False means: put it.  Raises nothing for servers that do not answer; they do not count.
        """
        return [stamp >= 0 for stamp in await self.renew(ids)]

    async def renew(self, ids: Iterable[bytes], *, least: int = 0) -> list[int]:
        """`touch`, with the stamp that W copies have at least.

        0 before the first round of the collector, -1: put it.  `least` stands for the stamp of a
        server of a version without rounds, which deletes nothing.
        """
        touch = ChunkTouch(self.rpc, self.get_map, self.clock, self.quorum, least=least)
        return await touch.ask(ids)

    # ------------------------------------------------------------------------------------ reading

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Verified plain bytes of a chunk; see `ChunkReader.read`.

        A chunk that was prepared but is not put yet is read from memory.
        """
        prepared = self._prepared.get(chunk_id)
        if prepared is not None:
            return prepared.read(offset, length)
        return await self._reader.read(chunk_id, offset, length)

    async def read_encoded(self, chunk_id: bytes) -> Buffer:
        """A whole chunk as it is stored; see `ChunkReader.read_encoded`."""
        return await self._reader.read_encoded(chunk_id)

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """Verified plain bytes that can be had without waiting, else None."""
        prepared = self._prepared.get(chunk_id)
        if prepared is not None:
            return prepared.read(offset, length)
        return self._reader.short_circuit.read_nowait(chunk_id, offset, length)

    def statistics(self) -> dict[str, int]:
        """Counts for status pages and tests."""
        return {
            "puts": self._puts,
            "put_bytes": self._put_bytes,
            "in_flight": self._in_flight,
            "unsynced": len(self._unsynced),
            "unsynced_bytes": self._unsynced_bytes,
            "syncs": self._syncs,
            "reputs": self._reputs,
            **self._reader.statistics(),
        }


def _whole(piece: Buffer) -> Buffer:
    """The bytes that a view shows all of, else the view: a join of bytes lets other threads run."""
    if isinstance(piece, memoryview) and type(piece.obj) is bytes and len(piece.obj) == len(piece):
        return piece.obj
    return piece
