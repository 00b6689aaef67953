"""The `chunk.*` requests: the entry points of every write and read on a chunkserver.

A put verifies every block before it stores or acknowledges anything. A get verifies nothing,
because the client does so and can try another replica. Only a quarantined copy is verified, and
its damaged parts count as absent.

Each request carries the epoch of the caller's cluster map. A write from before the partition's last
change is refused, so that no caller counts a former replica towards its quorum. Chunks never
change, so a read is served at any epoch. If the chunk is absent, a reader with an old map gets the
new map instead of `NotFound`.

A chunk's *stamp* is the GC epoch of its last put or touch (`dfs.base.gc_epochs`). A *touch* renews
the stamp without sending the data, which protects the chunk from the collector. `run_id` identifies
this process, so that a client notices a restart that may have lost unsynced puts. `ctx.grants` is
set only for a restricted user, whose writes are charged to an account (`accounts.py`).
"""

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from dfs.auth.grants import Grants
from dfs.base.gc_epochs import CYCLE_BASE, gc_epoch_of
from dfs.base.hashing import DIGEST_SIZE, PARTITIONS, partition_of
from dfs.base.ids import WHOLE, index_of, is_paged, scheme_of
from dfs.base.record_pages import pages_around
from dfs.chunks import format as chunks
from dfs.chunks import salvage
from dfs.chunks.fingerprints import range_digests
from dfs.chunkserver import older_clients
from dfs.chunkserver.accounts import UserAccounts
from dfs.chunkserver.disk_queue import DiskQueueProgress
from dfs.chunkserver.gathering import gather
from dfs.chunkserver.replication.catchup import CatchUp
from dfs.chunkserver.replication.handover import HandOver
from dfs.chunkserver.replication.peers import ChunkPeers
from dfs.chunkserver.replication.repair import Repair
from dfs.chunkserver.store.segments import SegmentStore, allocate_record
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK
from dfs.daemon.arrivals import ArrivalLog
from dfs.daemon.gc_cycle import GcCycleKeeper
from dfs.daemon.health import Health
from dfs.env import Answer, Buffer, Env, Handler, Priority, RequestContext
from dfs.errors import Busy, Corrupt, DiskFull, InvalidArgument, NotFound, StoreFailed
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper, stale_epoch_error
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.blob_rpc import ArrivedReply, ArrivedRequest
from dfs.wire.methods.chunk_rpc import (
    ChunkAccountsReply,
    ChunkAccountsRequest,
    ChunkAdoptRequest,
    ChunkDeleteReply,
    ChunkDeleteRequest,
    ChunkDigestReply,
    ChunkDigestRequest,
    ChunkFenceReply,
    ChunkFenceRequest,
    ChunkGatherReply,
    ChunkGatherRequest,
    ChunkGetReply,
    ChunkGetRequest,
    ChunkListReply,
    ChunkListRequest,
    ChunkLocateReply,
    ChunkLocateRequest,
    ChunkProgressReply,
    ChunkPutReply,
    ChunkPutRequest,
    ChunkQueueReply,
    ChunkQueueRequest,
    ChunkReportReply,
    ChunkReportRequest,
    ChunkReuseRequest,
    ChunkSalvageReply,
    ChunkSalvageRequest,
    ChunkSummaryReply,
    ChunkSummaryRequest,
    ChunkSumsReply,
    ChunkSumsRequest,
    ChunkSyncReply,
    ChunkTouchReply,
    ChunkTouchRequest,
)
from dfs.wire.older_callers import knows_format_6, refusal_of_older_caller

INLINE = 72 << 10  # bytes (a block and its header) that are verified without a thread
LIST_LIMIT = 10_000
LOCATE_LIMIT = 1000
DIGEST_LIMIT = 2048
REUSE_LIMIT = 16
CHECKS = 3  # of one copy before a write gives up
MAX_CLOCK_SKEW = 3600 * 10**9  # ns; a stamp further in the future comes from a broken clock


@dataclass(slots=True)
class _PendingCheck:
    """A verification in progress. `found` is its result, for `chunk.report`."""

    done: trio.Event = field(default_factory=trio.Event)
    found: str = ""


@dataclass(slots=True)
class ChunkHandlers:
    """One method for each `chunk.*` request. `dfs.wire.methods.chunk_rpc` declares them."""

    env: Env
    run_id: int
    keeper: MapKeeper
    peers: ChunkPeers
    store: SegmentStore
    cycles: GcCycleKeeper
    arrivals: ArrivalLog
    accounts: UserAccounts
    repair: Repair
    catch_up: CatchUp
    hand_over: HandOver
    health: Health
    served_bytes: int = 0  # by `chunk.get` and `chunk.gather`
    program_bytes: int = 0  # read and written, except by background work
    _queue: DiskQueueProgress = field(init=False)
    _checks: dict[bytes, _PendingCheck] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._queue = DiskQueueProgress(self.env.clock.monotonic)

    def table(self) -> dict[str, Handler]:
        """Return the handlers by RPC name. The map keeper guards and counts the writes."""

        def one(request: ChunkPutRequest | ChunkAdoptRequest) -> list[int]:
            return [_partition(request.chunk_id)]

        def many(request: ChunkTouchRequest | ChunkReuseRequest | ChunkDeleteRequest) -> list[int]:
            return [_partition(i) for i in request.chunk_ids]

        return dict(
            [
                calls.serve(chunk_rpc.PUT, self.keeper.guard(self._put, one, role=CHUNK)),
                calls.serve(chunk_rpc.TOUCH, self.keeper.guard(self._touch, many, role=CHUNK)),
                calls.serve(chunk_rpc.REUSE, self.keeper.guard(self._reuse, many, role=CHUNK)),
                calls.serve(chunk_rpc.DELETE, self.keeper.guard(self._delete, many, role=CHUNK)),
                calls.serve(chunk_rpc.ADOPT, self.keeper.guard(self._adopt, one, role=CHUNK)),
                calls.serve(chunk_rpc.SYNC, self._sync),
                calls.serve(chunk_rpc.GATHER, self._gather),
                calls.serve(chunk_rpc.GET, self._get),
                calls.serve(chunk_rpc.DIGEST, self._digest),
                calls.serve(chunk_rpc.QUEUE, self._describe_queue),
                calls.serve(chunk_rpc.LOCATE, self._locate),
                calls.serve(chunk_rpc.REPORT, self._report),
                calls.serve(chunk_rpc.SALVAGE, self._salvage),
                calls.serve(chunk_rpc.LIST, self._list),
                calls.serve(chunk_rpc.SUMMARY, self._summary),  # COMPAT(0.3)
                calls.serve(chunk_rpc.SUMS, self._sums),
                calls.serve(chunk_rpc.ARRIVED, self._arrived),
                calls.serve(chunk_rpc.ACCOUNTS, self._list_accounts),
                calls.serve(chunk_rpc.FENCE, self._fence),
                calls.serve(chunk_rpc.PROGRESS, self._progress),
            ]
        )

    async def _put(
        self, ctx: RequestContext, request: ChunkPutRequest, data: memoryview
    ) -> Answer[ChunkPutReply]:
        """Store a chunk, or renew an intact copy. Sync it if the caller asks for that."""
        chunk_id = request.chunk_id
        self._check_disk()
        self._check_write(ctx, chunk_id)
        self._check_storable(chunk_id, ctx.epoch)
        store = self.store
        from_server = bool(request.copy)
        cycle = self.cycles.now
        # A client's stamp is ignored: a wrong clock could make the chunk seem old enough for GC.
        stamp = self._stamp(request.stamp if from_server else 0)
        if from_server and store.condemned(chunk_id, stamp):
            # A copy of garbage counts as stored.
            return ChunkPutReply(stored_new=False, run=self.run_id, cycle=cycle), b""
        if ctx.grants is not None:
            self.accounts.check(ctx.grants, chunk_id, len(data))
        arrived = self.env.clock.monotonic()
        new = False
        write = self._queue.begin_write(arrived)
        try:
            if store.has(chunk_id):
                await self._drop_if_corrupt(chunk_id)
            if not await store.renew(chunk_id, stamp):
                header, pages = await self._verify(chunk_id, data)
                # A nearly full disk refuses such chunks, and the client tries the next fallback.
                moved = from_server or not self.peers.is_replica(chunk_id)
                new = await store.put(
                    chunk_id,
                    [data],
                    len(data),
                    header.length,
                    stamp,
                    moved=moved,
                    copy=from_server,
                    pages=pages,
                    reserve=request.reserve or 0,
                )
            if ctx.grants is not None:
                self.accounts.add(ctx.grants, chunk_id, len(data), new=new)
            self._count_bytes(ctx, len(data))  # A sync would release many puts in one burst.
            if request.durable:
                await store.sync()
            if chunk_id in store.quarantine.ids:
                await store.sync()
                await store.release_quarantine(chunk_id)
        finally:
            self._queue.end_write(write)
        self._queue.note_finished(arrived)
        return ChunkPutReply(stored_new=new, run=self.run_id, cycle=cycle), b""

    async def _verify(
        self, chunk_id: bytes, data: memoryview
    ) -> tuple[chunks.ChunkHeader, memoryview | None]:
        """Verify a chunk and return its header. A large chunk also gets aligned pages."""
        if len(data) <= INLINE:
            return chunks.verify(data, chunk_id), None
        return await self.env.disk.run(_verify, chunk_id, data)

    async def _drop_if_corrupt(self, chunk_id: bytes) -> None:
        """Verify a copy on which a writer is about to rely instead of its own bytes."""
        for _ in range(CHECKS):  # A copy that changes meanwhile is verified again.
            try:
                await self.store.check(chunk_id)
            except NotFound:
                return
            except Busy as e:
                # Its segment cannot be opened, so the writer must use another server.
                raise StoreFailed(str(e)) from e
            except Corrupt as e:
                await self.repair.handle_corrupt(chunk_id, f"found by a write: {e}")
            else:
                return
        self.store.disk_watch.check_write(chunks.MAX_ENCODED)  # The quarantine may lack room.
        raise StoreFailed(f"the corrupt chunk {chunk_id.hex()[:16]} cannot be replaced")

    async def _reuse(
        self, ctx: RequestContext, request: ChunkReuseRequest, data: memoryview
    ) -> Answer[ChunkTouchReply]:
        """Like `_touch`, but report a corrupt copy as absent, so that the client sends it again."""
        if len(ids := request.chunk_ids) > REUSE_LIMIT:
            raise InvalidArgument(f"{len(ids)} chunks exceed the limit of {REUSE_LIMIT}")
        self._check_disk()
        if not knows_format_6(ctx.release):
            older_clients.check_renewal(ids)
        if not any(map(self.store.has, ids)):  # New data need not wait for the disk's sync.
            return ChunkTouchReply((False,) * len(ids), self.cycles.now), b""
        for chunk_id in filter(self.store.has, ids):
            self._check_write(ctx, chunk_id)
            await self._drop_if_corrupt(chunk_id)
        return await self._touch(ctx, ChunkTouchRequest(chunk_ids=ids, stamp=request.stamp), data)

    async def _touch(
        self, ctx: RequestContext, request: ChunkTouchRequest, _data: memoryview
    ) -> Answer[ChunkTouchReply]:
        """Renew stamps and report which chunks exist. A server sends its own stamps."""
        ids = request.chunk_ids
        self._check_disk()
        for chunk_id in ids:
            self._check_write(ctx, chunk_id)
        if not knows_format_6(ctx.release):
            older_clients.check_renewal(ids)
        if request.stamps is not None:
            if len(request.stamps) != len(ids):
                raise InvalidArgument(f"{len(request.stamps)} GC epochs for {len(ids)} chunks")
            stamps = [self._stamp(s) for s in request.stamps]
            # Servers of older releases expect a reply without the GC cycle.
            return ChunkTouchReply(renewed=tuple(await self.store.touch(ids, stamps))), b""
        cycle = self.cycles.now
        if ctx.grants is not None:
            renewed = await self._touch_for(ctx.grants, ids)
        else:
            renewed = tuple(await self.store.touch(ids, self._stamp(0)))
        return ChunkTouchReply(renewed, cycle), b""

    async def _touch_for(self, user: Grants, ids: Sequence[bytes]) -> tuple[bool, ...]:
        """Touch chunks for a restricted user. A chunk that exceeds the account counts as absent."""
        get = self.store.index.get
        renewed = []
        for chunk_id in ids:
            if (entry := get(chunk_id)) is None:
                continue
            with contextlib.suppress(DiskFull):
                self.accounts.check(user, chunk_id, entry.stored)
                self.accounts.add(user, chunk_id, entry.stored, new=False)
                renewed.append(chunk_id)
        there = await self.store.touch(renewed, self._stamp(0))
        found = {i for i, held in zip(renewed, there, strict=True) if held}
        return tuple(i in found for i in ids)

    async def _sync(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[ChunkSyncReply]:
        self._check_disk()
        write = self._queue.begin_write(self.env.clock.monotonic())
        try:
            await self.store.sync()
        finally:
            self._queue.end_write(write)
        return ChunkSyncReply(run=self.run_id), b""

    async def _get(
        self, ctx: RequestContext, request: ChunkGetRequest, _data: memoryview
    ) -> Answer[ChunkGetReply]:
        """Return the header and a range of blocks of a chunk, or an excerpt."""
        chunk_id = request.chunk_id
        if not knows_format_6(ctx.release) and is_paged(chunk_id):
            raise refusal_of_older_caller(f"chunk {chunk_id.hex()[:16]}")
        partition = _partition(chunk_id)
        entry = self.store.index.get(chunk_id)
        stamp = entry.stamp if entry else 0
        arrived = self.env.clock.monotonic()
        try:
            if request.length:
                read = self.store.reader.read_range(chunk_id, request.offset or 0, request.length)
            else:
                read = self.store.read(chunk_id, request.first_block, request.blocks)
            plain, buffers = await read
        except NotFound:
            self._check_epoch(ctx, partition)
            if not self.store.is_quarantined(chunk_id):
                raise
            copy, stamp = await self.store.read_unverified(chunk_id)
            plain, buffers = await self._read_intact(copy, request)
        except Corrupt as e:
            await self.repair.handle_corrupt(chunk_id, str(e))
            raise
        size = sum(map(len, buffers))
        self.served_bytes += size
        self._note_finished(ctx, size, arrived)
        return ChunkGetReply(plain_length=plain, stamp=stamp), buffers

    async def _read_intact(self, copy: bytes, request: ChunkGetRequest) -> tuple[int, list[Buffer]]:
        """Answer a get from a corrupt copy. Raises `NotFound` if the range is damaged."""
        chunk_id = request.chunk_id
        if request.length:
            read = partial(salvage.intact_range, offset=request.offset or 0, length=request.length)
        else:
            read = partial(salvage.intact_blocks, first=request.first_block, count=request.blocks)
        try:
            plain, answer = await self.env.disk.run(read, copy, chunk_id)
        except Corrupt as e:
            text = f"this chunkserver's copy of chunk {chunk_id.hex()[:16]} is damaged: {e}"
            raise NotFound(text, chunk_rpc.DAMAGED) from e
        return plain, [answer]

    async def _salvage(
        self, _ctx: RequestContext, request: ChunkSalvageRequest, _data: memoryview
    ) -> Answer[ChunkSalvageReply]:
        data, stamp = await self.store.read_unverified(request.chunk_id)
        return ChunkSalvageReply(stamp), data

    async def _adopt(
        self, _ctx: RequestContext, request: ChunkAdoptRequest, data: memoryview
    ) -> Answer[tuple[()]]:
        """Keep the intact parts of a corrupt copy, unless a good one is here or it is garbage."""
        chunk_id = request.chunk_id
        self._check_disk()
        if len(data) > chunks.MAX_ENCODED + salvage.MAX_HEADER:
            raise InvalidArgument(f"{len(data)} bytes are no copy of a chunk")
        if not self.peers.is_replica(chunk_id):
            raise Busy(f"chunk {chunk_id.hex()[:16]} does not belong on this chunkserver")
        await self._drop_if_corrupt(chunk_id)
        stamp = self._stamp(request.stamp)
        (has_good_copy,) = await self.store.touch([chunk_id], stamp)
        if not has_good_copy and not self.store.condemned(chunk_id, stamp):
            await self.store.adopt_corrupt(chunk_id, bytes(data), stamp, torn=request.torn)
            self.repair.add(chunk_id, "corrupt on another server")
            self.arrivals.note(chunk_id)
        return (), b""

    async def _gather(
        self, ctx: RequestContext, request: ChunkGatherRequest, _data: memoryview
    ) -> Answer[ChunkGatherReply]:
        """Return many ranges. The client learns from a `chunk.get` why one is unavailable."""
        arrived = self.env.clock.monotonic()
        answers = await gather(self.store, self.env.clock, request.ranges)
        sizes = []
        buffers: list[Buffer] = []
        corrupt: dict[bytes, Corrupt] = {}
        for (chunk_id, _, _), answer in zip(request.ranges, answers, strict=False):
            if isinstance(answer, list):
                sizes.append(sum(map(len, answer)))
                buffers += answer
            else:
                sizes.append(0)
                if isinstance(answer, Corrupt):
                    corrupt[chunk_id] = answer
        for chunk_id, error in corrupt.items():
            await self.repair.handle_corrupt(chunk_id, str(error))
        payload = b"".join(buffers)
        self.served_bytes += len(payload)
        self._note_finished(ctx, len(payload), arrived)
        return ChunkGatherReply(tuple(sizes)), payload

    async def _digest(
        self, ctx: RequestContext, request: ChunkDigestRequest, _data: memoryview
    ) -> Answer[ChunkDigestReply]:
        """Hash ranges of verified blocks. The client reports a corrupt copy, as after a get."""
        chunk_id, ranges = request
        size = sum(length for _, length in ranges)
        if len(ranges) > DIGEST_LIMIT or not 0 < size <= chunks.MAX_CHUNK:
            raise InvalidArgument(f"cannot hash {len(ranges)} ranges of {size} bytes at once")
        arrived = self.env.clock.monotonic()
        blocks = [offset // chunks.BLOCK for offset, _ in ranges]
        first = min(blocks)
        _, buffers = await self.store.read(chunk_id, first, max(blocks) + 1 - first)
        stored = b"".join(buffers)
        digests = await self.env.disk.run(range_digests, stored, chunk_id, first, ranges)
        self._note_finished(ctx, len(stored), arrived)
        return ChunkDigestReply(tuple(digests)), b""

    def _note_finished(self, ctx: RequestContext, size: int, arrived: float) -> None:
        self._count_bytes(ctx, size)
        self._queue.note_finished(arrived)

    def _count_bytes(self, ctx: RequestContext, size: int) -> None:
        """Count bytes once they are read or written, because only that shows the disk's speed."""
        if ctx.priority != Priority.BACKGROUND:
            self.program_bytes += size

    def _describe_queue(
        self, _ctx: RequestContext, request: ChunkQueueRequest, _data: memoryview
    ) -> Answer[ChunkQueueReply]:
        return self._queue.report(writes=bool(request.writes)), b""

    def _locate(
        self, ctx: RequestContext, request: ChunkLocateRequest, _data: memoryview
    ) -> Answer[ChunkLocateReply]:
        """Return the positions of chunks, for short-circuit reads."""
        if not knows_format_6(ctx.release):
            older_clients.check_search(request.chunk_ids[:LOCATE_LIMIT], self.store.has)
        found = map(self.store.index.get, request.chunk_ids[:LOCATE_LIMIT])
        places = tuple((e.segment, e.offset, e.stored, e.plain) if e else None for e in found)
        return ChunkLocateReply(run=self.run_id, places=places), b""

    async def _report(
        self, ctx: RequestContext, request: ChunkReportRequest, _data: memoryview
    ) -> Answer[ChunkReportReply]:
        """Verify a chunk that a reader has reported. Concurrent reports share one verification."""
        chunk_id = request.chunk_id
        if not knows_format_6(ctx.release):
            older_clients.check_search((chunk_id,), self.store.has)
        self._check_storable(chunk_id)
        while (check := self._checks.get(chunk_id)) is not None:
            await check.done.wait()
            if check.found:  # otherwise that request was cancelled
                return ChunkReportReply(action=check.found), b""
        check = self._checks[chunk_id] = _PendingCheck()
        try:
            check.found = await self.repair.verify(chunk_id)
        finally:
            del self._checks[chunk_id]
            check.done.set()
        if check.found == "absent":  # If it was garbage, the collector ends its repair.
            self.arrivals.note(chunk_id)
        return ChunkReportReply(action=check.found), b""

    def _list(
        self, ctx: RequestContext, request: ChunkListRequest, _data: memoryview
    ) -> Answer[ChunkListReply]:
        last_partition = request.last_partition or 0  # 0 lists all partitions
        page = self.store.index.after(request.after_id, _page_size(request.limit), last_partition)
        if not knows_format_6(ctx.release):
            older_clients.check_listing((chunk_id for chunk_id, _ in page), self.health)
        return ChunkListReply(chunks=tuple((i, e.plain, e.stored, e.stamp) for i, e in page)), b""

    def _summary(
        self, _ctx: RequestContext, request: ChunkSummaryRequest, _data: memoryview
    ) -> Answer[ChunkSummaryReply]:
        index = self.store.index
        reply = ChunkSummaryReply(partitions=PARTITIONS, classes=index.classes())
        return reply, index.summary(request.copies or 0)

    def _sums(
        self, _ctx: RequestContext, request: ChunkSumsRequest, _data: memoryview
    ) -> Answer[ChunkSumsReply]:
        index = self.store.index
        return ChunkSumsReply(classes=index.classes()), index.sparse_summary(request.copies)

    async def _delete(
        self, ctx: RequestContext, request: ChunkDeleteRequest, _data: memoryview
    ) -> Answer[ChunkDeleteReply]:
        ids = request.chunk_ids
        before = request.before  # a stamp; 0 or None deletes unconditionally
        for chunk_id in ids:
            self._check_write(ctx, chunk_id)
        if before:  # chunks that were touched after the collector's decision stay
            await self.store.delete(ids, before - 1, unwanted=True)
        else:
            await self.store.delete(ids, self.env.clock.time_ns())
        left = tuple(i for i in ids if self.store.has(i))
        self.accounts.release(set(ids).difference(left))
        self.accounts.note_spared(left)
        return ChunkDeleteReply(spared=left), b""

    def _list_accounts(
        self, _ctx: RequestContext, request: ChunkAccountsRequest, _data: memoryview
    ) -> Answer[ChunkAccountsReply]:
        self.accounts.release(request.named)
        at, found = self.accounts.page_for_gc(request.at, _page_size(request.limit))
        return ChunkAccountsReply(at, chunks=tuple(found)), b""

    def _arrived(
        self, _ctx: RequestContext, request: ArrivedRequest, _data: memoryview
    ) -> Answer[ArrivedReply]:
        after, names = self.arrivals.after(request.cursor, request.round, _page_size(request.limit))
        get = self.store.index.get
        objects = tuple((i, e.stored if (e := get(i)) else 0) for i in names)
        return ArrivedReply(cursor=after, objects=objects), b""

    async def _fence(
        self, _ctx: RequestContext, request: ChunkFenceRequest, _data: memoryview
    ) -> Answer[ChunkFenceReply]:
        """Return the oldest epoch of any write in progress, and the partitions under repair."""
        if request.epoch > self.keeper().epoch:
            await self.keeper.catch_up(request.epoch)
        doubtful = sorted({partition_of(chunk_id) for chunk_id in self.repair.pending()})
        return ChunkFenceReply(fenced=self.keeper.fenced, partitions=tuple(doubtful)), b""

    def _progress(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[ChunkProgressReply]:
        progress = self.catch_up.completion()
        if self.keeper().interim_servers:
            done = self.keeper.fenced >= progress.epoch and self.hand_over.is_done()
            progress = replace(progress, handed_over=done)
        return chunk_rpc.PROGRESS.reply.decode(progress.fields()), b""

    def _check_storable(self, chunk_id: bytes, epoch: int = 0) -> None:
        """Refuse an ID that no worker would repair or move."""
        if (scheme := scheme_of(chunk_id)) is None:
            return
        if index_of(chunk_id) == WHOLE:
            raise InvalidArgument(
                f"chunk {chunk_id.hex()[:16]} is erasure-coded: name one of its fragments"
            )
        if not replicas_of(node_map := self.keeper(), chunk_id):
            if 0 < epoch < node_map.epoch:  # the writer does not know that the scheme was disabled
                raise stale_epoch_error(node_map, epoch, node_map.epoch)
            raise InvalidArgument(f"erasure coding {scheme} is not enabled in this cluster")

    def _check_write(self, ctx: RequestContext, chunk_id: bytes) -> None:
        self._check_epoch(ctx, _partition(chunk_id))

    def _check_disk(self) -> None:
        """A disk that fails its probe may still accept data, but must not count as a replica."""
        if fault := self.health.disk_fault:
            raise StoreFailed(f"writes are refused, because {fault}")

    def _check_epoch(self, ctx: RequestContext, partition: int) -> None:
        """Refuse a map from before the partition's last change. Epoch 0 skips the check."""
        node_map = self.keeper()
        if ctx.epoch and ctx.epoch < node_map.epoch:
            changed = node_map.last_change(CHUNK, partition)
            if ctx.epoch < changed:
                raise stale_epoch_error(node_map, ctx.epoch, changed)

    def _stamp(self, stamp: object) -> int:
        """Return the stamp of another server's copy if it is plausible, or else the current one.

        Callers pass 0 to get the current stamp.
        """
        now = self.env.clock.time_ns()
        cycle = self.cycles.now
        if isinstance(stamp, int) and (0 < stamp < now + MAX_CLOCK_SKEW or stamp >= CYCLE_BASE):
            return stamp
        return gc_epoch_of(cycle) if cycle else now


def _verify(chunk_id: bytes, data: memoryview) -> tuple[chunks.ChunkHeader, memoryview]:
    """Verify a large chunk. Unless it has arrived in pages for O_DIRECT, copy it into some."""
    if pages := pages_around(data):
        return chunks.verify(data, chunk_id), pages
    pages, chunk = allocate_record(len(data))
    return chunks.verify(data, chunk_id, chunk), pages


def _page_size(limit: int) -> int:
    return max(1, min(limit, LIST_LIMIT))


def _partition(chunk_id: object) -> int:
    if not isinstance(chunk_id, bytes) or len(chunk_id) != DIGEST_SIZE:
        raise InvalidArgument("a chunk id has 32 bytes")
    return partition_of(chunk_id)
