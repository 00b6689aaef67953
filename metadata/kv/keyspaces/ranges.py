"""Ranges within one group of an ordered keyspace, which are read from one partition.

A *group* is the keys that are equal up to the first separator after the keyspace's prefix. A *row*
is the store's key for an entry, and is *dead* if the entry has no value left. R is the size of the
read quorum.

A page is built in *rounds*. Each asks R replicas for their next rows, including tombstones. Every
replica stops after the same number of rows, but at a different key if the replicas differ. Only the
rows up to the nearest of these stops are known from all R, so the round ends there. Beyond it, one
replica's value could be one that another has deleted, and a key that only the other has would be
skipped. `Scanner.agree` then treats each row as a get would.

Rounds grow while dead rows keep the page from filling. A page ends early at `PAGE_ROWS`,
`PAGE_BYTES` or `PAGE_TIME`, and the client continues at its cursor.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import trio

from dfs.cluster.map import METADATA
from dfs.env import Buffer, Rpc
from dfs.errors import DeadlineExceeded, DfsError, InvalidArgument, NoQuorum, StaleEpoch
from dfs.metadata.kv.coordinator import ATTEMPT_TIMEOUT, KvCoordinator
from dfs.metadata.kv.keyspaces.ledger import ID
from dfs.metadata.kv.quorum import QuorumOptions, QuorumPlan, satisfied
from dfs.metadata.kv.replica import HEAD, MAX_KEY, partition_of_row
from dfs.metadata.kv.routing import row_in
from dfs.metadata.kv.scan import (
    MAX_LIMIT,
    PAGE_BYTES,
    PAGE_TIME,
    PARALLEL_READS,
    RETRIES,
    ScannedKeyspace,
    Scanner,
    scan_item,
)
from dfs.metadata.kv.writer import KvWriter
from dfs.metadata.store.engine import Store
from dfs.metadata.store.snapshot import prefix_end
from dfs.rpc import calls
from dfs.wire.methods import reg_rpc
from dfs.wire.methods.kv_rpc import KvScanReply, RangeBounds, ScanItem
from dfs.wire.methods.reg_rpc import SpanReply

PAGE_ROWS = 10_000  # that one page examines, dead or alive
GROWTH = 8  # of the number of rows from one round to the next
_FORWARDS, _BACKWARDS = b">", b"<"  # A cursor is one of these, and the last key that was examined.


class RowSpan(NamedTuple):
    """The rows from `start` up to but excluding `end`, and the direction in which to read them."""

    start: bytes
    end: bytes
    reverse: bool

    @property
    def partition(self) -> int:
        """Raises `InvalidArgument` if `start` is no position among the rows of keys."""
        return partition_of_row(self.start[: HEAD + 1])

    def beyond(self, row: bytes) -> RowSpan:
        """What remains once a scan has passed a row."""
        if self.reverse:
            return RowSpan(self.start, min(self.end, row), self.reverse)
        return RowSpan(max(self.start, row + b"\0"), self.end, self.reverse)


class SpanSource:
    """The replica's part of a range."""

    def __init__(self, store: Store, writer: KvWriter) -> None:
        self._store = store
        self._writer = writer

    async def read(self, epoch: int, span: RowSpan, count: int) -> SpanReply:
        """Raises `StaleEpoch`, `Busy`, `Corrupt` or `InvalidArgument`."""
        # The first three bytes of a row are `r` and the partition.
        if not 0 < count <= MAX_LIMIT + 1 or not b"" < span.end <= prefix_end(span.start[:3]):
            raise InvalidArgument(f"a range must ask for 1 to {MAX_LIMIT + 1} rows of a partition")
        registers = self._writer.registers
        partition = span.partition
        # An empty write waits until all earlier writes are durable.
        if registers.is_clearing(partition):
            await self._writer.write(())
        registers.check_readable(epoch, partition)
        rows = self._store.between(
            span.start, span.end, count, reverse=span.reverse, max_bytes=PAGE_BYTES
        )
        registers.ledger.require_kept(span.start[ID])
        # The store shows a batch before it is durable. Waiting first would not help, because the
        # writer begins its next batch before this task continues.
        if registers.unstored and any(registers.is_unstored(row) for row, _ in rows):
            await self._writer.write(())
        is_full = len(rows) == count or sum(len(data) for _, data in rows) >= PAGE_BYTES
        return SpanReply(tuple(rows), is_full)


class _Round:
    """The replies of one partition's replicas to one request."""

    def __init__(self) -> None:
        self.asked: set[int] = set()
        self.replies: dict[int, SpanReply] = {}
        self.failures: dict[int, DfsError] = {}
        self.changed = trio.Event()

    def on_reply(self, node: int, answer: tuple[SpanReply, Buffer] | DfsError) -> None:
        if isinstance(answer, DfsError):
            self.failures[node] = answer
        else:
            self.replies[node], _ = answer
        self.changed.set()


class RangeScanner:
    """Builds the pages of ranges on a coordinator, which need not be a replica."""

    def __init__(
        self,
        rpc: Rpc,
        core: KvCoordinator,
        scanner: Scanner,
        source: SpanSource,
        offer: Callable[[bytes], None],
    ) -> None:
        """`source` is this node's own replica, and `offer` takes the map of a refusal."""
        self._rpc = rpc
        self._core = core
        self._scanner = scanner
        self._source = source
        self._offer = offer

    async def page(
        self,
        within: ScannedKeyspace,
        prefix: bytes,
        bounds: RangeBounds | None,
        cursor: bytes,
        limit: int,
        options: QuorumOptions,
        deadline: float,
    ) -> KvScanReply:
        """Up to `limit` keys after the cursor, and the next cursor, which is b"" at the end.

        `prefix` must begin with a group. `bounds` is the request's option `range`, or None.
        Raises `NoQuorum` or `InvalidArgument`.
        """
        if limit < 1:
            raise InvalidArgument(f"a page must have 1 to {MAX_LIMIT} keys, not {limit!r}")
        span = _span(within, prefix, bounds, cursor)
        limit = min(limit, MAX_LIMIT)
        direction = _BACKWARDS if span.reverse else _FORWARDS
        items: list[ScanItem] = []
        count = limit + 1  # The extra row tells whether a full page is the last one.
        examined = size = 0
        until = trio.current_time() + PAGE_TIME
        while span.start < span.end:
            copies, has_more = join(await self._round(span, count, options, deadline), span.reverse)
            rows = sorted(copies, reverse=span.reverse)
            # The rows of a slow round get some time too, or they would be fetched many times.
            cut_at = max(until, trio.current_time() + PAGE_TIME / 2)
            for first in range(0, len(rows), PARALLEL_READS):
                batch = {row: copies[row] for row in rows[first : first + PARALLEL_READS]}
                agreed = await self._scanner.agree(batch, options, deadline, within)
                is_late = trio.current_time() >= cut_at
                for row in batch:
                    examined += 1
                    if values := agreed[row].values:
                        items.append(scan_item(row, agreed[row], within))
                        size += len(row) + sum(map(len, values))
                    if row == rows[-1] and not has_more:
                        return KvScanReply(tuple(items), cursor=b"")
                    if len(items) == limit or size >= PAGE_BYTES or examined >= PAGE_ROWS:
                        return KvScanReply(tuple(items), cursor=direction + within.key_of(row))
                if is_late or (row == rows[-1] and trio.current_time() >= until):
                    return KvScanReply(tuple(items), cursor=direction + within.key_of(row))
            if not rows:
                break
            span = span.beyond(rows[-1])
            count = min(count * GROWTH, MAX_LIMIT + 1)
        return KvScanReply(tuple(items), cursor=b"")

    async def _round(
        self, span: RowSpan, count: int, options: QuorumOptions, deadline: float
    ) -> list[SpanReply]:
        """The replies of a read quorum. Raises `NoQuorum`."""
        core = self._core
        partition = span.partition
        for _ in range(RETRIES):
            plan = core.plan(partition, options)
            state = _Round()
            if await self._gather(plan, state, span, count, deadline):
                return [*state.replies.values()]
            for error in state.failures.values():
                if isinstance(error, StaleEpoch) and error.details:
                    self._offer(error.details[0])
            if core.map.epoch == plan.epoch:
                break
        # The error describes the requirement with the most failed members.
        members, total, _ = max(plan.reads, key=lambda need: len(state.failures.keys() & need[0]))
        late = DeadlineExceeded("no answer in time")
        failed = {n: str(state.failures.get(n, late)) for n in state.asked - state.replies.keys()}
        reasons = "; ".join(f"{core.map.name_of(n)}: {why}" for n, why in sorted(failed.items()))
        needed = f"{total} of {len(members)}"
        raise NoQuorum(f"{needed} needed to scan partition {partition}: {reasons}", needed, failed)

    async def _gather(
        self, plan: QuorumPlan, state: _Round, span: RowSpan, count: int, deadline: float
    ) -> bool:
        """Ask as few replicas as the plan needs, and all if one is slow. Return whether enough did.

        Fallback nodes do not count, because their hints are not in the order of keys.
        """
        core = self._core
        cluster = self._core.map
        request = reg_rpc.RegRangeRequest(
            from_node=core.number, start=span.start, end=span.end, reverse=span.reverse, limit=count
        )
        spare = 0  # replicas to ask beyond the quorum
        hedge_at = 0.0  # when to ask all replicas; 0 until the first requests are sent
        while not satisfied(plan.reads, state.replies, {}):
            wanted: set[int] = set()
            for members, total, _ in plan.reads:
                able = [node for node in core.order(members) if node not in state.failures]
                wanted.update(able[: total + spare])
            new = sorted(wanted - state.asked)
            state.asked |= wanted
            if state.asked <= state.replies.keys() | state.failures.keys():
                return False
            state.changed = trio.Event()
            for node in new:
                if node != core.number:
                    calls.call_with_callback(
                        self._rpc,
                        cluster.address(METADATA, node),
                        reg_rpc.RANGE,
                        request,
                        timeout=ATTEMPT_TIMEOUT,
                        on_reply=partial(state.on_reply, node),
                        epoch=plan.epoch,
                    )
            hedge_at = hedge_at or trio.current_time() + core.hedge_delay(state.asked)
            if core.number in new:
                try:
                    state.replies[core.number] = await self._source.read(plan.epoch, span, count)
                except DfsError as e:
                    state.failures[core.number] = e
                continue
            with trio.move_on_at(deadline if spare else min(deadline, hedge_at)) as waiting:
                await state.changed.wait()
            if waiting.cancelled_caught:
                if trio.current_time() >= deadline:
                    return False
                spare = len(plan.readers)
        return True


def join(replies: list[SpanReply], reverse: bool) -> tuple[dict[bytes, list[bytes]], bool]:
    """Each reply's copy of the rows that all of them cover, and whether more rows may follow.

    The copy is b"" if a replica lacks the row.
    """
    stops = [reply.rows[-1][0] for reply in replies if reply.has_more]
    tables = [dict(reply.rows) for reply in replies]
    rows = set[bytes]().union(*tables)
    if stops:
        stop = max(stops) if reverse else min(stops)
        rows = {row for row in rows if (row >= stop if reverse else row <= stop)}
    return {row: [table.get(row, b"") for table in tables] for row in rows}, bool(stops)


def _span(
    within: ScannedKeyspace, prefix: bytes, bounds: RangeBounds | None, cursor: bytes
) -> RowSpan:
    """The rows of the keys that have the prefix, are within the bounds, and follow the cursor."""
    match (b"", None, False) if bounds is None else bounds:
        case (bytes() as start, bytes() | None as end, bool() as reverse):
            pass
        case _:
            raise InvalidArgument(f"a range must be (start, end, reverse), not {bounds!r:.60}")
    if max(map(len, (prefix, start, end or b"", cursor[1:]))) > MAX_KEY:
        raise InvalidArgument(f"a prefix and the bounds of a range have at most {MAX_KEY} bytes")
    first = row_in(within.keyspace, prefix)
    last = prefix_end(first)

    def row_at(key: bytes) -> bytes:
        if key.startswith(prefix):
            return first + key[len(prefix) :]
        return first if key < prefix else last

    span = RowSpan(row_at(start), last if end is None else row_at(end), reverse)
    if not cursor:
        return span
    if not cursor.startswith((_BACKWARDS if reverse else _FORWARDS) + prefix):
        raise InvalidArgument("not a cursor of this range: pass that of its previous page")
    return span.beyond(row_at(cursor[1:]))
