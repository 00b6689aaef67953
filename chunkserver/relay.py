"""The requests with which servers pass a client's chunk on, so that it leaves the client once.

1. `chunk.offer`: the client sends the bytes to one replica, the *source*, which keeps them in
   memory. The reply waits for no write, so a full or hung disk there delays no other replica.
2. `chunk.pull`: the client asks every replica, including the source, to store these bytes.
3. `chunk.take`: the other replicas get them from the source in parallel, so a slow one delays only
   itself. The client varies the source, which spreads this traffic over the servers' links.

The source of an erasure-coded chunk splits it, and each home pulls only its fragment.

A pull obtains the bytes, and then calls the handler of `chunk.put` with the context of the client's
own request. The server that supplied the bytes has no part in any check or acknowledgement.

A pull runs in a task of its own, so it finishes even if the client has left with its quorum. While
it advances, its request is answered with the progress, and the client asks again. While it does
not, the request stays unanswered, so that a hung disk looks the same as it does for a put.

A source that sends slowly also delays the pulls that wait for the buffers of its takers. A client
that needs a pull for its quorum therefore limits the wait for the network, and then uses a put.
"""

import traceback
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import trio

from dfs.chunks.format import MAX_ENCODED
from dfs.chunkserver.offers import LIFETIME, MIN_CHARGE, OfferKey, OfferTable
from dfs.chunkserver.replication.peers import ChunkPeers
from dfs.chunkserver.store.segments import SegmentStore
from dfs.cluster.map import CHUNK
from dfs.env import Answer, Buffer, Handler, Priority, RequestContext, Rpc, Transfer
from dfs.errors import Busy, DfsError, InvalidArgument, NotFound
from dfs.rpc import calls
from dfs.rpc.budget import ConnectionShare, RequestBudget
from dfs.rpc.client import was_interrupted
from dfs.rpc.endpoint import RpcEndpoint
from dfs.rpc.mapkeeper import await_reply
from dfs.system.network.stack import network_stack_id
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import (
    ChunkOfferReply,
    ChunkOfferRequest,
    ChunkPullReply,
    ChunkPullRequest,
    ChunkPutRequest,
    ChunkTakeRequest,
)

# Bytes from other servers that are being received or stored. No priority waits for another.
BUFFERS: dict[int, int] = {
    Priority.NORMAL: 8 << 20,
    Priority.BULK: 46 << 20,
    Priority.BACKGROUND: 10 << 20,
}
MAX_PULLS = 8192  # including those that wait for a buffer, or for the client to get their result
REPORT_INTERVAL = 0.5  # seconds
SOURCE_SILENCE = 3.0  # seconds without a byte, after which the client must send the chunk itself

_TakeAnswer = tuple[tuple[()], Buffer] | DfsError


class _PullKey(NamedTuple):
    """Only the same request of the same caller gets the result of a pull."""

    identity: str
    epoch: int
    request: ChunkPullRequest


@dataclass(slots=True, eq=False)
class _RunningPull:
    size: int = 0  # once all bytes are here
    transfer: Transfer | None = None  # while the bytes arrive
    link_wait: float = 0.0  # seconds for which its client has waited for the network
    obtaining: trio.CancelScope = field(default_factory=trio.CancelScope)  # never covers the put
    result: ChunkPullReply | Exception | None = None
    ended: trio.Event = field(default_factory=trio.Event)
    delivered: trio.Event = field(default_factory=trio.Event)


class RelayHandlers:
    """Serves `chunk.offer`, `chunk.pull` and `chunk.take`."""

    def __init__(self, rpc: Rpc, peers: ChunkPeers, store: SegmentStore, put: Handler) -> None:
        """`put` is the handler of `chunk.put`, with all its guards."""
        self.offers = OfferTable()
        self._rpc = rpc
        self._peers = peers
        self._store = store
        self._put = put
        self._pulls: dict[_PullKey, _RunningPull] = {}
        self._storing: list[_RunningPull] = []  # the pulls that wait for the disk, oldest first
        self._receiving = 0
        self._buffers = {priority: RequestBudget(limit) for priority, limit in BUFFERS.items()}
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Host the pulls until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await self.offers.run()
            finally:
                self._nursery = None

    def table(self) -> dict[str, Handler]:
        """Return the handlers by RPC name."""
        return dict(
            [
                calls.serve(chunk_rpc.OFFER, self._offer),
                calls.serve(chunk_rpc.PULL, self._pull),
                calls.serve(chunk_rpc.TAKE, self._take),
            ]
        )

    async def _offer(
        self, _ctx: RequestContext, request: ChunkOfferRequest, data: memoryview
    ) -> Answer[ChunkOfferReply]:
        await self.offers.add(OfferKey(request.chunk_id, request.ticket), data, request.takers)
        is_local = bool(request.stack) and request.stack == network_stack_id()
        return ChunkOfferReply(is_local), b""

    async def _take(
        self, _ctx: RequestContext, request: ChunkTakeRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        offered = self.offers.take(OfferKey(request.chunk_id, request.ticket))
        if offered is not None and len(offered) <= request.size:
            return (), offered
        entry = self._store.index.get(request.chunk_id)
        if entry is None or entry.stored > request.size:  # The taker has reserved only that much.
            raise NotFound(f"it has no such chunk of up to {request.size} bytes")
        _, stored = await self._store.read(request.chunk_id, 0, -1)
        return (), stored

    async def _pull(
        self, ctx: RequestContext, request: ChunkPullRequest, _data: memoryview
    ) -> Answer[ChunkPullReply]:
        if request.priority not in BUFFERS or request.size > MAX_ENCODED:
            raise InvalidArgument(
                f"no pull has {request.size} bytes at priority {request.priority}"
            )
        key = _PullKey(ctx.identity, ctx.epoch, request._replace(link_timeout=0))
        pull = self._pulls.get(key) or self._start(ctx, key)
        while pull.result is None:
            ahead = self._ahead_of(pull)
            with trio.move_on_after(REPORT_INTERVAL):
                await pull.ended.wait()
            bytes_arrive = self._receiving > 0 and not pull.size
            disk_advances = ahead is not None and ahead.result is not None
            if pull.result is None and (bytes_arrive or disk_advances):
                transfer = pull.transfer
                received = pull.size if transfer is None else transfer.progress().received
                self._limit_link_wait(pull, request, received)
                return ChunkPullReply(received), b""
        pull.delivered.set()
        if isinstance(pull.result, Exception):
            raise pull.result
        return pull.result, b""

    def _limit_link_wait(
        self, pull: _RunningPull, request: ChunkPullRequest, received: int
    ) -> None:
        """End a pull at its `link_timeout`. The more bytes it has, the longer it may go on."""
        disk_holds_buffers = len(self._storing) >= self._receiving
        if pull.size or (pull.transfer is None and disk_holds_buffers):  # A put would wait too.
            return
        pull.link_wait += REPORT_INTERVAL
        missing = 1 - received / max(request.size, 1)
        if 0 < request.link_timeout <= missing * pull.link_wait:
            pull.obtaining.cancel()

    def _ahead_of(self, pull: _RunningPull) -> _RunningPull | None:
        """The pull that has waited longest for the disk, unless that is `pull` itself."""
        oldest = self._storing[0] if self._storing else None
        return None if oldest is pull else oldest

    def _start(self, ctx: RequestContext, key: _PullKey) -> _RunningPull:
        if self._nursery is None or len(self._pulls) >= MAX_PULLS:
            raise Busy("the chunkserver cannot pull another chunk now; put it instead")
        pull = self._pulls[key] = _RunningPull()
        self._nursery.start_soon(self._run_pull, ctx, key, pull)
        return pull

    async def _run_pull(self, ctx: RequestContext, key: _PullKey, pull: _RunningPull) -> None:
        try:
            pull.result = await self._obtain_and_put(ctx, key.request, pull)
        except Exception as e:  # The request raises it, like the error of any handler.
            pull.result = e
            traceback.clear_frames(e.__traceback__)  # They hold the chunk.
        pull.ended.set()
        with trio.move_on_after(LIFETIME):  # The client may be between two requests.
            await pull.delivered.wait()
        del self._pulls[key]

    async def _obtain_and_put(
        self, ctx: RequestContext, request: ChunkPullRequest, pull: _RunningPull
    ) -> ChunkPullReply:
        if request.source != self._peers.number:
            return await self._take_and_put(ctx, request, pull)
        key = OfferKey(request.chunk_id, request.ticket)
        data = self.offers.hold(key)
        if data is None:
            raise self._unavailable(request, "the offer has ended")
        try:
            return await self._put_for(ctx, request, pull, data)
        finally:
            self.offers.release(key)

    async def _take_and_put(
        self, ctx: RequestContext, request: ChunkPullRequest, pull: _RunningPull
    ) -> ChunkPullReply:
        buffers = self._buffers[request.priority]
        share = ConnectionShare(max(request.size, MIN_CHARGE))
        try:
            with pull.obtaining:
                await buffers.acquire(share, share.limit)
                data = await self._receive(request, pull)
            if pull.obtaining.cancelled_caught:
                raise self._unavailable(request, "the bytes arrive too slowly")
            return await self._put_for(ctx, request, pull, data)
        finally:
            buffers.release(share, share.used)

    async def _put_for(
        self, ctx: RequestContext, request: ChunkPullRequest, pull: _RunningPull, data: Buffer
    ) -> ChunkPullReply:
        """Store the bytes as if the caller had sent them. Its map epoch is checked only now."""
        put = ChunkPutRequest(
            request.chunk_id, durable=request.durable, stamp=0, copy=False, reserve=request.reserve
        )
        ctx = replace(ctx, priority=request.priority)
        pull.size = len(data)
        self._storing.append(pull)
        began = trio.current_time()
        try:
            fields, _ = await await_reply(self._put(ctx, put, memoryview(data)))
        finally:
            self._storing.remove(pull)
            if isinstance(self._rpc, RpcEndpoint):
                self._rpc.count_latency(chunk_rpc.PUT.name, trio.current_time() - began)
        stored = chunk_rpc.PUT.reply.decode(fields)
        return ChunkPullReply(received=len(data), run=stored.run, cycle=stored.cycle)

    async def _receive(self, request: ChunkPullRequest, pull: _RunningPull) -> Buffer:
        """Get the bytes from the source. Every failure of the source is `NotFound`."""
        address = self._peers.map().address(CHUNK, request.source)
        if not address:
            raise self._unavailable(request, "it is not a chunkserver")
        answer = await self._ask_source(address, request, pull)
        if isinstance(answer, DfsError) and was_interrupted(answer):
            answer = await self._ask_source(address, request, pull)
        if isinstance(answer, DfsError):
            raise self._unavailable(request, str(answer))
        _, data = answer
        return data

    async def _ask_source(
        self, address: str, request: ChunkPullRequest, pull: _RunningPull
    ) -> _TakeAnswer:
        deliver, answers = trio.open_memory_channel[_TakeAnswer](1)
        pull.transfer = calls.call_with_callback(
            self._rpc,
            address,
            chunk_rpc.TAKE,
            ChunkTakeRequest(request.chunk_id, ticket=request.ticket, size=request.size),
            timeout=SOURCE_SILENCE,
            on_reply=deliver.send_nowait,
            priority=Priority(request.priority),
        )
        self._receiving += 1
        try:
            return await answers.receive()
        except trio.Cancelled:
            pull.transfer.cancel()
            raise
        finally:
            self._receiving -= 1
            pull.transfer = None

    def _unavailable(self, request: ChunkPullRequest, cause: str) -> NotFound:
        source = self._peers.map().name_of(request.source)
        chunk = request.chunk_id.hex()[:16]
        return NotFound(f"chunk {chunk} cannot be pulled from {source}: {cause}; put it instead")
