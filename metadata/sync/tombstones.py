"""Purges the tombstone of a KV entry once no copy of the deleted value can return.

A partition's first replica does this, and only while all replicas are up and the map is stable. It
first *prepares*: it sends tombstones older than a day to all replicas, which must end up with the
same bytes. Four hours later it *purges*: each replica removes the rows that are unchanged. A
replica refuses both requests for another epoch, during a transition, or for a waiting partition.

The four hours outlast any message that was sent before a replica had the tombstone. Requests time
out in a minute, pushes are refused after three hours, and clocks may differ by one hour. The day
does the same for hints. After a crash during a purge, anti-entropy restores the tombstone and the
next pass removes it again.

The methods yield the effects of `steps.py`. `now` is wall time in microseconds.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import InvalidArgument, NotHome, StaleEpoch
from dfs.metadata.digests import REGISTERS, OrderedRows, partition_of_row, rows_of, value_digest
from dfs.metadata.sync.antientropy import OLDEST
from dfs.metadata.sync.exchange import BATCH_BYTES, BATCH_ITEMS
from dfs.metadata.sync.rejoin import PullFirst
from dfs.metadata.sync.steps import Item, Merge, Pause, Purge, Steps, ask
from dfs.wire.methods import tomb_rpc

GRACE = 24 * 3600_000_000  # us
SETTLE = OLDEST + 3600_000_000  # us: older than any message, whatever the clocks say
PENDING = 2_000_000  # prepared rows that are remembered; others are prepared again later
MARK = 8  # bytes of a tombstone's digest by which it is remembered

Doomed = tuple[bytes, bytes]  # row, digest of its tombstone


@dataclass(slots=True)
class PurgeBatch:
    """Tombstones of one partition that all its replicas have.

    Keys that expire can leave millions of tombstones a day. While a batch waits, it therefore keeps
    only the `marks` of its rows, and the `span` in which the local store has them.

    A mark is the first `MARK` bytes of a tombstone's digest. `rows` is filled only while the batch
    is being prepared or purged.
    """

    partition: int
    epoch: int
    prepared: int  # us
    rows: list[Doomed] = field(default_factory=list)
    marks: bytes = b""
    span: tuple[bytes, bytes] = (b"", b"")  # the row before the first, and the last

    def known(self) -> set[bytes]:
        """The marks of the waiting rows."""
        return {self.marks[at : at + MARK] for at in range(0, len(self.marks), MARK)}


class Tombstones:
    """Drives the purge where this node is the first replica, and answers other nodes' requests.

    `newest` and `is_tombstone` inspect encoded registers; `alive` says whether a node is up.
    """

    grace = GRACE
    settle = SETTLE

    def __init__(
        self,
        me: int,
        get_map: Callable[[], ClusterMap],
        view: OrderedRows,
        pull_first: PullFirst,
        *,
        newest: Callable[[bytes], int],
        is_tombstone: Callable[[bytes], bool],
        alive: Callable[[int], bool],
    ) -> None:
        self.me = me
        self.get_map = get_map
        self._view = view
        self._pull_first = pull_first
        self._newest = newest
        self._is_tombstone = is_tombstone
        self._alive = alive
        self.batches: list[PurgeBatch] = []
        self.prepared = 0
        self.purged = 0
        self.kept = 0  # rows that a replica had changed

    # -- leading

    def allowed(self, cluster: ClusterMap, partition: int) -> bool:
        """Whether this node may purge in the partition now."""
        replicas = cluster.replicas(METADATA, partition)
        return (
            cluster.phase(METADATA) == 0
            and replicas[0] == self.me
            and not self._pull_first.waiting(partition)
            and all(node == self.me or self._alive(node) for node in replicas)
        )

    def _pending(self) -> int:
        return sum(len(batch.marks) for batch in self.batches) // MARK

    def prepare(self, partition: int, now: int) -> Steps[int]:
        """Send a partition's old tombstones to all replicas, and return how many all have."""
        known = {mark for b in self.batches if b.partition == partition for mark in b.known()}
        after = b""
        more = True
        count = 0
        room = PENDING - self._pending()
        while more and count < room:
            cluster = self.get_map()
            if not self.allowed(cluster, partition):
                return count
            rows, more = rows_of(self._view, REGISTERS, partition, after, BATCH_ITEMS)
            items: list[Item] = []
            size = 0
            before = after
            for row, value in rows:
                if size > BATCH_BYTES:
                    more = True
                    break
                after = row
                if self._expired(value, now) and _mark(row, value) not in known:
                    items.append((row, value))
                    size += len(value)
            if items:
                batch = yield from self._confirm(cluster, partition, items, now)
                count += len(batch.rows)
                batch.marks = b"".join(digest[:MARK] for _, digest in batch.rows)
                batch.rows = []
                batch.span = (before, after)
                self.batches.append(batch)
            yield Pause(sum(len(value) for _, value in rows))
        self.prepared += count
        return count

    def _expired(self, register: bytes, now: int) -> bool:
        return self._is_tombstone(register) and self._newest(register) < now - self.grace

    def _confirm(
        self, cluster: ClusterMap, partition: int, items: Sequence[Item], now: int
    ) -> Steps[PurgeBatch]:
        """Send tombstones to all replicas, and return those that all then store identically."""
        doomed = [(row, value_digest(REGISTERS, row, value)) for row, value in items]
        for node in cluster.replicas(METADATA, partition):
            if node == self.me:
                yield Merge(REGISTERS, ())  # what was read may be on its way to the disk only
                digests = _digests(self._view, [row for row, _ in doomed])
            else:
                request = tomb_rpc.TombPrepareRequest(
                    from_node=self.me, partition=partition, items=tuple(items)
                )
                reply = yield from ask(node, tomb_rpc.PREPARE, request, cluster.epoch)
                digests = reply.digests
            doomed = [pair for pair, d in zip(doomed, digests, strict=True) if pair[1] == d]
            kept = {row for row, _ in doomed}
            items = [item for item in items if item[0] in kept]
        return PurgeBatch(partition, cluster.epoch, now, doomed)

    def purge(self, now: int) -> Steps[int]:
        """Purge the batches that are old enough, and return how many rows are gone everywhere.

        A batch that fails, for example because a replica is down, is prepared again later.
        """
        due = [b for b in self.batches if now - b.prepared >= self.settle]
        self.batches = [b for b in self.batches if now - b.prepared < self.settle]
        count = 0
        for batch in due:
            cluster = self.get_map()
            if cluster.epoch == batch.epoch and self.allowed(cluster, batch.partition):
                batch.rows = self._unchanged(batch)
                count += yield from self._purge(cluster, batch)
                batch.rows = []
        return count

    def _unchanged(self, batch: PurgeBatch) -> list[Doomed]:
        """The rows of a waiting batch that this node still has."""
        known, (after, last), more, found = batch.known(), batch.span, True, []
        while more and after < last:
            rows, more = rows_of(self._view, REGISTERS, batch.partition, after, BATCH_ITEMS)
            # The loop variable `after` is the row's key, and also the cursor for the next page.
            for after, value in rows:
                if (digest := value_digest(REGISTERS, after, value))[:MARK] in known:
                    found.append((after, digest))
        return found

    def _purge(self, cluster: ClusterMap, batch: PurgeBatch) -> Steps[int]:
        rows = batch.rows
        for node in cluster.replicas(METADATA, batch.partition):
            if node == self.me or not rows:
                continue
            request = tomb_rpc.TombPurgeRequest(
                from_node=self.me, partition=batch.partition, items=tuple(rows)
            )
            reply = yield from ask(node, tomb_rpc.PURGE, request, cluster.epoch)
            self.kept += len(rows) - sum(reply.gone)
            rows = [pair for pair, ok in zip(rows, reply.gone, strict=True) if ok]
        if self.get_map().epoch != batch.epoch or not rows:
            return 0
        gone = yield Purge(rows)  # ours last: so that a pass that fails is repeated
        count = sum(map(bool, gone))
        self.purged += count
        return count

    # -- answering

    def on_prepare(
        self, epoch: int, request: tomb_rpc.TombPrepareRequest
    ) -> Steps[tomb_rpc.TombPrepareReply]:
        """Answer `tomb.prepare`; raises `StaleEpoch` or `NotHome` to refuse."""
        self._check(epoch, request)
        yield Merge(REGISTERS, request.items)
        self._check(epoch, request)  # the map may have changed meanwhile
        digests = _digests(self._view, [row for row, _ in request.items])
        return tomb_rpc.TombPrepareReply(digests)

    def on_purge(
        self, epoch: int, request: tomb_rpc.TombPurgeRequest
    ) -> Steps[tomb_rpc.TombPurgeReply]:
        """Answer `tomb.purge`; raises `StaleEpoch` or `NotHome` to refuse."""
        self._check(epoch, request)
        gone = yield Purge(request.items)
        return tomb_rpc.TombPurgeReply(gone=tuple(gone))

    def _check(
        self, epoch: int, request: tomb_rpc.TombPrepareRequest | tomb_rpc.TombPurgeRequest
    ) -> None:
        sender = request.from_node
        partition = request.partition
        cluster = self.get_map()
        if epoch != cluster.epoch or cluster.phase(METADATA) != 0:
            raise StaleEpoch(
                f"tombstones are purged in one stable epoch only, not {epoch} at {cluster.epoch} "
                f"(phase {cluster.phase(METADATA)})",
                cluster.encode(),
            )
        replicas = cluster.replicas(METADATA, partition)
        if replicas[0] != sender or self.me not in replicas:
            raise NotHome(
                f"node {sender} does not purge partition {partition} at {self.me}", replicas
            )
        if self._pull_first.waiting(partition):
            raise NotHome(f"node {self.me} is pulling partition {partition} itself")
        for row, _ in request.items:
            try:
                right = partition_of_row(REGISTERS, row) == partition
            except ValueError as e:
                raise InvalidArgument(str(e)) from None
            if not right:
                raise InvalidArgument(f"row {row[:40]!r} is not in partition {partition}")


def _mark(row: bytes, value: bytes) -> bytes:
    return value_digest(REGISTERS, row, value)[:MARK]


def _digests(view: OrderedRows, rows: Sequence[bytes]) -> tuple[bytes, ...]:
    """Value digests; b"" for absent rows."""
    found = []
    for row in rows:
        value = view.get(row)
        found.append(b"" if value is None else value_digest(REGISTERS, row, value))
    return tuple(found)
