"""The KV service of a metadata node: `kv.*` for clients and `reg.*` between nodes.

`coordinator.py` and `replica.py` contain the protocol, and this module executes their effects. No
operation has a task of its own: handlers return a `Deferred`, and replies arrive as callbacks.
Three tasks do the writing (`writer.py`), the sending (`outbox.py`) and the timers. A coordinator
reads its own copy inline.

A node that is no replica of a key forwards the request, unless it is already `forwarded`. A *lone*
write is one that this node stores because it reaches no replica.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf

import trio

from dfs.base.ids import USER_SPACE
from dfs.cluster.keyspaces import ID_SIZE, INCREMENT
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Answer, Deferred, Env, Handler, HandlerResult, MethodHandler, RequestContext
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    Forbidden,
    InvalidArgument,
    NotHome,
    TooManySiblings,
    Unreachable,
    WrongKeyspace,
    to_wire,
)
from dfs.metadata.kv.coordinator import DONE, SEND, TICK, Effect, KvCoordinator
from dfs.metadata.kv.format_switch import ORDERED, RECEIPTS, ClientCheck, RegisterFormatSwitch
from dfs.metadata.kv.keyspaces import ledger
from dfs.metadata.kv.keyspaces.keeper import KeyspaceKeeper
from dfs.metadata.kv.keyspaces.ranges import RangeScanner, RowSpan, SpanSource
from dfs.metadata.kv.operation import Ticket
from dfs.metadata.kv.outbox import ERROR, Outbox
from dfs.metadata.kv.peer_space import PeerSpace
from dfs.metadata.kv.probing import PROBE_TIMEOUT, first_serving
from dfs.metadata.kv.quorum import QuorumOptions
from dfs.metadata.kv.replica import (
    GET,
    HINT,
    LONE_MINT,
    MERGE,
    DigestUpdater,
    HintSink,
    KvReplica,
    Reply,
    Request,
)
from dfs.metadata.kv.routing import KeyRouter, parse_options
from dfs.metadata.kv.scan import ScannedKeyspace, Scanner, scan_rows
from dfs.metadata.kv.writer import KvWriter
from dfs.metadata.store.engine import Store
from dfs.rpc import calls
from dfs.rpc.budget import WriteBudget
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import kv_rpc, reg_rpc
from dfs.wire.methods.kv_rpc import KvGetReply, KvGetRequest, KvPutReply, KvPutRequest

log = logging.getLogger(__name__)

MAX_TIMEOUT = 30.0  # seconds an operation may take, whatever its caller is ready to wait
MARGIN = (0.25, 0.2)  # seconds, share of the time given: what an answer needs to get back in time
MIN_PAUSE = 1.0  # seconds; a shorter pause of the process is usual on a busy machine
_ALARM_SLACK = TICK / 2  # seconds; rounding must not let the alarm ring before anything is due
_REMOTE = frozenset((GET, MERGE, HINT))  # the requests that a peer may send
_ELSEWHERE = (Unreachable, DeadlineExceeded, Busy)  # errors after which the next replica is tried


class KvService:
    """The KV store of one node. Start `run`, then serve `handlers`."""

    def __init__(
        self,
        env: Env,
        number: int,
        get_map: Callable[[], ClusterMap],
        store: Store,
        *,
        digests: DigestUpdater,
        hints: HintSink | None = None,
        is_up: Callable[[int], bool] = lambda number: True,
        admit: Callable[[int], None] = lambda size: None,
        waiting: Callable[[int], bool] = lambda partition: False,
        inflight: WriteBudget | None = None,
        admit_user: Callable[[int], None] | None = None,
        is_nearly_full: Callable[[], bool] = lambda: False,
        on_lone_write: Callable[[], None] = lambda: None,
        check_zone: Callable[[str | None, int], None] = lambda zone, partition: None,
        on_stored: Callable[[Iterable[int]], None] = lambda sizes: None,
        on_refusal: Callable[[], None] = lambda: None,
        check_clients: ClientCheck | None = None,
        recent_pause: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Serve the registers in `store`.

        `get_map` may be a `MapKeeper`: then newer maps are learned and followed.  `is_up` is the
        liveness of nodes as gossip sees it; `admit(bytes)` raises `DiskFull` or `Busy` when values
        of that size are not taken now (deletes always are); `waiting` is for `KvReplica`.
        Copies on their way to other nodes are charged to `inflight`. `admit_user` replaces `admit`
        for the keys of users, and raises `DiskFull` already if the disk `is_nearly_full`.
        `on_lone_write` is called when this node has stored a write that it must hand over.
        `check_zone` is `ZoneSettlement.check`, which raises `Busy` while a zone's quorum must wait.
        `on_stored` is for `KvWriter`, and `check_clients` for `RegisterFormatSwitch`.
        `recent_pause` returns the seconds for which the process has stood still just now.
        """
        self._env = env
        self._on_lone_write = on_lone_write
        self._number = number
        self._get_map = get_map
        self._keeper = get_map if isinstance(get_map, MapKeeper) else None
        self._admit = admit
        self._admit_user = admit_user or admit
        self._is_nearly_full = is_nearly_full
        self._on_refusal = on_refusal
        self._recent_pause = recent_pause
        self._peer_space = PeerSpace(env, number, get_map)
        current = get_map()
        self.format = RegisterFormatSwitch(env.rpc, get_map, store, check_clients)
        self.registers = KvReplica(
            store, number, current, digests=digests, hints=hints, waiting=waiting,
            all_keep_horizons=lambda: self.format.in_use >= ORDERED,
            now_us=lambda: env.clock.time_ns() // 1000,
        )  # fmt: skip
        self.replica = KvWriter(self.registers, store, env.clock, self._keeper, on_stored)
        self.core = KvCoordinator(
            number, current, is_up=is_up, keeps_receipts=lambda: self.format.in_use >= RECEIPTS,
            waiting=waiting, check_zone=check_zone,
        )  # fmt: skip
        self.keyspaces = KeyspaceKeeper(
            env, number, get_map, self.replica, lambda: self.format.in_use
        )
        self._router = KeyRouter(self.keyspaces, self._is_nearly_full, lambda: self.format.in_use)
        self._outbox = Outbox(
            env.rpc, env.clock, number, get_map, on_reply=self._on_reply,
            observe=self.core.observe, inflight=inflight, on_written=self._peer_space.note,
            is_sequential=self.core.is_sequential,
        )  # fmt: skip
        self._scanner = Scanner(env.rpc, number, self.core, get_map, self._offer, self._read)
        self._spans = SpanSource(store, self.replica)
        self._ranges = RangeScanner(env.rpc, self.core, self._scanner, self._spans, self._offer)
        self._alarm = trio.CancelScope()  # `_tick` sleeps until its deadline
        self._alarm_due = inf  # the `next_tick` for which that deadline was set

    def handlers(self) -> dict[str, Handler]:
        """For the node's dispatch table; see `metadata/kv/README.md`."""
        return dict(
            [
                calls.serve(kv_rpc.GET, self._get),
                calls.serve(kv_rpc.PUT, self._put),
                calls.serve(kv_rpc.SCAN, self._scan),
                calls.serve(kv_rpc.KEYSPACES, self.keyspaces.on_list),
                calls.serve(kv_rpc.DEFINE, self.keyspaces.on_define),
                calls.serve(reg_rpc.KEYSPACES, self.keyspaces.on_exchange),
                calls.serve(kv_rpc.UPGRADE, self.format.on_upgrade),
                calls.serve(reg_rpc.FORMAT, self.format.on_survey),
                calls.serve(reg_rpc.BATCH, self._batch),
                calls.serve(reg_rpc.SCAN, self._scan_rows),
                calls.serve(reg_rpc.RANGE, self._range_rows),
            ]
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; raises `StoreFailed`."""
        await self.format.record_creation()
        unsubscribe = self._keeper.subscribe(self._follow) if self._keeper is not None else None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.replica.run)
                nursery.start_soon(self._outbox.run)
                nursery.start_soon(self._tick)
                self._follow(self.registers.map, self._get_map())
                await self.replica.write(())  # the state of a new node, before anything is minted
                task_status.started()
        finally:
            if unsubscribe is not None:
                unsubscribe()

    async def submit(self, requests: Sequence[Request]) -> list[Reply]:
        """Carry out requests of this node's background protocols; see `KvWriter.write`."""
        return await self.replica.write(requests)

    def statistics(self) -> dict[str, int]:
        """Counters of all parts."""
        return {
            **self.core.statistics(),
            **self.replica.statistics(),
            **self._outbox.statistics(),
        }

    # ------------------------------------------------------------------------------------ clients

    def _get(
        self, ctx: RequestContext, request: KvGetRequest, _data: memoryview
    ) -> HandlerResult[KvGetReply]:
        if self._keeper is not None and ctx.epoch > self._keeper.current.epoch:
            return self._late(self._get, ctx, request)
        row, options, keyspace = self._router.route(request.space, request.key, request.options)
        typed = keyspace and (keyspace.type, self.keyspaces.now())
        answer: Deferred[KvGetReply] = Deferred()
        now = self._env.clock.monotonic()
        try:
            effects = self.core.start_get(
                now, answer, row, options, _answer_by(now, ctx.deadline), typed
            )
        except NotHome as e:
            if request.forwarded is not None:  # A second `NotHome` means that the maps differ.
                raise
            if self.core.may_serve_alone(row, options, is_write=False):
                return self._forward_or_serve(self._get, ctx, kv_rpc.GET, request, e.details)
            return self._forward(ctx, kv_rpc.GET, request, self.core.order(e.details))
        self._do(now, effects)
        return answer

    def _put(
        self, ctx: RequestContext, request: KvPutRequest, _data: memoryview
    ) -> HandlerResult[KvPutReply]:
        self._refuse_if_abandoned(ctx)
        keeper = self._keeper
        if keeper is not None:
            if ctx.epoch > keeper.current.epoch:
                return self._late(self._put, ctx, request)
            if keeper.forked:
                raise Busy(keeper.alarm)
        row, options, keyspace = self._router.route(request.space, request.key, request.options)
        space = request.space
        value = request.value
        may_forward = request.forwarded is None
        write = None
        if keyspace is not None:
            write = self._router.write(keyspace, value, request.options)
            if value is not None and not write.removes:
                self._admit_value(space, row, len(value))
            if write.operation == INCREMENT:  # Forwarding could count it on several nodes.
                may_forward = False
        elif value is not None:
            self._admit_value(space, row, len(value))
        elif request.context == b"" and space == USER_SPACE and self._is_nearly_full():
            # This delete would only add a tombstone.
            return KvPutReply(context=b"", siblings=0, info={"coordinator": self._number}), b""
        answer: Deferred[KvPutReply] = Deferred()
        now = self._env.clock.monotonic()
        try:
            effects = self.core.start_put(
                now,
                answer,
                row,
                request.context,
                write or value,
                options,
                _answer_by(now, ctx.deadline),
            )
        except NotHome as e:
            if not may_forward:
                raise
            if self.core.may_serve_alone(row, options, is_write=True):
                return self._forward_or_serve(self._put, ctx, kv_rpc.PUT, request, e.details)
            return self._forward(ctx, kv_rpc.PUT, request, self.core.order(e.details))
        self._do(now, effects)
        return answer

    def _refuse_if_abandoned(self, ctx: RequestContext) -> None:
        """Raise `Busy` for a put that may have waited in its socket until its deadline had passed.

        A deadline starts when the node reads the request. The sender of such a put has gone on with
        another node, so the put would undo later writes. A sender that still waits tries again.
        """
        pause = self._recent_pause()
        if pause > max(MIN_PAUSE, ctx.deadline - self._env.clock.monotonic()):
            name = self._get_map().name_of(self._number)
            raise Busy(f"{name} has stood still for {pause:.0f} s: try again")

    def _admit_value(self, space: int, row: bytes, size: int) -> None:
        if space != USER_SPACE:
            self._admit(size)
            return
        self._admit_user(size)
        self._peer_space.check(int.from_bytes(row[1:3]))  # the row's partition

    async def _late[RequestT: WireTuple, ReplyT: WireTuple](
        self, handler: MethodHandler[RequestT, ReplyT], ctx: RequestContext, request: RequestT
    ) -> Answer[ReplyT]:
        """Fetch the caller's newer map, and then run the handler."""
        assert self._keeper is not None  # noqa: S101 - only a keeper is late
        await self._keeper.catch_up(ctx.epoch)
        return await _reply_of(handler(ctx, request, memoryview(b"")))

    async def _forward_or_serve[ForwardableT: (KvGetRequest, KvPutRequest), ReplyT: WireTuple](
        self,
        handler: MethodHandler[ForwardableT, ReplyT],
        ctx: RequestContext,
        method: Method[ForwardableT, ReplyT],
        request: ForwardableT,
        replicas: tuple[int, ...],
    ) -> Answer[ReplyT]:
        """Forward a request if a replica is within reach, or else run its handler again."""
        clock = self._env.clock
        timeout = min((ctx.deadline - clock.monotonic()) / 2, PROBE_TIMEOUT)
        if timeout <= 0:
            raise DeadlineExceeded(f"{method.name} has waited until its deadline: try again")
        first: int | None = await first_serving(
            self._env.rpc, self._get_map(), self._number, replicas, timeout
        )
        if first is not None:
            order: tuple[int, ...] = (
                first,
                *(node for node in self.core.order(replicas) if node != first),
            )
            forwarding = self._forward(ctx, method, request, order)
            return await forwarding
        for node in replicas:
            self.core.observe_silence(clock.monotonic(), node)
        return await _reply_of(handler(ctx, request, memoryview(b"")))

    async def _forward[ForwardableT: (KvGetRequest, KvPutRequest), ReplyT: WireTuple](
        self,
        ctx: RequestContext,
        method: Method[ForwardableT, ReplyT],
        request: ForwardableT,
        replicas: tuple[int, ...],
    ) -> Answer[ReplyT]:
        """Forward a request to the replicas in turn, until one of them serves it."""
        request = request._replace(forwarded=True)
        is_put = isinstance(request, KvPutRequest)
        clock = self._env.clock
        core = self.core
        cluster = self._get_map()
        error: DfsError = Unreachable("no replica of the partition is known")
        for tried, node in enumerate(replicas):
            left = min(ctx.deadline - clock.monotonic(), MAX_TIMEOUT)
            if left <= 0:
                break
            try:
                result, _ = await calls.forward(
                    self._env.rpc,
                    cluster.address(METADATA, node),
                    method,
                    request,
                    timeout=left,
                    epoch=cluster.epoch,
                )
            except _ELSEWHERE as e:
                error = e
                if is_put and core.keeps_receipts():
                    # The failed attempt may have been applied.
                    request = request._replace(options={**request.options, "resent": True})
            except Forbidden as e:
                # The replica refuses this node, which may not know of its own removal yet. The
                # client would take the refusal for its own, and would try no other node.
                name = cluster.name_of(self._number)
                error = Busy(f"{name} may not forward requests ({e}): use another node")
            except (TooManySiblings, WrongKeyspace, InvalidArgument) as e:
                if tried and is_put:  # The client would conclude that none was applied.
                    raise Busy(f"the outcome of a forwarded put is unknown: {error}; {e}") from e
                raise
            except DiskFull as e:
                if tried and not e.details:  # Without details, the client would conclude the same.
                    raise DiskFull(str(e), str(error)) from e
                raise
            else:
                return result, b""
        # The details of a refused connection would say that no attempt was made.
        raise Unreachable(str(error)) if isinstance(error, Unreachable) else error

    async def _scan(
        self, ctx: RequestContext, request: kv_rpc.KvScanRequest, _data: memoryview
    ) -> Answer[kv_rpc.KvScanReply]:
        prefix = request.prefix
        given = request.options
        deadline = min(ctx.deadline, self._env.clock.monotonic() + MAX_TIMEOUT)
        keyspace = self._router.scanned(request.space, prefix, given)
        within = keyspace and ScannedKeyspace(keyspace, self.keyspaces.now())
        if within is not None and within.keyspace.group_of(prefix):
            now = self._env.clock.monotonic()
            given = given.copy()
            bounds = given.pop("range", None)
            options = parse_options(given, keyspace)
            deadline = _answer_by(now, ctx.deadline)
            page = await self._ranges.page(
                within, prefix, bounds, request.cursor, request.limit, options, deadline
            )
        else:
            options = parse_options(given, keyspace)
            page = await self._scanner.page(
                request.space, prefix, request.cursor, request.limit, options, deadline, within
            )
        if keyspace is not None:
            self.registers.ledger.require_kept(keyspace.id)
        return page, b""

    async def _read(
        self, row: bytes, options: QuorumOptions, deadline: float, typed: tuple[str, int] | None
    ) -> KvGetReply:
        """Run a get for this node itself."""
        answer: Deferred[KvGetReply] = Deferred()
        now = self._env.clock.monotonic()
        self._do(now, self.core.start_get(now, answer, row, options, deadline, typed))
        answered = await _wait(answer)
        fields, _ = answered
        return kv_rpc.GET.reply.decode(fields)

    # -------------------------------------------------------------------------------------- peers

    def _batch(
        self, ctx: RequestContext, batch: reg_rpc.RegBatchRequest, _data: memoryview
    ) -> HandlerResult[reg_rpc.RegBatchReply]:
        requests = batch.requests
        keeper = self._keeper
        epoch = ctx.epoch
        only_reads = True
        for request in requests:
            kind = request[0]
            if kind != GET:
                if kind not in _REMOTE:
                    raise InvalidArgument(f"no request {kind!r} between nodes")
                only_reads = False
        if keeper is not None:
            if epoch > keeper.current.epoch:
                return self._late(self._batch, ctx, batch)
            if keeper.forked and not only_reads:
                raise Busy(keeper.alarm)
        # The reply to a write or to an empty batch says if this disk is nearly full
        # (`peer_space.py`).
        is_nearly_full = not (only_reads and requests) and self._is_nearly_full()
        if is_nearly_full and not requests:  # A coordinator asks so while it refuses values.
            self._on_refusal()
        if only_reads:
            replies = self._read_now(epoch, requests)
            if replies is not None:
                return _batch_reply(replies, is_nearly_full), b""
        answer: Deferred[reg_rpc.RegBatchReply] = Deferred()
        self.replica.submit(
            epoch, requests, lambda found: answer.answer((_batch_reply(found, is_nearly_full), b""))
        )
        return answer

    def _read_now(
        self, epoch: int, requests: tuple[reg_rpc.PeerRequest, ...]
    ) -> list[Reply] | None:
        """Answer directly from the store, or return None if one of the rows is being written."""
        read = self.registers.read
        replies: list[Reply] = []
        for request in requests:
            try:
                found = read(epoch, request[1])
            except DfsError as e:
                replies.append(e)
                continue
            if found is None:
                return None
            replies.append(found)
        return replies

    async def _scan_rows(
        self, ctx: RequestContext, request: reg_rpc.RegScanRequest, _data: memoryview
    ) -> Answer[reg_rpc.RegScanReply]:
        if self._keeper is not None and ctx.epoch > self._keeper.current.epoch:
            await self._keeper.catch_up(ctx.epoch)
        if self.registers.unstored:
            await self.replica.write(())
        rows = await scan_rows(
            self.registers, ctx.epoch, request.space, request.prefix, request.place, request.limit
        )
        if request.space == ledger.SPACE:
            self.registers.ledger.require_kept(request.prefix[:ID_SIZE])
        # The writer may have begun another batch since the wait above, and the store shows a batch
        # before it is durable.
        if self.registers.unstored:
            await self.replica.write(())
        return rows, b""

    async def _range_rows(
        self, ctx: RequestContext, request: reg_rpc.RegRangeRequest, _data: memoryview
    ) -> Answer[reg_rpc.SpanReply]:
        if self._keeper is not None and ctx.epoch > self._keeper.current.epoch:
            await self._keeper.catch_up(ctx.epoch)
        span = RowSpan(request.start, request.end, request.reverse)
        return await self._spans.read(ctx.epoch, span, request.limit), b""

    # ------------------------------------------------------------------------------------ effects

    def _do(self, now: float, effects: list[Effect]) -> None:
        """Execute effects, and any that they cause immediately. Then adjust the alarm."""
        core = self.core
        me = self._number
        for effect in effects:  # grows while it is worked off
            if effect[0] == SEND:
                _, node, epoch, request, ticket = effect
                if node != me:
                    # A coordinator sends its peers only gets, merges and hints.
                    self._outbox.put(node, epoch, request, ticket)  # type: ignore[arg-type]
                    continue
                if request[0] == GET:
                    found: Reply
                    try:
                        found = self.registers.read(epoch, request[1])
                    except DfsError as e:
                        found = e
                    if found is not None:
                        effects += core.on_reply(now, ticket, found)
                        continue
                self.replica.submit(epoch, (request,), partial(self._on_own, ticket))
                if request[0] == LONE_MINT:
                    self.replica.submit(epoch, (), lambda _: self._on_lone_write())
            elif effect[0] == DONE:
                _, answer, result = effect
                answer.answer(result if isinstance(result, DfsError) else (result, b""))
            else:
                self._offer(effect[1])
        due = core.next_tick()
        if due != self._alarm_due:
            self._set_alarm(due)

    def _on_own(self, ticket: Ticket, replies: list[Reply]) -> None:
        self._on_reply(self._env.clock.monotonic(), ticket, replies[0])

    def _on_reply(self, now: float, ticket: Ticket, reply: Reply) -> None:
        self._do(now, self.core.on_reply(now, ticket, reply))

    def _offer(self, data: bytes) -> None:
        if self._keeper is None:
            return
        try:
            self._keeper.offer(data)
        except DfsError as e:
            log.warning("a map that came with a refusal is not usable: %s", e)

    def _follow(self, _old: ClusterMap, new: ClusterMap) -> None:
        self.registers.follow(new)
        self.replica.submit(new.epoch, (), lambda replies: None)  # writes the state that changed
        now = self._env.clock.monotonic()
        self._do(now, self.core.on_map(now, new))

    # --------------------------------------------------------------------------------------- time

    def _set_alarm(self, due: float) -> None:
        """Move the alarm, which is much cheaper than a wake-up that finds nothing to do."""
        self._alarm_due = due
        if due == inf:
            self._alarm.deadline = inf
            return
        clock = self._env.clock
        self.core.wall_us = clock.time_ns() // 1000
        self._alarm.deadline = trio.current_time() + due - clock.monotonic() + _ALARM_SLACK

    async def _tick(self) -> None:
        clock = self._env.clock
        core = self.core
        while True:
            with self._alarm:
                await trio.sleep_forever()
            self._alarm = trio.CancelScope()
            self._alarm_due = inf
            # If the process stood still, the replies that have arrived meanwhile come first.
            await trio.lowlevel.checkpoint()
            now = clock.monotonic()
            core.wall_us = clock.time_ns() // 1000
            self._do(now, core.tick(now))


def _answer_by(now: float, deadline: float) -> float:
    """The deadline of an operation, early enough for its error to reach the caller."""
    left = deadline - now
    most_seconds, share = MARGIN
    margin = min(most_seconds, left * share)
    return now + min(left - margin, MAX_TIMEOUT)


def _batch_reply(replies: list[Reply], is_nearly_full: bool) -> reg_rpc.RegBatchReply:
    """Encode replies for the wire. A batch carries the cluster map at most once."""
    found: list[reg_rpc.PeerReply] = []
    map_sent = False
    for reply in replies:
        if isinstance(reply, DfsError):
            code, text, details = to_wire(reply)
            if map_sent:
                details = ()
            map_sent = map_sent or bool(details)
            found.append((ERROR, code, text, details))
        else:
            assert reply is None or isinstance(reply, bytes)  # noqa: S101 - see `_REMOTE`
            found.append(reply)
    return reg_rpc.RegBatchReply(replies=tuple(found), is_nearly_full=is_nearly_full or None)


async def _reply_of[ReplyT: WireTuple](answer: HandlerResult[ReplyT]) -> Answer[ReplyT]:
    """Await whatever a handler has returned."""
    if isinstance(answer, tuple):
        return answer
    if isinstance(answer, Deferred):
        return await _wait(answer)
    return await answer


async def _wait[ReplyT: WireTuple](answer: Deferred[ReplyT]) -> Answer[ReplyT]:
    """Await a deferred answer, for the few callers that are tasks."""
    done = trio.Event()
    found: list[Answer[ReplyT] | Exception] = []

    def take(result: Answer[ReplyT] | Exception) -> None:
        found.append(result)
        done.set()

    answer.bind(take)
    await done.wait()
    if isinstance(found[0], Exception):
        raise found[0]
    return found[0]
