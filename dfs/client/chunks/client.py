"""The chunk client: writing chunks to their replicas, making them durable, and reading them.

A put waits for its turn in the scheduler, and returns when W replicas have the chunk. The remaining
copies complete in the background, within a memory limit. See `dfs.client.chunks.put` for failures.

Servers acknowledge a put from their page cache, so a commit must wait for `sync`
(`dfs.client.chunks.unsynced`). All retries are bounded, and an error lists every server's reply.

Erasure-coded chunks are written by `dfs.client.chunks.stripe_writer`, and read by
`dfs.client.chunks.stripe_reader`. New data whose fragments cannot be stored safely is replicated.
"""

import logging
import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from random import Random
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary, finalize, proxy

import trio

from dfs.base.allowance import MemoryAllowance
from dfs.base.buffers import immutable
from dfs.base.clock import Clock
from dfs.base.gc_epochs import gc_cycle_of
from dfs.base.ids import Redundancy, redundancy_for, scheme_in, scheme_of, with_copies
from dfs.chunks import format as chunks
from dfs.client.chunks.batch_reader import BatchReader
from dfs.client.chunks.damage import read_in_halves
from dfs.client.chunks.fingerprint_reader import FingerprintReader
from dfs.client.chunks.page_fetcher import PageFetcher
from dfs.client.chunks.put import ChunkPut
from dfs.client.chunks.quorum_watch import QuorumWatch
from dfs.client.chunks.reader import ChunkReader
from dfs.client.chunks.relay_routes import RelayRoutes
from dfs.client.chunks.store import PreparedChunk, PreparedStripe
from dfs.client.chunks.stripe_quorum import RenewalQuorum, StripeQuorum, stripe_scheme
from dfs.client.chunks.stripe_reader import StripeReader
from dfs.client.chunks.stripe_writer import StripeWriter
from dfs.client.chunks.touch import ChunkTouch
from dfs.client.chunks.unsynced import UnsyncedChunks
from dfs.client.cluster.locality import MACHINE_NAME_VARIABLE
from dfs.client.diskcache.blocks import CacheFormat
from dfs.client.diskcache.cache import DiskCache
from dfs.client.diskcache.directory import CacheDirectory
from dfs.client.scheduler.demand import SMALL
from dfs.client.scheduler.lane import MAX_SILENCE, Lane
from dfs.client.scheduler.ranges import ChunkRange, Deliver, read_each
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.client.scheduler.transfer import ScheduledTransfer
from dfs.cluster import chunk_replicas
from dfs.cluster.map import ClusterMap
from dfs.env import Buffer, Rpc
from dfs.errors import Corrupt, DfsError, DiskFull, NoQuorum
from dfs.rpc.descriptors import boot_id as this_machine
from dfs.rpc.peers import peers_of
from dfs.system.cgroup import usable_cores
from dfs.system.network.stack import network_stack_id
from dfs.system.scheduling.threads import Offload, ThreadPool

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

log = logging.getLogger(__name__)

INLINE = 64 << 10  # bytes that are encoded or verified in the event loop instead of on a thread
SHORT = 64 << 10  # the pieces of a chunk are joined if their average size is below this
THREADS = 2  # for hashing and compression; more if there are spare cores
MAX_THREADS = 6
IN_FLIGHT = 256 << 20  # bytes of memory for puts that some server has not answered yet
PER_SERVER = 64 << 20  # the same for one server; a server with such a backlog is skipped
REUSED_AT_ONCE = 8  # chunks that a server verifies for one request
WARN_EVERY = 600.0  # seconds between warnings that chunks are replicated instead of erasure-coded


class ChunkClient:
    """Writes and reads the chunks of one volume and its clones.

    Any number of tasks may put, read and sync. `sync` covers every put that returned before it was
    called. `put` copies mutable buffers, but those given to `prepare` must not change.

    - `copies`: returns the volume's redundancy class (`dfs.base.ids`), such as a number of copies.
    - `host`: this client's host in the cluster map, whose chunkserver is preferred for reads.
    - `offload`: runs the hashing and compression of large chunks; by default on `threads`
      threads. With it, nothing depends on the number of cores, as simulations require.
    - `machine`: identifies this machine for short-circuit reads; b"" disables them.
    """

    reader_class: type[ChunkReader] = ChunkReader
    stripe_quorum: type[StripeQuorum] = StripeQuorum

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        clock: Clock,
        *,
        salt: bytes,
        compress: bool = True,
        copies: Callable[[], Redundancy] = lambda: 0,
        random: Random,
        host: str = "",
        offload: Offload | None = None,
        machine: bytes | None = None,
    ) -> None:
        self.rpc = rpc
        self.get_map = get_map
        self.clock = clock
        self._salt = salt
        self._compress = compress
        self._copies = copies
        self._sealer: Sealer | None = None
        self.reserve_shares: list[int] = []
        self.threads = THREADS
        if offload is None:
            self.threads = max(THREADS, min(usable_cores() - 1, MAX_THREADS))
            pool = ThreadPool(self.threads, name="chunks")
            finalize(self, pool.close)
            offload = pool.run
        self.offload = offload
        self._reader = self.reader_class(
            rpc,
            get_map,
            clock,
            random=random,
            host=host,
            offload=self.offload,
            inline=INLINE,
            machine=this_machine() if machine is None else machine,
        )
        peers = peers_of(rpc, clock)
        self._stripe_reader = StripeReader(
            self._reader, get_map, peers, offload, hedges=self._reader.takes_detours
        )
        self._batches = BatchReader(rpc, get_map, clock, self._reader, self._read_stored)
        self._next_fallback_warning = 0.0
        self._disk_cache: DiskCache | None = None
        # Prepared chunks that are not put yet. The callers of `prepare` keep them alive.
        self._prepared: WeakValueDictionary[bytes, PreparedChunk] = WeakValueDictionary()
        self.pages = PageFetcher(rpc, get_map, clock, self._reader, self._prepared)
        self._in_flight = 0
        self._backlog: dict[int, int] = {}  # node -> bytes sent to it and not answered
        self.allowance = MemoryAllowance()  # for unsynced chunks, and each server's backlog
        self._stalled: set[int] = set()  # nodes above the allowance that have stopped replying
        self._unwritten = 0  # bytes of puts that are being sent and lack their quorum
        self._short_of_memory: list[ScheduledTransfer] = []
        stack = b""
        if machine is None:
            stack = network_stack_id()
            # The pods of a machine share its link, but have separate network stacks.
            host = host or os.environ.get(MACHINE_NAME_VARIABLE, "")
        self._routes = RelayRoutes(rpc, get_map, host, stack, random, peers=peers)
        self._stripe_writer = StripeWriter(self._routes)
        self.quorum_watch = QuorumWatch(rpc, get_map, self._lane)
        # A cycle of references would keep the threads of a discarded client alive.
        weak_self = proxy(self)
        self._unsynced = UnsyncedChunks(weak_self, self._lane, partial(type(self)._send, weak_self))
        self._puts = self._put_bytes = self._fallbacks = 0

    @property
    def put_flags(self) -> tuple[bool, int] | tuple[()]:
        """The arguments `copy` and `reserve` of `chunk.put`, if needed. 0.4 refuses them."""
        return (False, max(self.reserve_shares)) if self.reserve_shares else ()

    @property
    def _lane(self) -> Lane:
        return scheduler_of(self.rpc, self.clock).up

    @property
    def encrypts(self) -> bool:
        """Whether `encrypt` was called."""
        return self._sealer is not None

    def encrypt(self, sealer: "Sealer") -> None:
        """Encrypt and decrypt chunks with `sealer`. Call this before the first put or read."""
        self._sealer = self._reader.sealer = self._reader.short_circuit.sealer = sealer

    def use_disk_cache(self, directory: CacheDirectory) -> DiskCache:
        """Serve only `read` and `read_many` through a disk cache. Call this after `encrypt`."""
        cache_format = CacheFormat(self._salt, self._sealer)
        self._disk_cache = DiskCache(directory, cache_format, self._read_single, self.allowance)
        return self._disk_cache

    @property
    def has_disk_cache(self) -> bool:
        """Whether `use_disk_cache` was called. A direct use of `pages` would bypass that cache."""
        return self._disk_cache is not None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host background barriers, lanes, local connections and probes until cancelled."""
        async with trio.open_nursery() as nursery:
            self._unsynced.start(nursery)
            nursery.start_soon(self._run_readers, nursery)
            await nursery.start(self.quorum_watch.run)
            task_status.started()

    async def _run_readers(self, nursery: trio.Nursery) -> None:
        if not self._has_own_reads:
            self.pages.nursery = nursery
        try:
            await self._reader.short_circuit.run()
        finally:
            self.pages.nursery = None

    @property
    def _has_own_reads(self) -> bool:
        """COMPAT(0.5): a program's own way of reading must see every range."""
        return type(self).read is not ChunkClient.read or self.reader_class is not ChunkReader

    def quorum(self, cluster: ClusterMap, chunk_id: bytes = b"") -> int:
        """How many servers must have a chunk before it counts as written.

        COMPAT(0.1): without `chunk_id`, for a chunk with the cluster's number of copies.
        """
        return chunk_replicas.quorum(cluster, chunk_id)

    # ------------------------------------------------------------------------------------ writing

    async def put(self, data: Buffer | Sequence[Buffer], *, durable: bool = False) -> bytes:
        """Store 1 byte to 4 MiB as a chunk on at least W servers, and return its ID.

        Without `durable`, a commit may reference the chunk only after `sync`. Raises `DiskFull`,
        `NoQuorum`, or `StaleEpoch` if the cluster map stays outdated.
        """
        pieces = [data] if isinstance(data, bytes | bytearray | memoryview) else data
        prepared = await self.prepare([immutable(piece) for piece in pieces])
        await self.put_prepared(prepared, durable=durable)
        return prepared.chunk_id

    async def prepare(
        self, data: Buffer | Sequence[Buffer], *, paged: bool = False
    ) -> PreparedChunk:
        """Hash and encode a chunk; see `dfs.client.chunks.store.ChunkStore.prepare`.

        Does not yield up to 64 KiB.  Raises `InvalidArgument` for a size outside the limits.
        """
        pieces = [data] if isinstance(data, bytes | bytearray | memoryview) else list(data)
        length = sum([len(p) for p in pieces])
        redundancy = redundancy_for(self._copies(), length)
        if length <= INLINE:
            pieces, chunk_id, buffers = self._encode(pieces, paged)
        else:
            pieces, chunk_id, buffers = await self.offload(partial(self._encode, pieces, paged))
        if scheme := scheme_in(redundancy):
            fallback_id = with_copies(chunk_id, scheme.copies)
            stripe: PreparedStripe = await self.offload(
                PreparedStripe, scheme, buffers, pieces, fallback_id
            )
            return stripe
        chunk_id = with_copies(chunk_id, redundancy)
        prepared = self._prepared.get(chunk_id)  # equal data shares one object
        if prepared is None:
            prepared = self._prepared[chunk_id] = PreparedChunk(chunk_id, buffers, pieces)
        return prepared

    async def prepare_encoded(self, encoded: Buffer, setting: Redundancy) -> PreparedChunk:
        """Prepare a result of `read_encoded` for a volume with this redundancy class.

        This needs no key. The ID is final: a put fails instead of falling back to replicas.
        """
        header = chunks.ChunkHeader.parse(encoded)
        redundancy = redundancy_for(setting, header.length)
        if scheme := scheme_in(redundancy):
            stripe: PreparedStripe = await self.offload(PreparedStripe, scheme, (encoded,))
            return stripe
        return PreparedChunk(with_copies(header.chunk_id, redundancy), (encoded,), ())

    def _encode(
        self, pieces: list[Buffer], paged: bool
    ) -> tuple[list[Buffer], bytes, list[Buffer]]:
        """Return the pieces to keep, the chunk ID and the encoded buffers. May run on a thread."""
        if len(pieces) > 1 and sum([len(p) for p in pieces]) < SHORT * len(pieces):
            # Otherwise hundreds of small buffers would be handled once for each server.
            pieces = [b"".join([_underlying_bytes(p) for p in pieces])]
        chunk_id, buffers = chunks.encode(
            pieces, self._salt, compress=self._compress, sealer=self._sealer, paged=paged
        )
        return pieces, chunk_id, buffers

    async def put_prepared(
        self, prepared: PreparedChunk, *, durable: bool = False, least: int = 0
    ) -> int:
        """Like `put`, for a prepared chunk. Returns its GC epoch; see `ChunkStore.put_prepared`."""
        chunk_id = prepared.chunk_id
        if scheme := scheme_of(chunk_id):  # A stripe needs no fewer servers than its fallback.
            chunk_id = with_copies(chunk_id, scheme.copies)
        write = partial(self._store_prepared, prepared, durable, least)
        return await self.quorum_watch.limit(chunk_id, write)

    async def _store_prepared(self, prepared: PreparedChunk, durable: bool, least: int) -> int:
        failed = None
        if scheme_of(prepared.chunk_id):
            received = not isinstance(prepared, PreparedStripe)
            stripe = await self._as_stripe(prepared)
            transfer = await self._lane.admit(stripe.size)
            try:
                with transfer:
                    rule = self.stripe_quorum
                    return await self._put_stripe(transfer, stripe, rule, least, stand_ins=received)
            except (NoQuorum, DiskFull) as e:
                # `DiskFull` with a delay means that this user must wait, also to write replicas.
                must_wait = isinstance(e, DiskFull) and e.details
                if must_wait or transfer.expired or not stripe.fallback_id:
                    raise
                self._fall_back(stripe, e)
                failed = transfer
        put = ChunkPut(
            self, prepared.chunk_id, prepared.buffers, durable=durable, least=gc_cycle_of(least)
        )
        await self._send(put, failed)
        gc_epoch = put.fix_gc_epoch()
        self._prepared.pop(prepared.chunk_id, None)
        self._puts += 1
        self._put_bytes += put.size
        if not durable:
            await self._unsynced.keep(put)
        return gc_epoch

    async def _as_stripe(self, prepared: PreparedChunk) -> PreparedStripe:
        """Split a whole chunk that has the ID of a stripe, as it comes from a backup."""
        if isinstance(prepared, PreparedStripe):
            return prepared
        scheme = stripe_scheme(prepared.chunk_id)
        stripe: PreparedStripe = await self.offload(PreparedStripe, scheme, prepared.buffers)
        if stripe.chunk_id != prepared.chunk_id:
            raise Corrupt(
                f"the data of stripe {prepared.chunk_id.hex()[:16]} does not match its id"
            )
        return stripe

    async def _put_stripe(
        self,
        transfer: ScheduledTransfer,
        stripe: PreparedStripe,
        rule: type[StripeQuorum],
        least: int,
        *,
        stand_ins: bool = False,
    ) -> int:
        await self._wait_for_slow_servers(transfer)
        self._unwritten += stripe.size
        try:
            gc_epoch = await self._stripe_writer.put(
                self, transfer, stripe, rule, gc_cycle_of(least), stand_ins=stand_ins
            )
        finally:
            self._unwritten -= stripe.size
        transfer.succeed()
        self._puts += 1
        self._put_bytes += stripe.size
        return gc_epoch

    def _fall_back(self, stripe: PreparedStripe, cause: DfsError) -> None:
        stripe.chunk_id = stripe.fallback_id
        self._fallbacks += 1
        if self.clock.monotonic() >= self._next_fallback_warning:
            self._next_fallback_warning = self.clock.monotonic() + WARN_EVERY
            log.warning("new data is replicated instead of erasure-coded: %s", cause)

    def has_room(self, node: int) -> bool:
        """Whether the server's backlog allows another put."""
        return self._backlog.get(node, 0) < PER_SERVER and node not in self._stalled

    def sent(self, node: int, size: int) -> None:
        """Add bytes to a server's backlog. `size` is negative when the server has replied."""
        self._backlog[node] = self._backlog.get(node, 0) + size
        if size < 0:
            self._stalled.discard(node)
            for transfer in self._short_of_memory:
                transfer.wake()

    async def _wait_for_memory(self, transfer: ScheduledTransfer) -> None:
        """Wait briefly for a reply that frees memory. Any upload's progress counts as our own."""
        self._short_of_memory.append(transfer)
        try:
            await transfer.wait()
        finally:
            self._short_of_memory.remove(transfer)
        transfer.standstill = min(transfer.standstill, trio.current_time() - self._lane.moved_at)
        if transfer.expired:
            raise NoQuorum("a chunk was not written: the chunkservers do not answer earlier puts")

    def _above_allowance(self) -> set[int]:
        allows = self.allowance.allows
        return {node for node, size in self._backlog.items() if not allows(size)} - self._stalled

    async def _wait_for_slow_servers(self, transfer: ScheduledTransfer) -> None:
        """Wait for the servers whose backlog exceeds the allowance, but not for a straggler.

        A healthy server often lags by a small allowance, and skipping it would cost a replica. It
        is a straggler if it completes nothing for a while, although all puts have their quorum.
        """
        if transfer.size <= SMALL < self._unwritten:  # A small write does not wait for a copy.
            return
        since = trio.current_time()
        while self._above_allowance():
            in_flight = sum(self._backlog.values())
            await self._wait_for_memory(transfer)
            if self._unwritten or sum(self._backlog.values()) < in_flight:
                since = trio.current_time()
            elif trio.current_time() - since >= self._lane.patience:
                self._stalled |= self._above_allowance()

    async def _send(self, put: ChunkPut, failed: ScheduledTransfer | None = None) -> None:
        """Wait for the window and for memory, and send until W servers have the chunk.

        `failed` is the transfer of the stripe that the put replaces. If silent servers have held
        that up, the put does not queue again.
        """
        is_late = failed is not None and (failed.wasted > 0 or failed.in_outage)
        with await self._lane.admit(put.size, is_hedge=is_late) as transfer:
            if failed is not None:
                transfer.take_over(failed, min_timeout=MAX_SILENCE)
            if self._above_allowance():
                await self._wait_for_slow_servers(transfer)
            while self._in_flight and self._in_flight + put.size > IN_FLIGHT:
                await self._wait_for_memory(transfer)
            put.choose_servers()
            self._in_flight += put.size
            self._unwritten += put.size
            try:
                await put.run(transfer, self._routes)
            except NoQuorum:
                self._lane.note_failure(transfer)
                raise
            finally:
                self._unwritten -= put.size

    def put_ended(self, put: ChunkPut) -> None:
        """Return a put's bytes to the budget, once every server that it asked has replied."""
        self._in_flight -= put.size
        for transfer in self._short_of_memory:
            transfer.wake()

    # ------------------------------------------------------------------------------------ barrier

    @property
    def unsynced_bytes(self) -> int:
        """The size of the chunks that stay in memory until a barrier."""
        return self._unsynced.size

    def shrink(self, limit: int) -> None:
        """Start a barrier in the background if `unsynced_bytes` exceeds `limit`."""
        self._unsynced.shrink(limit)

    async def sync(self, ids: Iterable[bytes] | None = None) -> None:
        """Make these chunks, or all that this client has put, durable on at least W servers.

        After `NoQuorum` or `DiskFull` the chunks are still kept, and the next call tries again.
        """
        await self._unsynced.sync(ids)

    def provers(self, acks: dict[int, int], runs: dict[int, int]) -> list[int]:
        """The servers that proved a chunk durable: they synced in the run that acknowledged it."""
        return [node for node, run_id in acks.items() if runs.get(node) == run_id]

    def proven(
        self,
        acks: dict[int, int],
        runs: dict[int, int] | None = None,
        *,
        boots: dict[int, int] | None = None,
    ) -> int:
        """COMPAT(0.2): the number of `provers`. Release 0.1 called `runs` `boots`."""
        return len(self.provers(acks, runs or boots or {}))

    async def touch(self, ids: Iterable[bytes]) -> list[bool]:
        """Renew chunks that may already exist. True: W replicas have it durably. False: put it.

        Unresponsive servers do not count, and cause no error.
        """
        return [gc_epoch >= 0 for gc_epoch in await self.renew(ids)]

    async def renew(self, ids: Iterable[bytes], *, least: int = 0) -> list[int]:
        """Like `touch`, but return the GC epoch that W copies have, or -1 to put the chunk.

        The epoch is 0 before the first GC cycle. A server of a release without GC cycles never
        deletes chunks, and counts as having the epoch `least`.
        """
        touch = ChunkTouch(
            self.rpc,
            self.get_map,
            self.clock,
            self.quorum,
            least=least,
            stripe_quorum=self.stripe_quorum,
        )
        return await touch.ask(ids)

    async def reuse(self, ids: Iterable[bytes], *, least: int = 0) -> list[int]:
        """Like `renew`, for a caller that can get the data: only verified copies count."""
        left = iter(ids)
        found = list[int]()
        while batch := [*islice(left, REUSED_AT_ONCE)]:
            touch = ChunkTouch(
                self.rpc,
                self.get_map,
                self.clock,
                self.quorum,
                least=least,
                stripe_quorum=self.stripe_quorum,
                verify=True,
            )
            found += await touch.ask(batch)
        return found

    async def keep_stripe(self, stripe_id: bytes, *, least: int = 0) -> int:
        """See `ChunkStore.keep_stripe`."""
        touch = ChunkTouch(
            self.rpc,
            self.get_map,
            self.clock,
            self.quorum,
            least=least,
            stripe_quorum=RenewalQuorum,
        )
        (gc_epoch,) = await touch.ask([stripe_id])
        if gc_epoch >= least:
            return gc_epoch
        # Encoding the plain data anew could compress it differently, which changes the ID.
        whole = PreparedChunk(stripe_id, (await self.read_encoded(stripe_id),), ())
        stripe = await self._as_stripe(whole)
        with await self._lane.admit(stripe.size) as transfer:
            return await self._put_stripe(transfer, stripe, RenewalQuorum, least)

    # ------------------------------------------------------------------------------------ reading

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Return verified plain bytes of a chunk; see `ChunkReader.read`.

        A chunk that is prepared but not yet put is read from memory.
        """
        prepared = self._prepared.get(chunk_id)
        if prepared is not None:
            return prepared.read(offset, length)
        if self._disk_cache is not None:
            return await self._disk_cache.read(chunk_id, offset, length)
        return await self._read_single(chunk_id, offset, length)

    async def read_many(self, ranges: Sequence[ChunkRange], deliver: Deliver) -> None:
        """`read` many short ranges with few requests; see `ReadRanges`."""
        if self._has_own_reads:
            await read_each(self.read, ranges, deliver)
            return
        stored: list[ChunkRange] = []
        unsent: list[ChunkRange] = []
        for wanted in ranges:
            chunk_id, _, _ = wanted
            (unsent if chunk_id in self._prepared else stored).append(wanted)
        if unsent:
            await read_each(self.read, unsent, deliver)
        if self._disk_cache is not None:
            await self._disk_cache.read_many(stored, deliver, self._batches.read_many)
        else:
            await self._batches.read_many(stored, deliver)

    async def _read_single(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        data = await self.pages.read(chunk_id, offset, length)
        return await self._read_stored(chunk_id, offset, length) if data is None else data

    async def _read_stored(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        try:
            return await self._reader_for(chunk_id).read(chunk_id, offset, length)
        except DfsError as e:
            return await read_in_halves(self._read_stored, chunk_id, offset, length, e)

    def connect_local_servers(self) -> None:
        """Prepare short-circuit reads, so that even the first read is one. Needs `run`."""
        self._reader.short_circuit.connect_local_servers()

    def _reader_for(self, chunk_id: bytes) -> ChunkReader | StripeReader:
        return self._stripe_reader if scheme_of(chunk_id) else self._reader

    async def read_encoded(self, chunk_id: bytes) -> Buffer:
        """A whole encoded chunk, also for a stripe; see `ChunkReader.read_encoded`."""
        return await self._reader_for(chunk_id).read_encoded(chunk_id)

    def fingerprints(self) -> FingerprintReader:
        """Return a reader of hashes for the download of one file."""
        return FingerprintReader(self.rpc, self.get_map, self._reader)

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """COMPAT(0.6): return plain bytes of a chunk that is still in memory, otherwise None."""
        prepared = self._prepared.get(chunk_id)
        return None if prepared is None else prepared.read(offset, length)

    def statistics(self) -> dict[str, int]:
        """Return counters for metrics and tests."""
        return {
            "puts": self._puts,
            "put_bytes": self._put_bytes,
            "in_flight": self._in_flight,
            **self._unsynced.statistics(),
            "erasure_fallbacks": self._fallbacks,
            "degraded_reads": self._stripe_reader.degraded_reads,
            **self._reader.statistics(),
            **self.pages.statistics(),
        }


def _underlying_bytes(piece: Buffer) -> Buffer:
    """Unwrap a view of a whole `bytes` object, because joining `bytes` releases the GIL."""
    if isinstance(piece, memoryview) and type(piece.obj) is bytes and len(piece.obj) == len(piece):
        return piece.obj
    return piece
