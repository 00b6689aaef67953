"""Hands copies of KV entries over to their replicas, so that this node may remove them.

A write at a weak level may exist only in a hint, or only on a node that is no longer a replica. No
such copy is removed on an assumption. The handover of a batch has three steps:

1. It reads the rows, and then the purge horizon, from the replicas. A read quorum must answer.
2. It sets the *doubtful* values aside for the operator (`doubtful.py`), unless a silent replica
   may know them. Any other value is either known to the replicas, or provably no ghost.
3. It sends the merge of the copy and the answers to each replica that differs.

A *ghost* is a value that the replicas have deleted, and whose tombstone they have purged. The
*purge horizon* covers all purged writes of a partition (`kv/horizon.py`). An old value is doubtful
if the replicas do not know it and the horizon cannot rule out that it is a ghost.

A node that reached no replica may have taken an existing counter for a new one. Such a *lone*
counter first gets the expiry of the replicas' counter (`counters.joining`).

A copy is *settled* once a majority of each write set has it durably. The judgement stays valid
while the message travels. A tombstone that the read quorum lacked is not purged for four hours,
and the receiver refuses a message after three.

The methods yield the effects of `steps.py`. `now` is wall time in microseconds.
"""

from collections.abc import Callable, Sequence
from itertools import compress

from dfs.base.hashing import digest
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Busy, DeadlineExceeded, DfsError, NoQuorum, Unreachable
from dfs.metadata.digests import REGISTERS, Op, OrderedRows, partition_of_row, rows_of
from dfs.metadata.kv import horizon, versions
from dfs.metadata.kv.keyspaces import counters
from dfs.metadata.kv.quorum import majority
from dfs.metadata.kv.versions import Register
from dfs.metadata.sync import doubtful
from dfs.metadata.sync.antientropy import members
from dfs.metadata.sync.exchange import BATCH_ITEMS
from dfs.metadata.sync.steps import (
    Item,
    Merge,
    Pause,
    Purge,
    ReadRows,
    ReplaceRows,
    Steps,
    WriteLocal,
    ask,
)
from dfs.wire.methods import hints_rpc

ROWS = 15  # read at once; with the horizon, the reply fits into a message even if all are large

_Answers = dict[int, Sequence[bytes]]  # replica -> its rows, and then its horizon


def merge_all(copies: Sequence[bytes]) -> Register:
    """The merge of encoded registers, where b"" is an absent one."""
    merged = versions.EMPTY
    for data in dict.fromkeys(copies):
        if data:
            merged = versions.merge(merged, versions.decode(data))
    return merged


def deliver(
    me: int, node: int, items: Sequence[tuple[bytes, bytes, int]], epoch: int
) -> Steps[None]:
    """Merge (row, register, time) durably at a replica. Raises `Busy` if they arrive too late."""
    if node == me:
        yield Merge(REGISTERS, [(row, register) for row, register, _ in items])
        return
    request = hints_rpc.HintsDeliverRequest(from_node=me, items=tuple(items))
    reply = yield from ask(node, hints_rpc.DELIVER, request, epoch)
    if refused := reply.refused:
        raise Busy(f"{refused} KV entries were hours old on arrival: compare the nodes' clocks")


class Handover:
    """One round of handovers. `obstacle` describes the last failure of a replica."""

    def __init__(
        self,
        me: int,
        get_map: Callable[[], ClusterMap],
        view: OrderedRows,
        now: int,
        alive: Callable[[int], bool] = lambda _: True,
        is_counter: Callable[[bytes], bool] = lambda _: False,
    ) -> None:
        """`alive` is gossip's view of a node. `is_counter` takes a row, and is not for hints."""
        self._me = me
        self._get_map = get_map
        self._view = view
        self._now = now
        self._alive = alive
        self._is_counter = is_counter
        self._silent: set[int] = set()  # Each costs one timeout in a round.
        self.obstacle = ""

    def reaches(self, node: int) -> bool:
        """Whether a node is worth asking."""
        return node == self._me or (node not in self._silent and self._alive(node))

    def run(self, copies: Sequence[Item]) -> Steps[list[bool]]:
        """Hand over (row, register) pairs, and return for each whether it is settled."""
        by_partition: dict[int, list[int]] = {}
        for index, (row, _) in enumerate(copies):
            by_partition.setdefault(partition_of_row(REGISTERS, row), []).append(index)
        settled = [False] * len(copies)
        for partition, indexes in by_partition.items():
            for at in range(0, len(indexes), ROWS):
                some = indexes[at : at + ROWS]
                results = yield from self._batch(partition, [copies[index] for index in some])
                for index, result in zip(some, results, strict=True):
                    settled[index] = result
        return settled

    def empty(self, cluster: ClusterMap, partition: int) -> Steps[int]:
        """Hand over and discard the rows of a partition, and return how many are gone.

        This node is no replica in `cluster`. A newer map ends the work, as it may be one again.
        """
        removed = 0
        after = b""
        more = True
        while more:
            rows, more = rows_of(self._view, REGISTERS, partition, after, BATCH_ITEMS)
            if not rows:
                break
            after = rows[-1][0]
            yield Merge(REGISTERS, ())  # A dot must be durable before it leaves its node.
            settled = yield from self.run(rows)
            if self._get_map().epoch != cluster.epoch:
                break
            if doomed := [(row, digest(data)) for row, data in compress(rows, settled)]:
                removed += sum((yield Purge(doomed, ghosts=True)))
            yield Pause(sum(len(data) for _, data in rows))
        return removed

    def stored(self, row: bytes) -> Steps[Register]:
        """The register that the replicas have. Raises `NoQuorum`."""
        cluster = self._get_map()
        partition = partition_of_row(REGISTERS, row)
        answers = yield from self._read(cluster, partition, [row])
        if len(answers) < majority(len(cluster.read_replicas(METADATA, partition))):
            raise NoQuorum(
                f"too few replicas of partition {partition} answer ({self.obstacle}): try again"
                " when a majority of them is up"
            )
        return merge_all([answer[0] for answer in answers.values()])

    def _batch(self, partition: int, copies: Sequence[Item]) -> Steps[list[bool]]:
        cluster = self._get_map()
        answers = yield from self._read(cluster, partition, [row for row, _ in copies])
        merged, doubtful_ops, counter_updates = self._judge(cluster, partition, copies, answers)
        if counter_updates:
            yield ReplaceRows(counter_updates)
        if doubtful_ops:
            yield WriteLocal(doubtful_ops)
        # For each copy, by its index, these are the replicas that have the merged register.
        holders: dict[int, set[int]] = {index: set() for index in merged}
        for node in members(cluster, partition):
            theirs = answers.get(node)
            lacking = [i for i, data in merged.items() if theirs is None or theirs[i] != data]
            items = [(copies[i][0], merged[i], self._now) for i in lacking]
            sent = bool(items) and (yield from self._send(cluster, node, items))
            for index in merged:
                if sent or index not in lacking:
                    holders[index].add(node)
        sets = cluster.write_sets(METADATA, partition)
        return [
            index in holders
            and all(len(holders[index].intersection(row)) >= majority(len(row)) for row in sets)
            for index in range(len(copies))
        ]

    def _read(self, cluster: ClusterMap, partition: int, rows: Sequence[bytes]) -> Steps[_Answers]:
        """The horizon comes last, so it covers the tombstones that were missing from the rows."""
        answers: _Answers = {}
        wanted = (*rows, horizon.row_for(partition))
        for node in cluster.read_replicas(METADATA, partition):
            if not self.reaches(node):
                self.obstacle = f"{cluster.name_of(node)} is unreachable"
                continue
            try:
                answers[node] = yield ReadRows(node, wanted, cluster.epoch)
            except DfsError as e:
                self._failed(cluster, node, e)
        return answers

    def _judge(
        self, cluster: ClusterMap, partition: int, copies: Sequence[Item], answers: _Answers
    ) -> tuple[dict[int, bytes], list[Op], list[tuple[bytes, bytes, bytes]]]:
        """Return what the replicas must get, by index, and the operations that keep the rest.

        Also return the lone counters that get another expiry, and then wait for the next round.
        """
        replica_count = len(cluster.read_replicas(METADATA, partition))
        silent = set(cluster.read_replicas(METADATA, partition)).difference(answers)
        # `recorded` is the replicas' horizon. `purged` adds what nodes of release 0.4 may have
        # purged without a record.
        recorded = merge_all([answer[-1] for answer in answers.values()])
        purged = horizon.with_unrecorded(recorded, self._view, self._now)
        merged: dict[int, bytes] = {}
        doubtful_ops: list[Op] = []
        counter_updates: list[tuple[bytes, bytes, bytes]] = []
        for index, (row, data) in enumerate(copies):
            copy = versions.decode(data)
            is_counter = self._is_counter(row)
            needs_quorum = is_counter or horizon.has_old_value(copy, self._now)
            if needs_quorum and len(answers) < majority(replica_count):
                continue
            known = merge_all([answer[index] for answer in answers.values()])
            doubts = horizon.doubtful(copy, known, purged, self._now)
            if doubts and silent:
                is_recorded = doubts == horizon.doubtful(copy, known, recorded, self._now)
                if self._awaits(cluster, partition, silent, is_recorded=is_recorded):
                    continue
            may_join = is_counter and not doubts
            if may_join and (changed := counters.joining(copy, known, self._now)) != copy:
                counter_updates.append((row, digest(data), versions.encode(changed)))
                continue
            doubtful_ops += doubtful.keep_ops(row, doubts, self._now)
            merged[index] = versions.encode(horizon.without(versions.merge(copy, known), doubts))
        return merged, doubtful_ops, counter_updates

    def _awaits(
        self, cluster: ClusterMap, partition: int, silent: set[int], *, is_recorded: bool
    ) -> bool:
        """Whether a doubt must wait for these replicas, because they may know the value.

        Zones, removals and the other writes in the row wait too, so a replica that is down must not
        hold it up without need. Every replica has taken part in a recorded purge, a day or more
        after the write, and could then have shared the value.

        COMPAT(0.4): a purge that is only assumed proves no such contact. Even then, a replica that
        is losing the partition is not awaited, because that change may wait for this handover.
        """
        if any(map(self._alive, silent)):
            return True
        return not is_recorded and not silent.isdisjoint(cluster.replicas(METADATA, partition))

    def _send(
        self, cluster: ClusterMap, node: int, items: Sequence[tuple[bytes, bytes, int]]
    ) -> Steps[bool]:
        if not self.reaches(node):
            return False
        try:
            yield from deliver(self._me, node, items, cluster.epoch)
        except DfsError as e:
            self._failed(cluster, node, e)
            return False
        return True

    def _failed(self, cluster: ClusterMap, node: int, error: DfsError) -> None:
        self.obstacle = f"{cluster.name_of(node)}: {error}"
        if isinstance(error, Unreachable | DeadlineExceeded):
            self._silent.add(node)
