"""A tombstone is purged only if it is old, on every replica, and the epoch is stable.

A partition's first replica leads the purge. It *prepares* by sending the tombstones that are older
than `GRACE` to all replicas, and *purges* them `SETTLE` later. Both steps return a number of rows.

Times are in microseconds. `current_map[0]` is the cluster map of all nodes.
"""

import pytest

from dfs.errors import InvalidArgument, NotHome, StaleEpoch, Unreachable
from dfs.metadata.digests import REGISTERS, partition_of_row, value_digest
from dfs.metadata.kv.replica import MERGE
from dfs.metadata.sync.tombstones import GRACE, SETTLE
from dfs.testing.sync.model_nodes import key_row, run
from dfs.testing.sync.small_maps import NOW, OLD, make, transition


def led_by(nodes, number, count=1):
    """A partition whose first replica is node `number`, and `count` rows of that partition."""
    cluster = nodes[number].get_map()
    by_partition = {}
    for i in range(100_000):
        row = key_row(b"%d" % i)
        partition = partition_of_row(REGISTERS, row)
        if cluster.replicas("metadata", partition)[0] == number:
            by_partition.setdefault(partition, []).append(row)
            if len(by_partition[partition]) == count:
                return partition, by_partition[partition]
    raise AssertionError


def delete(nodes, row, now=OLD, at=(1, 2, 3)):
    """Put and delete a register; the tombstone reaches the nodes `at`."""
    first = at[0]
    nodes[first].put(row, b"v", now - 10)
    data = nodes[first].put(row, None, now, nodes[first].context(row))
    for n in at[1:]:
        nodes[n].write([(MERGE, row, data)], now)


def prepare(nodes, number, partition, now=NOW, **options):
    steps = nodes[number].tombstones.prepare(partition, now)
    return run(nodes, number, steps, now, **options)


def purge(nodes, number, now=NOW + SETTLE, **options):
    return run(nodes, number, nodes[number].tombstones.purge(now), now, **options)


def send(nodes, method, partition, items, *, sender, to, epoch):
    steps = nodes[to].answer(method, epoch, (sender, partition, items), NOW)
    return run(nodes, to, steps, NOW)


def test_a_waiting_batch_keeps_eight_bytes_a_row_and_purges_only_those_rows():
    nodes, _ = make()
    partition, rows = led_by(nodes, 1, count=4)
    rows.sort()
    for row in (rows[0], rows[2], rows[3]):
        delete(nodes, row)
    assert prepare(nodes, 1, partition) == 3
    assert [(len(b.marks), b.rows) for b in nodes[1].tombstones.batches] == [(3 * 8, [])]
    delete(nodes, rows[1])  # within the batch's span, but not prepared
    nodes[1].put(rows[2], b"written again", NOW)
    assert purge(nodes, 1) == 2
    assert [row for row in rows if nodes[2].store.get(row)] == rows[1:3]


def test_old_tombstones_are_purged_on_all_replicas():
    nodes, _ = make()
    partition, rows = led_by(nodes, 1, count=4)
    everywhere, only_here, young, live = rows
    delete(nodes, everywhere)
    delete(nodes, only_here, at=(1,))  # the others do not know it yet
    delete(nodes, young, now=NOW - GRACE + 1)  # too young
    nodes[1].put(live, b"alive", OLD)
    assert prepare(nodes, 1, partition) == 2
    assert prepare(nodes, 1, partition) == 0  # They are already prepared.
    assert nodes[3].store.get(only_here) is not None
    assert purge(nodes, 1, NOW + SETTLE - 1) == 0
    assert purge(nodes, 1) == 2
    for node in nodes.values():
        assert node.store.get(everywhere) is node.store.get(only_here) is None
        assert node.total(partition) == sum(node.digests.buckets(REGISTERS, partition)) % 2**256
    assert nodes[1].store.get(young) is not None
    assert nodes[1].values(live) == [b"alive"]
    assert nodes[1].tombstones.purged == 2


def test_a_register_that_differs_anywhere_stays():
    nodes, _ = make()
    partition, rows = led_by(nodes, 1, count=2)
    for row in rows:
        delete(nodes, row)
    _, first, last = nodes[1].get_map().replicas("metadata", partition)
    nodes[first].put(rows[0], b"new", NOW)
    assert prepare(nodes, 1, partition) == 1
    nodes[last].put(rows[1], b"newer", NOW)
    assert purge(nodes, 1) == 0
    assert nodes[1].tombstones.kept == 1
    assert nodes[first].store.get(rows[1]) is None  # harmless: anti-entropy brings it back
    for a, b in ((1, 2), (1, 3), (1, 2)):
        run(nodes, a, nodes[a].sync.exchange(b, NOW + SETTLE, forced=True), NOW + SETTLE)
    assert nodes[1].values(rows[1]) == nodes[2].values(rows[1]) == [b"newer"]
    assert nodes[1].values(rows[0]) == nodes[2].values(rows[0]) == [b"new"]


def test_nothing_is_purged_while_a_replica_is_down_or_waits():
    nodes, _ = make()
    partition, (row,) = led_by(nodes, 1)
    delete(nodes, row)
    with pytest.raises(Unreachable):
        prepare(nodes, 1, partition, down=[3])
    nodes[1].tombstones._alive = lambda n: n != 3
    assert prepare(nodes, 1, partition) == 0
    nodes[1].tombstones._alive = lambda n: True
    nodes[2].store.apply(nodes[2].pull_first.begin([partition]))
    with pytest.raises(NotHome, match="pulling"):
        prepare(nodes, 1, partition)
    nodes[2].store.apply(nodes[2].pull_first.finish([partition]))
    nodes[1].store.apply(nodes[1].pull_first.begin([partition]))
    assert prepare(nodes, 1, partition) == 0
    nodes[1].store.apply(nodes[1].pull_first.finish([partition]))
    assert prepare(nodes, 1, partition) == 1
    with pytest.raises(Unreachable):
        purge(nodes, 1, down=[3])
    assert nodes[1].store.get(row) is not None
    assert prepare(nodes, 1, partition) == 1  # from the start: one of them has purged it
    assert purge(nodes, 1, NOW + SETTLE) == 1
    assert all(node.store.get(row) is None for node in nodes.values())


def test_only_the_first_replica_leads_a_purge():
    nodes, _ = make()
    partition, (row,) = led_by(nodes, 2)
    delete(nodes, row)
    assert prepare(nodes, 1, partition) == 0
    value = nodes[1].store.get(row)
    epoch = nodes[1].get_map().epoch
    for method, items in [
        ("tomb.prepare", ((row, value),)),
        ("tomb.purge", ((row, value_digest(REGISTERS, row, value)),)),
    ]:
        with pytest.raises(NotHome, match="does not purge"):
            send(nodes, method, partition, items, sender=1, to=3, epoch=epoch)
        other_partition = partition ^ 1
        if nodes[1].get_map().replicas("metadata", other_partition)[0] == 2:
            with pytest.raises(InvalidArgument, match="not in partition"):
                send(nodes, method, other_partition, items, sender=2, to=3, epoch=epoch)
    assert nodes[3].store.get(row) == value


def test_a_purge_is_refused_in_another_epoch_or_a_transition():
    before, moving, reading, after = transition()
    nodes, current_map = make(4, before)
    partition, (row,) = led_by(nodes, 1)
    delete(nodes, row)
    assert prepare(nodes, 1, partition) == 1
    value = nodes[1].store.get(row)
    digest = value_digest(REGISTERS, row, value)
    for cluster in (moving, reading, after):
        current_map[0] = cluster
        assert purge(nodes, 1) == 0
        # During a transition, even the current epoch is refused.
        refused_epoch = after.epoch + 1 if cluster is after else cluster.epoch
        for epoch in (before.epoch, refused_epoch):
            for method, items in [
                ("tomb.prepare", ((row, value),)),
                ("tomb.purge", ((row, digest),)),
            ]:
                with pytest.raises(StaleEpoch, match="one stable epoch"):
                    send(nodes, method, partition, items, sender=1, to=2, epoch=epoch)
        current_map[0] = before
        nodes[1].tombstones.batches.clear()
        assert prepare(nodes, 1, partition) == 1
    assert nodes[2].store.get(row) == value


def test_a_live_register_is_never_purged():
    nodes, _ = make()
    partition, (row,) = led_by(nodes, 1)
    nodes[1].put(row, b"alive", OLD)
    value = nodes[1].store.get(row)
    items = ((row, value_digest(REGISTERS, row, value)),)
    epoch = nodes[1].get_map().epoch
    nodes[3].write([(MERGE, row, value)], NOW)
    with pytest.raises(InvalidArgument, match="has a value"):
        send(nodes, "tomb.purge", partition, items, sender=1, to=3, epoch=epoch)
    assert nodes[3].values(row) == [b"alive"]
