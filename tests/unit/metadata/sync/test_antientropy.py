"""Anti-entropy makes replicas equal with little traffic, and only replicas push KV entries.

A *register* is the stored state of a KV key, and a *row* is its key in a node's store. A replica
whose copy of a partition may be outdated *waits* (`pull_first`) until it has pulled the partition
from the others. Its copy may hold a *ghost*: a value that the others have deleted, and whose
tombstone they have purged. A possible ghost is set aside for the operator as *doubtful*.

Times are in microseconds. `current_map[0]` is the cluster map of all nodes.
"""

from itertools import permutations

import pytest

from dfs.base.hashing import PARTITIONS, digest
from dfs.cluster.map import ClusterMap
from dfs.errors import Busy, InvalidArgument, NotHome, StaleEpoch
from dfs.metadata.digests import BLOBS, REGISTERS, partition_of_row
from dfs.metadata.kv import versions
from dfs.metadata.kv.replica import MERGE, PURGE
from dfs.metadata.sync import doubtful
from dfs.metadata.sync.antientropy import IN_FLIGHT_AGE, OLDEST
from dfs.metadata.sync.doubtful import DoubtfulValue
from dfs.metadata.sync.pull import pull_partition
from dfs.metadata.sync.repair import affected, rebuild, repair_lost
from dfs.metadata.sync.steps import Call, WriteLocal
from dfs.testing.sync.model_nodes import SyncNode, key_row, row_in, run
from dfs.testing.sync.small_maps import DAY, NOW, OLD, make, moved_row, transition
from tests.support.protocol.registers import vector_of

HOUR = 3600_000_000
LAST_PARTITION = PARTITIONS - 1
ALL_BUCKETS = b"\xff" * 32  # a bit mask


def put(node, *names, value=b"v", now=OLD):
    for name in names:
        node.put(key_row(name), value, now)


def rows(node, prefix=b"r"):
    """The node's registers, unless the prefix selects other rows."""
    return {k: v for k, v in node.store.rows.items() if k.startswith(prefix)}


def sync(nodes, a, b, **options):
    """Run one anti-entropy exchange that node `a` starts with node `b`."""
    return run(nodes, a, nodes[a].sync.exchange(b, NOW, **options), NOW)


def names(first, count):
    return [b"%d" % i for i in range(first, first + count)]


def totals(node):
    """The digests of all partitions."""
    return [node.digests.totals(t, range(PARTITIONS)) for t in (REGISTERS, BLOBS)]


def blob_row(data):
    return b"b" + digest(data)


def blob_in(partition):
    """The content of a blob that belongs to the partition."""
    for i in range(10**6):
        data = b"%d" % i
        if partition_of_row(BLOBS, blob_row(data)) == partition:
            return data
    raise AssertionError(f"no blob is in partition {partition}")


def push_request(table, row, value, *, sent=NOW):
    return "sync.push", (table, ((row, value),), sent)


def items_request(*, row):
    return "sync.items", (REGISTERS, (row,))


def keys_request(*, partition, after=b"", until=b"", forced):
    return "sync.keys", (REGISTERS, ((partition, ALL_BUCKETS),), after, until, forced)


def buckets_request(*, partition):
    return "sync.buckets", (REGISTERS, (partition,))


def totals_request(*, table, packed=b"", partitions=None):
    return "sync.totals", (table, packed, partitions)


def send(nodes, request, *, sender, to, epoch):
    method, args = request
    return run(nodes, to, nodes[to].answer(method, epoch, (sender, *args), NOW), NOW)


def test_equal_nodes_need_one_call_per_table():
    nodes, _ = make()
    calls = []
    put(nodes[1], *names(first=0, count=50))
    sync(nodes, 1, 2)
    run(nodes, 1, nodes[1].sync.exchange(2, NOW), NOW, calls=calls)
    assert calls == ["sync.totals", "sync.totals"]


def test_both_sides_get_what_they_lack():
    nodes, _ = make()
    put(nodes[1], *names(first=0, count=60))
    put(nodes[2], *names(first=40, count=60), value=b"other")
    put(nodes[1], b"both", value=b"one")
    blob = blob_row(b"blob")
    nodes[2]._put_blobs([(blob, b"blob")])
    outcome = sync(nodes, 1, 2)
    assert rows(nodes[1]) == rows(nodes[2])
    assert len(rows(nodes[1])) == 101
    assert sorted(nodes[1].values(key_row(b"50"))) == [b"other", b"v"]
    assert nodes[1].store.get(blob) == b"blob"
    assert totals(nodes[1]) == totals(nodes[2])
    assert outcome.pulled == 61  # 60 registers and the blob
    assert outcome.pushed == 61  # 60 registers and "both"
    again = sync(nodes, 2, 1)
    assert again.pulled == again.pushed == again.partitions == 0


@pytest.mark.full
def test_large_partitions_go_page_by_page():
    nodes, _ = make(3)
    one, two = nodes[1], nodes[2]
    for i in range(5000):
        node = one if i % 7 else two
        node.put(row_in(9, b"%05d" % i), b"%d" % i, OLD)
        if i % 3 == 0:
            other = two if node is one else one
            other.put(row_in(9, b"%05d" % i), b"else", OLD)
    big = bytes(900_000)
    for i in range(12):
        two.put(row_in(9, b"big%d" % i), big, OLD)
    sync(nodes, 1, 2)
    assert rows(one) == rows(two)
    assert len(rows(one)) == 5012
    assert one.total(9) == two.total(9)


@pytest.mark.full
def test_replicas_converge_when_either_side_is_empty():
    for a, b in [(0, 3000), (3000, 0), (1, 1), (0, 0)]:
        nodes, _ = make()
        for node, count in ((nodes[1], a), (nodes[2], b)):
            for i in range(count):
                node.put(row_in(LAST_PARTITION, b"%d" % i), b"x", OLD)
        sync(nodes, 1, 2)
        assert rows(nodes[1]) == rows(nodes[2])


def test_fresh_registers_are_left_alone_unless_forced():
    nodes, _ = make()
    put(nodes[1], b"fresh", now=NOW - IN_FLIGHT_AGE // 2)
    put(nodes[2], b"too", now=NOW - IN_FLIGHT_AGE // 2)
    put(nodes[2], b"future", now=NOW + 2 * HOUR)
    outcome = sync(nodes, 1, 2)
    assert outcome.fresh == 2
    assert nodes[1].values(key_row(b"future")) == [b"v"]
    assert nodes[2].values(key_row(b"fresh")) == []
    assert nodes[1].values(key_row(b"too")) == []
    sync(nodes, 1, 2, forced=True)
    assert rows(nodes[1]) == rows(nodes[2])


def test_directions():
    nodes, _ = make()
    put(nodes[1], b"one")
    put(nodes[2], b"two")
    sync(nodes, 1, 2, push=False)
    assert len(rows(nodes[1])) == 2
    assert len(rows(nodes[2])) == 1
    put(nodes[2], b"three")
    sync(nodes, 1, 2, pull=False)
    assert len(rows(nodes[2])) == 2 + 1
    assert len(rows(nodes[1])) == 2


# -- permitted senders


def test_new_replicas_get_the_whole_partition():
    before, moving, reading, after = transition()
    nodes, current_map = make(4, before)
    row = moved_row(moving, after)
    partition = partition_of_row(REGISTERS, row)
    nodes[1].put(row, b"v", NOW - 1)  # fresh
    blob = blob_in(partition)
    nodes[1]._put_blobs([(blob_row(blob), blob)])
    current_map[0] = moving
    outcome = run(nodes, 1, nodes[1].sync.push_partition(partition, 4, NOW), NOW)
    assert outcome.pushed == 2
    assert outcome.errors == []
    assert nodes[4].values(row) == [b"v"]
    assert nodes[4].store.get(blob_row(blob)) == blob
    calls = []
    outcome = run(nodes, 1, nodes[1].sync.push_partition(partition, 4, NOW), NOW, calls=calls)
    assert outcome.pushed == 0
    assert calls == ["sync.totals"] * 2 + ["sync.push"] * 2  # the pushes are barriers
    assert reading.epoch < after.epoch


def test_former_replicas_push_blobs_but_no_registers():
    before, moving, _, after = transition()
    nodes, current_map = make(4, before)
    row = moved_row(moving, after)
    partition = partition_of_row(REGISTERS, row)
    nodes[1].put(row, b"v", OLD)
    blob = blob_in(partition)
    nodes[1]._put_blobs([(blob_row(blob), blob)])
    current_map[0] = after
    assert partition not in nodes[1].sync.shared(after, 4)
    outcome = run(nodes, 1, nodes[1].sync.push_partition(partition, 4, NOW, tables=(BLOBS,)), NOW)
    assert outcome.pushed == 1
    assert nodes[4].store.get(blob_row(blob)) == blob
    with pytest.raises(NotHome, match="not both replicas"):
        run(nodes, 1, nodes[1].sync.push_partition(partition, 4, NOW), NOW)
    value = nodes[1].store.get(row)
    for sender, receiver, request in [
        (1, 4, push_request(REGISTERS, row, value)),
        (4, 1, items_request(row=row)),
        (4, 1, keys_request(partition=partition, forced=True)),
        (4, 1, buckets_request(partition=partition)),
    ]:
        with pytest.raises(NotHome):
            send(nodes, request, sender=sender, to=receiver, epoch=after.epoch)
    # a sender with the old map is refused
    request = push_request(REGISTERS, row, value)
    with pytest.raises(StaleEpoch) as error:
        send(nodes, request, sender=1, to=4, epoch=before.epoch)
    assert ClusterMap.decode(error.value.details[0]).epoch == after.epoch
    assert nodes[4].values(row) == []
    # and blobs cannot be pushed to a node that is not their replica
    request = push_request(BLOBS, blob_row(blob), blob)
    with pytest.raises(NotHome, match="not a replica"):
        send(nodes, request, sender=4, to=1, epoch=after.epoch)


def test_late_and_malformed_pushes_are_refused():
    nodes, current_map = make()
    put(nodes[1], b"a")
    ((row, value),) = rows(nodes[1]).items()
    request = push_request(REGISTERS, row, value, sent=NOW - OLDEST - 1)
    with pytest.raises(StaleEpoch, match="s ago"):
        send(nodes, request, sender=1, to=2, epoch=current_map[0].epoch)
    for request in [
        push_request(REGISTERS, b"nrow", b"x"),  # not the row of a register
        push_request(BLOBS, row, value),  # not the row of a blob
        items_request(row=7),
        buckets_request(partition=PARTITIONS),
        totals_request(table=2),  # no such table
    ]:
        with pytest.raises(InvalidArgument):
            send(nodes, request, sender=1, to=2, epoch=current_map[0].epoch)


# -- rejoining


def rejoin(nodes, number, *, down=(), gone=()):
    """Pull the partitions for which the node waits, and return those that are now complete."""
    node = nodes[number]
    complete = []
    for partition in node.pull_first.partitions():
        steps = pull_partition(node.sync, partition, NOW, gone=gone)
        if run(nodes, number, steps, NOW, down=down):
            node.store.apply(node.pull_first.finish([partition]))
            complete.append(partition)
    return complete


def test_a_waiting_node_pulls_and_gives_nothing_old_away():
    nodes, _ = make()
    ghost, kept, young = key_row(b"ghost"), key_row(b"kept"), key_row(b"young")
    partitions = sorted({partition_of_row(REGISTERS, r) for r in (ghost, kept, young)})
    purge_elsewhere(nodes, ghost, nodes[1].put(ghost, b"g", OLD))
    nodes[1].put(young, b"y", NOW - DAY // 2)
    for n in (2, 3):
        nodes[n].put(kept, b"k", OLD)
    nodes[1].store.apply(nodes[1].pull_first.begin(partitions))
    assert all(nodes[1].pull_first.waiting(partition) for partition in partitions)
    sync(nodes, 2, 1)
    with pytest.raises(Busy, match="cannot tell yet"):  # another value of an old row, by now
        sync(nodes, 3, 1)
    sync(nodes, 1, 2)
    assert nodes[2].values(ghost) == []  # it may have been deleted and purged there
    assert nodes[2].values(young) == [b"y"]  # too young to have been purged
    again = SyncNode(1, nodes[1].get_map, rows=nodes[1].store.rows)  # the mark is persistent
    nodes[1] = again
    assert again.pull_first.partitions() == partitions
    assert rejoin(nodes, 1, down=[3]) == []  # N - W + 1 others must answer
    assert rejoin(nodes, 1) == partitions
    assert again.pull_first.partitions() == []
    assert again.values(ghost) == []
    assert again.values(young) == [b"y"]
    assert set(again.values(kept)) == {b"k"}
    sync(nodes, 1, 2)
    sync(nodes, 1, 3)
    assert totals(nodes[1]) == totals(nodes[2]) == totals(nodes[3])


def purge_elsewhere(nodes, row, data):
    """Nodes 2 and 3 delete a value, and purge the tombstone."""
    context = versions.encode_context(vector_of(versions.decode(data)))
    tombstone = nodes[2].put(row, None, OLD, context)
    for n in (2, 3):
        nodes[n].write([(MERGE, row, tombstone), (PURGE, row, digest(tombstone))], NOW)


def ghost_that_met_a_new_value():
    """Node 1 waits and holds a value that was purged elsewhere; the others have a new value."""
    nodes, _ = make()
    row = key_row(b"again")
    ghost = nodes[1].put(row, b"ghost", OLD)
    purge_elsewhere(nodes, row, ghost)
    new = nodes[2].put(row, b"new", NOW - DAY // 2)
    nodes[3].write([(MERGE, row, new)], NOW)
    partition = partition_of_row(REGISTERS, row)
    nodes[1].store.apply(nodes[1].pull_first.begin([partition]))
    return nodes, row, partition, ghost


def test_a_purged_value_is_distinguished_from_a_new_sibling():
    nodes, row, partition, ghost = ghost_that_met_a_new_value()
    (reply,) = nodes[1].write([(MERGE, row, nodes[2].store.get(row))], NOW)
    assert isinstance(reply, Busy)
    assert nodes[1].write([(MERGE, row, ghost)], NOW) == [None]  # nothing new in it
    assert rejoin(nodes, 1, down=[3]) == []
    assert nodes[1].values(row) == [b"ghost"]  # it may yet be kept
    assert rejoin(nodes, 1) == [partition]
    assert nodes[1].values(row) == [b"new"]
    for n in (2, 3):
        sync(nodes, 1, n)
    assert totals(nodes[1]) == totals(nodes[3])


def doubts(node):
    return [DoubtfulValue.decode(data).value for _, data in node.store.scan(doubtful.PREFIX)]


@pytest.mark.parametrize("third", ["waits", "waits with the same ghost", "is gone"])
def test_one_complete_replica_keeps_a_deleted_value_from_returning(third):
    nodes, row, partition, ghost = ghost_that_met_a_new_value()
    if third == "waits with the same ghost":
        nodes[3].write([(MERGE, row, ghost)], NOW)
    nodes[3].store.apply(nodes[3].pull_first.begin([partition]))
    gone = [3] if third == "is gone" else []
    assert rejoin(nodes, 1, down=gone, gone=gone) == [partition]
    assert nodes[1].values(row) == [b"new"]
    assert doubts(nodes[1]) == [b"ghost"]
    assert rejoin(nodes, 3) == [partition]
    assert nodes[3].values(row) == [b"new"]


@pytest.mark.parametrize("order", list(permutations((1, 2, 3))))
def test_replicas_that_all_wait_keep_a_value_that_two_of_them_have_lost(order):
    nodes, _ = make()
    row = key_row(b"only")
    partition = partition_of_row(REGISTERS, row)
    nodes[1].put(row, b"v", OLD)
    later = row_in(partition, b"later")
    purge_elsewhere(nodes, later, nodes[1].put(later, b"x", OLD + 1))  # Its horizon covers `row`.
    for node in nodes.values():
        node.store.apply(node.pull_first.begin([partition]))
    assert rejoin(nodes, order[0], down=order[1:2]) == []
    for number in order:
        assert rejoin(nodes, number) == [partition]
    assert [node.values(row) for node in nodes.values()] == [[b"v"]] * 3
    assert not any(map(doubts, nodes.values()))


def test_an_old_value_that_one_other_replica_knows_is_kept():
    nodes, row, partition, ghost = ghost_that_met_a_new_value()
    nodes[3].write([(MERGE, row, ghost)], NOW)
    assert rejoin(nodes, 1) == [partition]
    assert sorted(nodes[1].values(row)) == [b"ghost", b"new"]


def test_a_deletion_that_only_a_waiting_replica_saw_is_kept():
    nodes, _ = make()
    row = key_row(b"deleted")
    partition = partition_of_row(REGISTERS, row)
    old = nodes[2].put(row, b"v", OLD)
    for n in (1, 3):
        nodes[n].write([(MERGE, row, old)], NOW)
    nodes[1].put(row, None, OLD + 1, nodes[1].context(row))
    nodes[1].store.apply(nodes[1].pull_first.begin([partition]))
    assert rejoin(nodes, 1) == [partition]
    assert nodes[1].values(row) == []
    assert nodes[1].store.get(row)


def test_when_all_were_restored_nothing_is_dropped():
    nodes, _ = make()
    row = key_row(b"only")
    partition = partition_of_row(REGISTERS, row)
    nodes[1].put(row, b"v", OLD)
    for node in nodes.values():
        node.store.apply(node.pull_first.begin([partition]))
    for number in nodes:
        assert rejoin(nodes, number) == [partition]
    sync(nodes, 1, 2)
    sync(nodes, 1, 3)
    assert nodes[2].values(row) == nodes[3].values(row) == [b"v"]


# -- damage


@pytest.mark.full
def test_lost_rows_are_pulled_under_a_new_name():
    nodes, _ = make()
    put(nodes[1], *names(first=0, count=400))
    for data in names(first=0, count=200):
        nodes[1]._put_blobs([(blob_row(data), data)])
    for n in (2, 3):
        sync(nodes, 1, n)
    node, before = nodes[1], dict(nodes[1].store.rows)
    node.store.lose(b"b\x40", b"m\x00\x02")  # most blobs, and the first digests
    node.store.lose(b"r\x03", b"r\x05")  # the registers of partitions 0x300 to 0x4FF
    node.store.lose(b"nboot", b"nbooz")
    renamed = []

    def rename():
        renamed.append(set(node.pull_first.partitions()))
        yield WriteLocal(())

    losses = list(node.store.lost)
    steps = repair_lost(node.sync, node.pull_first, losses, lost_registers=rename)
    assert run(nodes, 1, steps, NOW) is True
    assert renamed == [set()]  # before anything waits or reads as absent
    assert node.store.lost == []
    waiting = node.pull_first.partitions()
    assert set(range(0x300, 0x500)) <= set(waiting)
    for table in (REGISTERS, BLOBS):
        for partition in affected(losses, table):
            run(nodes, 1, rebuild(lambda _: node.store, table, partition, damaged=True), NOW)
    assert rejoin(nodes, 1) == waiting
    sync(nodes, 1, 2)
    data = (b"r", b"b", b"m")  # the prefixes of registers, blobs and digests
    assert {k: v for k, v in node.store.rows.items() if k[:1] in data} == {
        k: v for k, v in before.items() if k[:1] in data
    }
    assert node.digests.drift == 0


def test_damage_is_not_absence():
    nodes, _ = make()
    put(nodes[1], *names(first=0, count=300))
    sync(nodes, 1, 2)
    put(nodes[1], *names(first=300, count=100))
    put(nodes[2], *names(first=400, count=100))
    nodes[2].store.lose(b"r\x03", b"r\x05")  # the registers of partitions 0x300 to 0x4FF
    outcome = sync(nodes, 1, 2)
    assert outcome.errors
    assert all(e.startswith("partition ") for e in outcome.errors)
    intact = {k: v for k, v in rows(nodes[1]).items() if not b"r\x03" <= k < b"r\x05"}
    assert {k: v for k, v in rows(nodes[2]).items() if not b"r\x03" <= k < b"r\x05"} == intact
    assert len(intact) > 300


def waiting_pusher():
    """Node 1 has a row of a partition that is moving to node 4."""
    before, moving, _, after = transition()
    nodes, current_map = make(4, before)
    row = moved_row(moving, after)
    partition = partition_of_row(REGISTERS, row)
    nodes[1].put(row, b"v", OLD)
    current_map[0] = moving
    return nodes, row, partition


def test_a_node_that_waits_for_a_partition_does_not_vouch_for_it():
    nodes, row, partition = waiting_pusher()
    sync = nodes[1].sync
    other = partition + 1 if partition < LAST_PARTITION else partition - 1
    sync.pull_first.begin([partition])
    calls = []
    outcome = run(nodes, 1, sync.push_partitions((partition,), 4, NOW), NOW, calls=calls)
    assert (outcome.failed, outcome.pushed, calls) == ([partition], 0, [])
    assert "is waiting" in outcome.errors[0]
    outcome = run(nodes, 1, sync.push_partitions((other, partition), 4, NOW, tables=(BLOBS,)), NOW)
    assert outcome.failed == []  # blobs never wait
    sync.pull_first.finish([partition])
    outcome = run(nodes, 1, sync.push_partitions((partition,), 4, NOW), NOW)
    assert (outcome.failed, outcome.errors, outcome.pushed) == ([], [], 1)
    assert nodes[4].values(row) == [b"v"]


def test_a_node_that_began_to_wait_during_a_push_does_not_vouch_for_the_partition():
    nodes, _, partition = waiting_pusher()
    sync = nodes[1].sync

    def push():
        inner = sync.push_partitions((partition,), 4, NOW)
        effect = next(inner)
        sync.pull_first.begin([partition])
        sync.pull_first.finish([partition])  # and was done with it before the end
        while True:
            try:
                effect = inner.send((yield effect))
            except StopIteration as e:
                return e.value

    outcome = run(nodes, 1, push(), NOW)
    assert outcome.failed == [partition]
    assert "is waiting" in outcome.errors[0]


def test_push_partition_needs_complete_digests():
    nodes, _ = make()
    nodes[1].digests._built.discard(BLOBS)
    steps = nodes[1].sync.push_partition(5, 2, NOW)
    with pytest.raises(StopIteration) as stop:
        next(steps)
    outcome = stop.value.value
    assert outcome.errors
    effects = nodes[1].sync.exchange(2, NOW)
    first = next(effects)
    assert isinstance(first, Call)
    assert first.request.table == REGISTERS
