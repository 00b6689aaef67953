"""Executes the effects of the background protocols (`steps.py`) with real calls and the real store.

It also serves `sync.*`, `tomb.*` and `hints.*`. The periodic workers are in `workers.py`.

A *register* is the encoded value of a KV entry, and an item is (row key, value). A partition is
*marked*, or *waiting*, while this node must pull it before serving it (`rejoin.py`). A *regained*
partition has returned to this node, which first clears its old rows (`kv/regained.py`).
"""

from collections.abc import Awaitable, Callable, Sequence

import trio

from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Answer, Env, Handler, Priority, RequestContext
from dfs.errors import Busy, DeadlineExceeded, DfsError, DiskFull, InvalidArgument, from_wire
from dfs.metadata.blobs import BlobService
from dfs.metadata.digests import BLOBS, REGISTERS, Op, PartitionDigests
from dfs.metadata.kv import versions
from dfs.metadata.kv.keyspaces import counters
from dfs.metadata.kv.replica import DISCARD, GET, MERGE, PURGE, RAW, SETTLE, Removal, Reply, Request
from dfs.metadata.store.engine import Store
from dfs.metadata.sync.antientropy import AntiEntropy
from dfs.metadata.sync.exchange import ExchangeResult
from dfs.metadata.sync.handover import Handover
from dfs.metadata.sync.hints import DISK_SHARE, HintStore
from dfs.metadata.sync.rejoin import PullFirst
from dfs.metadata.sync.steps import (
    AcceptLoss,
    Call,
    CorrectDigests,
    Item,
    Merge,
    Pause,
    Purge,
    ReadRows,
    ReplaceRows,
    Steps,
    WriteLocal,
)
from dfs.metadata.sync.tombstones import Tombstones
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import hints_rpc, reg_rpc, sync_rpc, tomb_rpc

TIMEOUT = 60.0  # seconds for one call; a later reply counts as none
# Timeouts of the attempts of one push call, in seconds. A whole transition waits for it, so a lost
# message must cost little, while a slow replica gets more time.
ATTEMPTS = (2.0, 4.0, 8.0, 16.0, TIMEOUT)
Resting = Callable[[int, int], Awaitable[None]]  # bytes moved, bytes to go
RowWriter = Callable[[Sequence[Request]], Awaitable[list[Reply]]]  # `KvWriter.write`


def newest(register: bytes) -> int:
    """Time of the newest write in an encoded register, us."""
    return versions.newest_hlc(versions.decode(register))


def is_tombstone(register: bytes) -> bool:
    """Whether an encoded register is deleted."""
    return versions.is_tombstone(versions.decode(register))


class HintKeeper:
    """Adapts `HintStore` to the `HintSink` of the KV replica, with a clock and a space check."""

    def __init__(
        self, hints: HintStore, now: Callable[[], int], admit: Callable[[int], None]
    ) -> None:
        """`now` gives wall time in microseconds; `admit` is for bytes of values."""
        self._hints = hints
        self._now = now
        self._admit = admit

    def add(self, row: bytes, register: bytes, target: int, written: int) -> list[Op]:
        """See `HintStore.add`; values are refused with `DiskFull`, deletes are not."""
        if not is_tombstone(register):
            self._admit(len(register))
        return self._hints.add(row, register, target, written, self._now())

    def retain(self, row: bytes, register: bytes) -> list[Op]:
        """See `HintStore.retain`."""
        return self._hints.retain(row, register, self._now())

    def find(self, row: bytes) -> Sequence[bytes]:
        """See `HintStore.find`."""
        return self._hints.find(row)


class Synchroniser:
    """Composes a node's digests, blobs, hints, anti-entropy and tombstone purge.

    Create it before the KV service, which needs its `digests` and `keeper`, and call `load`.
    """

    def __init__(
        self,
        env: Env,
        me: int,
        get_map: Callable[[], ClusterMap],
        store: Store,
        *,
        write: RowWriter,
        alive: Callable[[int], bool],
        admit_move: Callable[[int], None],
        known_round: Callable[[], int] = lambda: 0,
        is_clearing: Callable[[int], bool] = lambda _: False,
        may_patch: Callable[[], bool] = lambda: False,
    ) -> None:
        """`alive` is gossip's view of a peer, and `known_round` returns the GC cycle.

        `admit_move(bytes)` raises `DiskFull` if that much data from peers cannot be accepted.
        `is_clearing` is that of `KvReplica`, and `may_patch` that of `BlobService`.
        """
        self._env = env
        self.me = me
        self.get_map = get_map
        self.store = store
        self.alive = alive
        self._write = write
        self._is_clearing = is_clearing
        self.admit_move = admit_move
        self._marked = False  # a new map made partitions wait, which is not durable yet
        self.digests = PartitionDigests(store)
        self.blobs = BlobService(
            store,
            self.digests,
            run=env.random.getrandbits(62),
            known_round=known_round,
            may_patch=may_patch,
        )
        self.pull_first = PullFirst(store)
        self.hints = HintStore(me, get_map, store, lambda: env.disk.usage()[0] // DISK_SHARE, alive)
        self.hints_lock = trio.Lock()  # held while hints are delivered or dropped
        self.keeper = HintKeeper(self.hints, self.now, admit_move)
        self.antientropy = AntiEntropy(me, get_map, store, self.digests, self.pull_first, newest)
        self.tombstones = Tombstones(
            me,
            get_map,
            store,
            self.pull_first,
            newest=newest,
            is_tombstone=self._is_purgeable,
            alive=alive,
        )

    def load(self) -> None:
        """Load the digests and the hints of blobs. Call it before the first write."""
        self.blobs.hints.load()
        self.digests.load()

    async def start(self) -> None:
        """Find the partitions that must wait, and follow newer maps. The KV writer must run."""
        self.map_changed(None, self.get_map())
        if isinstance(self.get_map, MapKeeper):
            self.get_map.subscribe(self.map_changed)
        await self.settle_marks()

    def map_changed(self, old: ClusterMap | None, new: ClusterMap) -> None:
        """Mark the partitions that this node must pull first; for `MapKeeper.subscribe`.

        The marks apply at once. If the node stops before `settle_marks`, it recomputes them.
        """
        if self.pull_first.follow(old, new, self.me, self._holds):
            self._marked = True

    async def settle_marks(self) -> None:
        """Make what `map_changed` found durable."""
        if self._marked:
            self._marked = False
            try:
                await self._submit([(RAW, self.pull_first.ops)])  # as they are by then
            except DfsError:
                self._marked = True
                raise

    def statistics(self) -> dict[str, float]:
        """Return the hint totals of all targets, and the sync counters since the start."""
        hints = self.hints.status(self.now())
        return {
            "hints": sum(t["count"] for t in hints),
            "hints_bytes": sum(t["bytes"] for t in hints),
            "hints_age": max((t["age"] for t in hints), default=0.0),
            "hints_stored": sum(t["stored"] for t in hints),
            "hints_delivered": sum(t["delivered"] for t in hints),
            "hints_dropped": sum(t["dropped"] for t in hints),
            "blob_hints": len(self.blobs.hints),
            "merkle_drift": self.digests.drift,
            "merkle_cache_bytes": self.digests.statistics()["cache_bytes"],
            "waiting_partitions": len(self.pull_first.partitions()),
        }

    def uncleared(self) -> set[int]:
        """The regained partitions that still have old rows, which must not count as copies."""
        return set(filter(self._is_clearing, self.pull_first.partitions()))

    def _holds(self, partition: int) -> bool:
        """Whether this node may have KV entries of the partition."""
        digests = self.digests
        return (REGISTERS, partition) in digests.damaged or digests.total(REGISTERS, partition) != 0

    def now(self) -> int:
        """Wall time in microseconds."""
        return self._env.clock.time_ns() // 1000

    def _is_purgeable(self, data: bytes) -> bool:
        """Whether a register is a tombstone that no absent node can need.

        A node that is marked out goes on counting from a counter's old total. That total has a
        new dot when the node returns, so only the marks of the tombstone can take it out.
        """
        register = versions.decode(data)
        if not versions.is_tombstone(register):
            return False
        others = (n.number for n in self.get_map().nodes if n.metadata_addr and n.number != self.me)
        return not counters.guards_reset(register, self.now()) or all(map(self.alive, others))

    def handover(self, is_counter: Callable[[bytes], bool]) -> Handover:
        """Begin a round of handovers of this node's rows."""
        return Handover(self.me, self.get_map, self.store, self.now(), self.alive, is_counter)

    # -- driving

    async def run[T](
        self,
        steps: Steps[T],
        rest: Resting | None = None,
        *,
        attempts: Sequence[float] = (TIMEOUT,),
    ) -> T:
        """Drive a protocol to its end, and propagate its errors.

        `attempts` are the timeouts, in seconds, of the successive tries of each call. All calls of
        these protocols are idempotent. A node that is down in gossip gets no further try.
        """
        effect_result: object = None
        error: DfsError | None = None
        try:
            while True:
                try:
                    effect = steps.throw(error) if error is not None else steps.send(effect_result)
                except StopIteration as e:
                    result: T = e.value
                    return result
                effect_result = error = None
                try:
                    if isinstance(effect, Pause):
                        if rest is not None:
                            await rest(effect.size, effect.backlog)
                    else:
                        effect_result = await self._execute(effect, attempts)
                except DfsError as e:
                    error = e
        finally:
            steps.close()

    async def _call[RequestT: WireTuple, ReplyT: WireTuple](
        self, call: Call[RequestT, ReplyT], attempts: Sequence[float]
    ) -> ReplyT:
        for timeout in attempts:
            try:
                result, _ = await calls.call(
                    self._env.rpc,
                    self.get_map().address(METADATA, call.node),
                    call.method,
                    call.request,
                    timeout=timeout,
                    priority=Priority.BACKGROUND,
                    epoch=call.epoch,
                )
            except DeadlineExceeded:
                if timeout == attempts[-1] or not self.alive(call.node):
                    raise
            else:
                return result
        raise ValueError("no attempts")

    async def _execute(self, effect: object, attempts: Sequence[float]) -> object:
        if isinstance(effect, Call):
            return await self._call(effect, attempts)
        if isinstance(effect, ReadRows):
            return await self._read_rows(effect, attempts)
        if isinstance(effect, Merge):
            return await self._merge(effect)
        if isinstance(effect, Purge):
            kind: Removal = DISCARD if effect.ghosts else PURGE
            was_present = [self.store.get(row) is not None for row, _ in effect.items]
            replies = await self._submit([(kind, row, wanted) for row, wanted in effect.items])
            # The result says for each row whether it is absent now.
            return [not was or bool(reply) for was, reply in zip(was_present, replies, strict=True)]
        if isinstance(effect, ReplaceRows):
            return await self._submit([(SETTLE, *item) for item in effect.items])
        if isinstance(effect, WriteLocal):
            await self._submit([(RAW, effect.ops)])
            return None
        if isinstance(effect, CorrectDigests):
            await self._correct(effect)
            return None
        if isinstance(effect, AcceptLoss):
            await self.store.accept_losses(effect.first, effect.last)
            return None
        raise TypeError(f"no such effect: {effect!r}")

    async def _read_rows(self, effect: ReadRows, attempts: Sequence[float]) -> Sequence[Reply]:
        requests: tuple[reg_rpc.PeerRequest, ...] = tuple((GET, row) for row in effect.rows)
        if effect.node == self.me:
            if self.get_map().epoch != effect.epoch:
                raise Busy("the cluster map has changed: try again")
            return await self._submit(requests)
        request = reg_rpc.RegBatchRequest(from_node=self.me, requests=requests)
        batch = await self._call(Call(effect.node, reg_rpc.BATCH, request, effect.epoch), attempts)
        registers = []
        for reply in batch.replies:
            if isinstance(reply, tuple):
                raise from_wire(*reply[1:])
            registers.append(reply)
        return registers

    async def _merge(self, effect: Merge) -> int:
        if not effect.items:  # An empty merge makes everything durable that reads can see.
            await self.store.sync()
            return 0
        if effect.table == BLOBS:
            return await self.blobs.merge(effect.items)
        await self._submit([(MERGE, row, register) for row, register in effect.items])
        return len(effect.items)

    async def _correct(self, effect: CorrectDigests) -> None:
        def make() -> list[Op]:
            where = effect.table, effect.partition
            if effect.errors is None:
                return self.digests.replace_lost(*where)
            return self.digests.correct(*where, effect.errors)

        if effect.table == REGISTERS:
            await self._submit([(RAW, make)])
        else:
            await self.blobs.change_digests(make)

    async def _submit(self, requests: Sequence[Request]) -> list[Reply]:
        """Run requests through the KV writer, and raise the first error among the replies."""
        replies = await self._write(requests)
        for reply in replies:
            if isinstance(reply, DfsError):
                raise reply
        return replies

    async def push(self, partitions: Sequence[int], to: int, rest: Resting) -> ExchangeResult:
        """Push partitions to a new replica, which then has all that are not in `failed`."""
        steps = self.antientropy.push_partitions(partitions, to, self.now())
        return await self.run(steps, rest, attempts=ATTEMPTS)

    # -- answering

    def handlers(self) -> dict[str, Handler]:
        """For the node's dispatch table."""
        antientropy = self.antientropy
        return dict(
            [
                calls.serve(hints_rpc.LIST, self._list_hints),
                calls.serve(hints_rpc.DROP, self._drop_hints),
                self._serve(hints_rpc.DELIVER, self._take_hints),
                self._serve(sync_rpc.TOTALS, self._compare_totals),
                self._serve(sync_rpc.BUCKETS, antientropy.on_buckets),
                self._serve(sync_rpc.KEYS, self._list_keys),
                self._serve(sync_rpc.ITEMS, self._read_items),
                self._serve(sync_rpc.SALVAGE, antientropy.on_salvage),
                self._serve(sync_rpc.HORIZON, self._read_horizon),
                self._serve(sync_rpc.PUSH, self._take_push),
                self._serve(tomb_rpc.PREPARE, self.tombstones.on_prepare),
                self._serve(tomb_rpc.PURGE, self.tombstones.on_purge),
            ]
        )

    def _serve[RequestT: WireTuple, ReplyT: WireTuple](
        self, method: Method[RequestT, ReplyT], begin: Callable[[int, RequestT], Steps[ReplyT]]
    ) -> tuple[str, Handler]:
        """Serve a method by driving `begin(epoch, request)`.

        The handler fetches newer maps, and counts as work.
        """

        async def answer(
            ctx: RequestContext, request: RequestT, _data: memoryview
        ) -> Answer[ReplyT]:
            try:
                return await self.run(begin(ctx.epoch, request)), b""
            except (TypeError, ValueError, IndexError) as e:
                raise InvalidArgument(f"malformed request: {e}") from e

        keeper = self.get_map
        if isinstance(keeper, MapKeeper):  # the protocols compare epochs themselves
            return calls.serve(method, keeper.guard(answer, lambda _: ()))
        return calls.serve(method, answer)

    def _compare_totals(
        self, epoch: int, request: sync_rpc.SyncTotalsRequest
    ) -> Steps[sync_rpc.SyncTotalsReply]:
        if request.table == REGISTERS and (old := self.uncleared()):
            asked = request.partitions  # None stands for all shared ones.
            if asked is None or old.intersection(asked):
                name = self.get_map().name_of(self.me)
                raise Busy(f"{name} is still clearing {len(old)} partitions of their old rows")
        return self.antientropy.on_totals(epoch, request)

    def _list_keys(
        self, epoch: int, request: sync_rpc.SyncKeysRequest
    ) -> Steps[sync_rpc.SyncKeysReply]:
        return self.antientropy.on_keys(epoch, request, self.now())

    def _read_items(
        self, epoch: int, request: sync_rpc.SyncItemsRequest
    ) -> Steps[sync_rpc.SyncItemsReply]:
        return self.antientropy.on_items(epoch, request, self.now())

    def _read_horizon(
        self, epoch: int, request: sync_rpc.SyncHorizonRequest
    ) -> Steps[sync_rpc.SyncHorizonReply]:
        return self.antientropy.on_horizon(epoch, request, self.now())

    def _take_push(
        self, epoch: int, request: sync_rpc.SyncPushRequest
    ) -> Steps[sync_rpc.SyncPushReply]:
        """Handle a peer's push. A nearly full disk accepts only deletes, which free space."""

        def take(some: Sequence[Item]) -> Steps[sync_rpc.SyncPushReply]:
            return self.antientropy.on_push(epoch, request._replace(items=tuple(some)), self.now())

        items = request.items
        deletes = [item for item in items if request.table == REGISTERS and is_tombstone(item[1])]
        size = sum(len(value) for _, value in items) - sum(len(value) for _, value in deletes)
        try:
            if size:
                self.admit_move(size)
        except DiskFull:
            if deletes:
                yield from take(deletes)
            raise
        return (yield from take(items))

    def _take_hints(
        self, epoch: int, request: hints_rpc.HintsDeliverRequest
    ) -> Steps[hints_rpc.HintsDeliverReply]:
        """Handle (row, register, time) hints. A nearly full disk accepts only deletes."""
        sender = request.from_node
        items = request.items
        deletes = [item for item in items if is_tombstone(item[1])]
        size = sum(len(item[1]) for item in items) - sum(len(item[1]) for item in deletes)
        try:
            if size:
                self.admit_move(size)
        except DiskFull:
            if deletes:
                yield from self.hints.handle(sender, epoch, deletes, self.now())
            raise
        return (yield from self.hints.handle(sender, epoch, items, self.now()))

    def _list_hints(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[hints_rpc.HintsListReply]:
        return hints_rpc.HintsListReply(targets=tuple(self.hints.status(self.now()))), b""

    async def _drop_hints(
        self, _ctx: RequestContext, request: hints_rpc.HintsDropRequest, _data: memoryview
    ) -> Answer[hints_rpc.HintsDropReply]:
        target = request.target
        if target not in self.hints.targets:
            known = ", ".join(map(str, sorted(self.hints.targets))) or "nobody"
            raise InvalidArgument(f"no hints for node {target!r} are kept here, only for {known}")
        async with self.hints_lock:
            dropped = await self.run(self.hints.drop(target, self.now()))
        return hints_rpc.HintsDropReply(dropped), b""
