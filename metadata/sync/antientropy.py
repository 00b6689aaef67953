"""Anti-entropy: two replicas of a partition find their differences and exchange only those.

It is push-pull, as in Demers et al., "Epidemic Algorithms for Replicated Database Maintenance"
(PODC 1987). The replicas compare the totals of all shared partitions, then the bucket sums of those
that differ, then the keys of differing buckets, and finally exchange rows in batches. `workers.py`
says when this runs, and README.md why it cannot resurrect deleted data.

The methods yield the effects of `steps.py` and do no I/O. `now` is wall time in microseconds.

A *table* is `REGISTERS` (KV entries) or `BLOBS`, and a `row` is a key in the local store. The rows
of a partition are hashed into 256 *buckets*. Each bucket has a digest, its *sum*, and these add up
to the partition's *total* (`../digests.py`). A partition is *waiting* while this node must pull it
before serving it (`rejoin.py`). `yield from ()` makes a generator of a method without effects.
"""

from collections.abc import Callable, Iterable, Sequence

from dfs.base.hashing import PARTITIONS
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Busy, InvalidArgument, NotHome, StaleEpoch
from dfs.metadata.digests import (
    BLOBS,
    DIGEST,
    REGISTERS,
    TABLES,
    OrderedRows,
    PartitionDigests,
    bucket_of,
    partition_of_row,
    rows_of,
    value_digest,
)
from dfs.metadata.kv import horizon, versions
from dfs.metadata.patches.format import expand
from dfs.metadata.sync.exchange import (
    BATCH_BYTES,
    BATCH_ITEMS,
    Exchange,
    ExchangeArguments,
    ExchangeResult,
    Key,
    Want,
    pack_sums,
)
from dfs.metadata.sync.rejoin import PullFirst
from dfs.metadata.sync.steps import Item, Merge, Steps, ask
from dfs.wire.methods import sync_rpc

GROUP = 32  # partitions compared at once
SCAN_ROWS = 2000  # looked at for one answer
SCAN_BYTES = 4 << 20  # of values read for one answer
IN_FLIGHT_AGE = 30_000_000  # us: a younger register may still be on its way to the other replicas
MAX_CLOCK_SKEW = 3600_000_000  # us: a register from further in the future is not called fresh
OLDEST = 3 * 3600_000_000  # us: a push that was sent longer ago is refused


def members(cluster: ClusterMap, partition: int) -> tuple[int, ...]:
    """All replicas that accept a partition's writes: one set, or two during a transition."""
    sets = cluster.write_sets(METADATA, partition)
    return sets[0] if len(sets) == 1 else tuple(dict.fromkeys(x for row in sets for x in row))


class AntiEntropy:
    """One node's side of anti-entropy, which answers peers (`on_*`) and drives exchanges.

    `newest` returns the timestamp, in microseconds, of the newest write in an encoded register.
    """

    def __init__(
        self,
        me: int,
        get_map: Callable[[], ClusterMap],
        view: OrderedRows,
        digests: PartitionDigests,
        pull_first: PullFirst,
        newest: Callable[[bytes], int],
    ) -> None:
        self.me = me
        self.get_map = get_map
        self.view = view
        self.digests = digests
        self.pull_first = pull_first
        self.newest = newest
        # The cache of `shared` is (digest of the map, node -> partitions).
        self._shared: tuple[bytes, dict[int, list[int]]] = (b"", {})

    # --------------------------------------------------------------------------------------- peers

    def shared(self, cluster: ClusterMap, peer: int) -> list[int]:
        """The partitions of which both nodes are replicas, in ascending order."""
        digest, found = self._shared
        if digest != cluster.digest:
            self._shared = cluster.digest, found
            found.clear()
            for partition in range(PARTITIONS):
                row = members(cluster, partition)
                if self.me in row:
                    for node in row:
                        found.setdefault(node, []).append(partition)
        return found.get(peer, [])

    def peers(self, cluster: ClusterMap) -> list[int]:
        """Return the nodes that share a partition with this one."""
        self.shared(cluster, self.me)
        return sorted(node for node in self._shared[1] if node != self.me)

    def may_send(self, cluster: ClusterMap, table: int, partition: int, node: int) -> bool:
        """Whether `node` may send its rows. Only current replicas may send registers.

        A former replica may have entries that the others have purged, so it uses `handover.py`.
        Blobs never change, so they may come from any node.
        """
        return table == BLOBS or node in members(cluster, partition)

    # ------------------------------------------------------------------------------------ answering

    def _check(
        self, cluster: ClusterMap, epoch: int, table: int, partition: int, sender: int
    ) -> None:
        """Raise `StaleEpoch` or `NotHome` if the request is based on another placement."""
        if type(partition) is not int or not 0 <= partition < PARTITIONS:
            raise InvalidArgument(f"there is no partition {partition!r}")
        last = cluster.last_change(METADATA, partition)
        if epoch < last:
            raise StaleEpoch(
                f"the replicas of partition {partition} changed in epoch {last}, after epoch"
                f" {epoch}",
                cluster.encode(),
            )
        replicas = members(cluster, partition)
        if table == REGISTERS and (self.me not in replicas or sender not in replicas):
            raise NotHome(
                f"nodes {self.me} and {sender} are not both replicas of partition {partition} in"
                f" epoch {cluster.epoch}",
                replicas,
            )

    def on_totals(
        self, epoch: int, request: sync_rpc.SyncTotalsRequest
    ) -> Steps[sync_rpc.SyncTotalsReply]:
        """Answer `sync.totals` with the partitions whose totals differ from the sender's."""
        cluster = self.get_map()
        table = _checked_table(request.table)
        packed = request.packed  # Each entry has 2 bytes of partition and 32 bytes of total.
        asked = request.partitions
        if not self.digests.built(table):
            raise Busy(f"the digests of {cluster.name_of(self.me)} are not complete yet")
        theirs = {
            int.from_bytes(packed[i : i + 2], "big"): int.from_bytes(packed[i + 2 : i + 34], "big")
            for i in range(0, len(packed), 34)
        }
        differing = []
        for partition in self.shared(cluster, request.from_node) if asked is None else asked:
            if epoch < cluster.last_change(METADATA, partition):
                continue
            if self.digests.total(table, partition) != theirs.get(partition, 0):
                differing.append(partition)
        yield from ()
        return sync_rpc.SyncTotalsReply(differing=tuple(differing))

    def on_buckets(
        self, epoch: int, request: sync_rpc.SyncBucketsRequest
    ) -> Steps[sync_rpc.SyncBucketsReply]:
        """Answer `sync.buckets`."""
        cluster = self.get_map()
        table = _checked_table(request.table)
        partitions = request.partitions[:GROUP]
        found = []
        for partition in partitions:
            self._check(cluster, epoch, table, partition, request.from_node)
            found.append(pack_sums(self.digests.buckets(table, partition)))
        waiting = tuple(self.pull_first.waiting(p) for p in partitions)
        yield from ()
        return sync_rpc.SyncBucketsReply(packed=tuple(found), waiting=waiting)

    def on_keys(
        self, epoch: int, request: sync_rpc.SyncKeysRequest, now: int
    ) -> Steps[sync_rpc.SyncKeysReply]:
        """Answer `sync.keys`."""
        cluster = self.get_map()
        table = _checked_table(request.table)
        for partition, _ in request.wants:
            self._check(cluster, epoch, table, partition, request.from_node)
        if request.forced:  # The caller concludes that this node has the rows durably.
            yield Merge(table, ())
        keys, cursor = self.listing(
            table, request.wants, request.after, request.until, None if request.forced else now
        )
        return sync_rpc.SyncKeysReply(keys=tuple(keys), cursor=cursor)

    def on_items(
        self, epoch: int, request: sync_rpc.SyncItemsRequest, now: int
    ) -> Steps[sync_rpc.SyncItemsReply]:
        """Answer `sync.items`."""
        cluster = self.get_map()
        table = _checked_table(request.table)
        for row in request.rows:
            self._check(cluster, epoch, table, _partition(table, row), request.from_node)
        yield from ()
        items, answered = self.read(table, request.rows, now)
        return sync_rpc.SyncItemsReply(items=tuple(items), answered=answered)

    def on_salvage(
        self, epoch: int, request: sync_rpc.SyncItemsRequest
    ) -> Steps[sync_rpc.SyncItemsReply]:
        """Answer `sync.salvage`, which also returns the rows that `holds_back` would withhold."""
        return self.on_items(epoch, request, now=0)  # No value is old at time 0.

    def on_horizon(
        self, epoch: int, request: sync_rpc.SyncHorizonRequest, now: int
    ) -> Steps[sync_rpc.SyncHorizonReply]:
        """Answer `sync.horizon`."""
        cluster = self.get_map()
        partition = request.partition
        self._check(cluster, epoch, REGISTERS, partition, request.from_node)
        if self.pull_first.waiting(partition) and not self.pull_first.is_intact(partition):
            raise Busy(f"{cluster.name_of(self.me)} may have lost data of partition {partition}")
        stored = self.view.get(horizon.row_for(partition))
        recorded = versions.decode(stored) if stored else versions.EMPTY
        purged = horizon.with_unrecorded(recorded, self.view, now)
        encoded = b"" if purged == versions.EMPTY else versions.encode(purged)
        since = self.pull_first.intact_since(partition)
        yield from ()
        return sync_rpc.SyncHorizonReply(horizon=encoded, intact_since=since)

    def on_push(
        self, epoch: int, request: sync_rpc.SyncPushRequest, now: int
    ) -> Steps[sync_rpc.SyncPushReply]:
        """Answer `sync.push`."""
        cluster = self.get_map()
        table = _checked_table(request.table)
        age = now - request.sent
        if age > OLDEST:
            raise StaleEpoch(f"rows that were sent {age // 1_000_000} s ago are refused")
        for row, _ in request.items:
            partition = _partition(table, row)
            self._check(cluster, epoch, table, partition, request.from_node)
            if self.me not in members(cluster, partition):
                raise NotHome(f"node {self.me} is not a replica of partition {partition}")
        taken = yield Merge(table, request.items)
        return sync_rpc.SyncPushReply(taken)

    # -------------------------------------------------------------------------------------- reading

    def listing(
        self, table: int, wants: Sequence[Want], after: bytes, until: bytes, now: int | None
    ) -> tuple[list[Key], bytes]:
        """List the keys of some buckets in (after, until], and the next position (b"" at the end).

        An empty `until` means no limit. One call examines a bounded number of rows. With `now`,
        recently written registers have an empty digest.
        """
        keys: list[Key] = []
        rows_left = SCAN_ROWS
        bytes_left = SCAN_BYTES
        for partition, mask in wants:
            bits = int.from_bytes(mask, "big")
            at = after
            more = True
            while more:
                rows, more = rows_of(self.view, table, partition, at, min(256, rows_left))
                for row, value in rows:
                    if until and row > until:
                        return keys, b""
                    at = row
                    rows_left -= 1
                    bytes_left -= len(value)
                    if bits >> bucket_of(row) & 1:
                        keys.append((row, self._digest(table, row, value, now)))
                    if rows_left <= 0 or bytes_left <= 0:
                        return keys, b"" if row == until else row
        return keys, b""

    def _digest(self, table: int, row: bytes, value: bytes, now: int | None) -> bytes:
        if table == REGISTERS and now is not None and self._fresh(value, now):
            return b""
        return value_digest(table, row, value)

    def _fresh(self, register: bytes, now: int) -> bool:
        """Whether the newest write is so recent that it may still be on its way to a replica."""
        return now - IN_FLIGHT_AGE < self.newest(register) < now + MAX_CLOCK_SKEW

    def holds_back(self, table: int, row: bytes, value: bytes, now: int) -> bool:
        """Whether a row may be a purged entry (a *ghost*), and must not be sent or merged."""
        return (
            table == REGISTERS
            and self.pull_first.waiting(partition_of_row(table, row))
            and horizon.has_old_value(versions.decode(value), now)
        )

    def read(self, table: int, rows: Sequence[bytes], now: int) -> tuple[list[Item], int]:
        """Return a batch of items, and how many `rows` it covers; absent or withheld ones count."""
        items: list[Item] = []
        size = 0
        for taken, row in enumerate(rows):
            value = self.view.get(row)
            if value is not None and table == BLOBS:
                value = expand(self.view.get, row[1:], value)
            if value is None or self.holds_back(table, row, value, now):
                continue
            size += len(value)
            if items and (size > BATCH_BYTES or len(items) >= BATCH_ITEMS):
                return items, taken
            items.append((row, value))
        return items, len(rows)

    # -------------------------------------------------------------------------------------- driving

    def exchange(
        self,
        peer: int,
        now: int,
        *,
        tables: Iterable[int] = TABLES,
        partitions: Sequence[int] | None = None,
        forced: bool = False,
        pull: bool = True,
        push: bool = True,
        kind: Callable[[*ExchangeArguments], Exchange] = Exchange,
    ) -> Steps[ExchangeResult]:
        """Synchronise this node and `peer` in all or some of their shared partitions.

        `forced` includes recently written registers, and `kind` selects the `Exchange` class.
        Errors of calls propagate, and the progress up to then is kept.
        """
        cluster = self.get_map()
        outcome = ExchangeResult()
        for table in tables:
            differing = yield from self.differing(peer, table, partitions)
            for i in range(0, len(differing), GROUP):
                group = differing[i : i + GROUP]
                run = kind(self, cluster, peer, table, now, forced, pull, push)
                outcome.add((yield from run.run(group)))
        return outcome

    def differing(
        self, peer: int, table: int, partitions: Sequence[int] | None = None
    ) -> Steps[Sequence[int]]:
        """Return the shared partitions, or those of `partitions`, whose digests differ at `peer`.

        No partition is returned while this node's digests are incomplete.
        """
        if not self.digests.built(table):
            return ()
        cluster = self.get_map()
        chosen = self.shared(cluster, peer) if partitions is None else partitions
        packed = b"".join(
            p.to_bytes(2, "big") + total.to_bytes(DIGEST, "big")
            for p, total in zip(chosen, self.digests.totals(table, chosen), strict=True)
            if total
        )
        some = None if partitions is None else tuple(partitions)
        request = sync_rpc.SyncTotalsRequest(
            from_node=self.me, table=table, packed=packed, partitions=some
        )
        reply = yield from ask(peer, sync_rpc.TOTALS, request, cluster.epoch)
        return reply.differing

    def confirm_compared(self, peer: int, partitions: Sequence[int], epoch: int) -> Steps[None]:
        """Raise `StaleEpoch` if `peer` may have passed over one of the partitions in `differing`.

        A peer skips those that have changed after `epoch`, and they then look equal. That must not
        end their waiting. Nodes of every release refuse to read a row of such a partition.
        """
        for at in range(0, len(partitions), BATCH_ITEMS):
            rows = tuple(map(horizon.row_for, partitions[at : at + BATCH_ITEMS]))
            request = sync_rpc.SyncItemsRequest(from_node=self.me, table=REGISTERS, rows=rows)
            yield from ask(peer, sync_rpc.ITEMS, request, epoch)

    def push_partition(
        self, partition: int, to: int, now: int, *, tables: Sequence[int] = TABLES
    ) -> Steps[ExchangeResult]:
        """Push one partition to a new replica; see `push_partitions`."""
        return self.push_partitions((partition,), to, now, tables=tables)

    def push_partitions(
        self, partitions: Sequence[int], to: int, now: int, *, tables: Sequence[int] = TABLES
    ) -> Steps[ExchangeResult]:
        """Durably push this node's rows of some partitions to the new replica `to`.

        Call it once this node knows the transition, because later writes reach both replica sets.
        On return, `to` has every partition that is not in `failed`. A retry sends only what is
        missing, and any number of equal partitions costs four calls.

        A waiting partition fails, because this node may lack rows and holds back old ones. The
        transition assumes that every old replica that reports a push has all acknowledged writes.
        """
        if any(not self.digests.built(table) for table in tables):
            text = "the digests of this node are not complete yet"
            return ExchangeResult(errors=[text], failed=list(partitions))
        waits_before = self.pull_first.begins  # It grows whenever partitions begin to wait.
        late: list[int] = []  # the partitions that fail because this node's copy may be incomplete
        if REGISTERS in tables:
            late = [p for p in partitions if not self.rule_vouches(p)]
        left_out = set(late)
        ready = [p for p in partitions if p not in left_out]
        outcome = ExchangeResult()
        if ready:
            outcome = yield from self.exchange(
                to, now, tables=tables, partitions=ready, forced=True, pull=False
            )
            cluster = self.get_map()
            for table in tables:  # what digests call equal may be on its way to the disk there
                barrier = sync_rpc.SyncPushRequest(
                    from_node=self.me, table=table, items=(), sent=now
                )
                yield from ask(to, sync_rpc.PUSH, barrier, cluster.epoch)
        if REGISTERS in tables and self.pull_first.begins != waits_before:
            late = list(partitions)  # some rows may have been missing for a part of the time
        if late:
            name = self.get_map().name_of(self.me)
            outcome.errors.append(
                f"{name} is waiting for {len(late)} partitions, the first is {late[0]}: they are"
                " pushed once they have been compared with their other replicas (`dfs node"
                " workers`)"
            )
            outcome.failed = list(dict.fromkeys((*outcome.failed, *late)))
        return outcome

    def rule_vouches(self, partition: int) -> bool:
        """Whether this node's copy of a partition is complete, so that its push counts."""
        return not self.pull_first.waiting(partition)


def _checked_table(table: int) -> int:
    if table not in TABLES:
        raise InvalidArgument(f"there is no table {table!r}")
    return table


def _partition(table: int, row: bytes) -> int:
    try:
        return partition_of_row(table, row)
    except (ValueError, TypeError) as e:
        raise InvalidArgument(str(e)) from None
