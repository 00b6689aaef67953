"""One anti-entropy exchange between two replicas, for a few partitions that differ.

`antientropy.py` starts and answers exchanges, and `pull.py` has a subclass. The methods yield the
effects of `steps.py` and do no I/O. `now` is wall time in microseconds.

A `row` is a key in the local store. The rows of a partition are hashed into *buckets*, each with a
digest (`../digests.py`), and only the buckets that differ are listed. A *fresh* row was written so
recently that the write may still be on its way. It is skipped unless the exchange is `forced`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from dfs.cluster.map import ClusterMap
from dfs.errors import Corrupt
from dfs.metadata.digests import BUCKETS, DIGEST, OrderedRows, PartitionDigests, value_digest
from dfs.metadata.sync.steps import Item, Merge, Pause, Steps, ask
from dfs.wire.methods import sync_rpc

BATCH_ITEMS = 256
BATCH_BYTES = 1 << 20  # of values; a batch holds at least one item

Key = tuple[bytes, bytes]  # row, value digest; b"" = too fresh to compare
Want = tuple[int, bytes]  # partition, bit mask of buckets


@dataclass(slots=True)
class ExchangeResult:
    """The counts and errors of an exchange."""

    partitions: int = 0  # that differed
    pulled: int = 0
    pushed: int = 0
    fresh: int = 0  # rows left alone
    errors: list[str] = field(default_factory=list)  # partitions that could not be compared
    failed: list[int] = field(default_factory=list)  # those partitions

    def add(self, other: ExchangeResult) -> None:
        """Add another result to this one."""
        self.partitions += other.partitions
        self.pulled += other.pulled
        self.pushed += other.pushed
        self.fresh += other.fresh
        self.errors += other.errors
        self.failed += other.failed


class ExchangeSide(Protocol):
    """The part of `AntiEntropy` that an exchange needs from its own node."""

    me: int
    view: OrderedRows
    digests: PartitionDigests

    def listing(
        self, table: int, wants: Sequence[Want], after: bytes, until: bytes, now: int | None
    ) -> tuple[list[Key], bytes]:
        """See `AntiEntropy.listing`."""

    def read(self, table: int, rows: Sequence[bytes], now: int) -> tuple[list[Item], int]:
        """See `AntiEntropy.read`."""

    def may_send(self, cluster: ClusterMap, table: int, partition: int, node: int) -> bool:
        """Whether rows of `node` may go to others."""

    def holds_back(self, table: int, row: bytes, value: bytes, now: int) -> bool:
        """Whether a row may be a purged entry (a *ghost*), and must not be sent or merged."""


ExchangeArguments = tuple[ExchangeSide, ClusterMap, int, int, int, bool, bool, bool]


class Exchange:
    """Compares and exchanges the rows of one table in a few partitions."""

    fetch_method = sync_rpc.ITEMS

    def __init__(
        self,
        node: ExchangeSide,
        cluster: ClusterMap,
        peer: int,
        table: int,
        now: int,
        forced: bool,
        pull: bool,
        push: bool,
    ) -> None:
        """Use the map of `node`. The options are those of `AntiEntropy.exchange`."""
        self.node = node
        self.epoch = cluster.epoch
        self.cluster = cluster
        self.peer = peer
        self.table = table
        self.now = now
        self.forced = forced
        self.pull = pull
        self.push = push
        self.outcome = ExchangeResult()

    def run(self, partitions: Sequence[int]) -> Steps[ExchangeResult]:
        """Compare and exchange rows. Partitions damaged on either side are reported and skipped."""
        try:
            yield from self._compare(partitions)
        except Corrupt as e:
            if len(partitions) == 1:
                self.outcome.errors.append(f"partition {partitions[0]}: {e}")
                self.outcome.failed.append(partitions[0])
            else:
                for partition in partitions:
                    yield from self.run((partition,))
        return self.outcome

    def _compare(self, partitions: Sequence[int]) -> Steps[None]:
        node = self.node
        table = self.table
        request = sync_rpc.SyncBucketsRequest(
            from_node=node.me, table=table, partitions=tuple(partitions)
        )
        reply = yield from ask(self.peer, sync_rpc.BUCKETS, request, self.epoch)
        both_ways: list[Want] = []
        pull_only: list[Want] = []
        for partition, sums in zip(partitions, reply.packed, strict=True):
            mine, theirs = node.digests.buckets(table, partition), unpack_sums(sums)
            mask = sum(1 << b for b in range(BUCKETS) if mine[b] != theirs[b])
            if not mask:
                continue
            self.outcome.partitions += 1
            want = partition, mask.to_bytes(BUCKETS // 8, "big")
            if node.may_send(self.cluster, table, partition, node.me):
                both_ways.append(want)
            else:
                pull_only.append(want)
        if both_ways:
            yield from self._walk(tuple(both_ways), self.pull, self.push)
        if pull_only and self.pull:
            yield from self._walk(tuple(pull_only), self.pull, False)

    def _walk(self, wants: tuple[Want, ...], pull: bool, push: bool) -> Steps[None]:
        """Page through the listings of both nodes, and reconcile them range by range.

        A local page covers the rows in (after, until]. The peer may need several replies for that
        range, each of which ends at its `cursor`. An empty `until` marks the last local page, and
        an empty `cursor` the peer's last reply for a page.
        """
        node = self.node
        table = self.table
        now = None if self.forced else self.now
        after = b""
        while True:
            mine, until = node.listing(table, wants, after, b"", now)
            at = 0
            while True:
                request = sync_rpc.SyncKeysRequest(
                    from_node=node.me,
                    table=table,
                    wants=wants,
                    after=after,
                    until=until,
                    forced=self.forced,
                )
                theirs = yield from ask(self.peer, sync_rpc.KEYS, request, self.epoch)
                cursor = theirs.cursor
                end = at
                while end < len(mine) and (not cursor or mine[end][0] <= cursor):
                    end += 1
                yield from self._reconcile(mine[at:end], theirs.keys, pull, push)
                at = end
                if not cursor:
                    break
                after = cursor
            if not until:
                return
            after = until

    def _reconcile(
        self, mine: Sequence[Key], theirs: Sequence[Key], pull: bool, push: bool
    ) -> Steps[None]:
        """Exchange what differs between two listings of the same range."""
        ours = dict(mine)
        others = dict(theirs)
        wanted: list[bytes] = []
        offered: dict[bytes, bytes] = {}  # row -> digest of the peer's value; b"" = it has none
        for row, digest in others.items():
            own = ours.get(row)  # None if the row is absent here, and b"" if it is fresh
            if own == digest and digest:
                continue
            if not digest or own == b"":
                self.outcome.fresh += 1
                continue
            wanted.append(row)
            if own is not None:
                offered[row] = digest
        for row, digest in ours.items():
            if row not in others:
                if digest:
                    offered[row] = b""
                else:
                    self.outcome.fresh += 1
        if pull and wanted:
            yield from self._fetch(wanted)
        if push and offered:
            yield from self._offer(offered)

    def _fetch(self, rows: list[bytes]) -> Steps[None]:
        while rows:
            request = sync_rpc.SyncItemsRequest(
                from_node=self.node.me, table=self.table, rows=tuple(rows[:BATCH_ITEMS])
            )
            reply = yield from ask(self.peer, self.fetch_method, request, self.epoch)
            yield from self._take(reply.items)
            yield Pause(_size(reply.items))
            del rows[: max(1, reply.answered)]  # It includes the absent and withheld rows.

    def _take(self, items: Sequence[Item]) -> Steps[None]:
        """Merge pulled rows, except those that would merge into a possible ghost."""
        node = self.node
        table = self.table
        ready = []
        for row, value in items:
            own = node.view.get(row)
            if own is not None and node.holds_back(table, row, own, self.now):
                self.set_aside(row, value)
            else:
                ready.append((row, value))
        if ready:
            self.outcome.pulled += yield Merge(table, ready)

    def set_aside(self, row: bytes, value: bytes) -> None:
        """Skip a row that must not be merged yet. `Pull` keeps it for validation."""

    def _offer(self, offered: dict[bytes, bytes]) -> Steps[None]:
        """Push the rows that still differ from the peer's after the pull."""
        table = self.table
        view = self.node.view
        rows = [
            row
            for row, digest in offered.items()
            if (value := view.get(row)) is not None and value_digest(table, row, value) != digest
        ]
        while rows:
            items, taken = self.node.read(table, rows, self.now)
            if items:
                request = sync_rpc.SyncPushRequest(
                    from_node=self.node.me, table=table, items=tuple(items), sent=self.now
                )
                reply = yield from ask(self.peer, sync_rpc.PUSH, request, self.epoch)
                self.outcome.pushed += reply.taken
                yield Pause(_size(items))
            del rows[:taken]


def _size(items: Sequence[Item]) -> int:
    return sum(len(row) + len(value) for row, value in items)


def pack_sums(sums: Sequence[int]) -> bytes:
    """The sums of a partition's buckets that are not zero."""
    return b"".join(bytes([b]) + s.to_bytes(DIGEST, "big") for b, s in enumerate(sums) if s)


def unpack_sums(packed: bytes) -> list[int]:
    """Decode the result of `pack_sums`."""
    sums = [0] * BUCKETS
    for i in range(0, len(packed), 1 + DIGEST):
        sums[packed[i]] = int.from_bytes(packed[i + 1 : i + 1 + DIGEST], "big")
    return sums
