"""The replica: batches with an overlay, the fence, actors and times that never repeat (K2).

To *mint* is to give a new write its *dot*: the replica's *actor* (its name as a writer) and a time.
The *fence* refuses requests whose map epoch is older than the last change of the partition.
"""

from collections import namedtuple
from functools import cache

import pytest

from dfs.base.hashing import digest
from dfs.cluster.map import METADATA
from dfs.errors import Busy, Corrupt, InvalidArgument, StaleEpoch
from dfs.metadata.digests import REGISTERS, PartitionDigests, recompute
from dfs.metadata.kv import horizon, versions
from dfs.metadata.kv.actors import ACTORS_ROW, CEILING_ROW, MAX_AHEAD
from dfs.metadata.kv.replica import (
    GET,
    HINT,
    MERGE,
    MINT,
    PURGE,
    RAW,
    KvReplica,
    partition_of_row,
    row_of,
)
from tests.support.clusters.smallkv import Dict, KeepsHints, make_map, member
from tests.support.protocol.registers import siblings_of, values_of

HOUR = 3600 * 1_000_000
ROW = row_of(0, b"key")
PARTITION = partition_of_row(ROW)

MintReply = namedtuple("MintReply", "register context sibling_count")
Dot = namedtuple("Dot", "actor hlc")


def mint_request(value, context=b"", row=ROW):
    return (MINT, row, context, value)


def hint_request(register, *, target, written=0):
    return (HINT, ROW, register, target, written)


class Node:
    """Registers over a dict; `run` applies a batch and makes it durable."""

    def __init__(self, cluster_map=None, number=None, table=None):
        self.map = cluster_map or make_map(3)
        self.number = self.map.read_replicas(METADATA, PARTITION)[0] if number is None else number
        self.table = Dict() if table is None else table
        self.now = 1_700_000_000_000_000
        self.start()

    def start(self):
        self.digests = PartitionDigests(self.table)
        self.digests.load()
        self.hints = KeepsHints()
        self.registers = KvReplica(
            self.table,
            self.number,
            self.map,
            digests=self.digests,
            hints=self.hints,
            now_us=lambda: self.now,
        )

    def run(self, *requests, epoch=None):
        epoch = self.registers.map.epoch if epoch is None else epoch
        ops, replies = self.registers.apply(self.now, [(epoch, r) for r in requests])
        for key, value in ops:
            if value is None:
                self.table.pop(key, None)
            else:
                self.table[key] = value
        self.registers.stored()
        return replies

    def mint(self, value=b"v", context=b"", row=ROW):
        (reply,) = self.run(mint_request(value, context, row))
        if isinstance(reply, Exception):
            raise reply
        return MintReply(*reply)

    def check_digests(self):
        """A2: the stored digests equal a recomputation."""
        for partition in {partition_of_row(k) for k in self.table if k[:1] == b"r"}:
            assert finish(recompute(self.table, REGISTERS, partition)) == {}


def finish(steps):
    """Run a generator and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as e:
            return e.value


def dot(register):
    """The dot of the newest value in an encoded register."""
    actor, hlc, _value = siblings_of(versions.decode(register))[0]
    return Dot(actor, hlc)


def test_a_batch_sees_itself_and_is_one_write_of_a_row():
    n = Node()
    replies = n.run((GET, ROW), mint_request(b"1"), (GET, ROW), mint_request(b"2"), (GET, ROW))
    before, first, between, second, after = replies
    assert before == b""
    assert MintReply(*first).register == between
    assert MintReply(*second).register == after == n.table[ROW]
    assert MintReply(*second).sibling_count == 2
    n.check_digests()


def test_unsettled_writes_are_not_read():
    n = Node()
    ops, _ = n.registers.apply(n.now, [(1, mint_request(b"v"))])
    assert n.registers.unstored
    assert n.registers.read(1, ROW) is None
    with pytest.raises(AssertionError, match="not stored"):
        n.registers.apply(n.now, [])
    n.table.update(ops)
    n.registers.stored()
    assert n.registers.read(1, ROW) == n.table[ROW]


def test_a_batch_that_the_store_refused_did_not_happen():
    n = Node()
    first = n.mint(b"1").register
    totals = n.digests.total(REGISTERS, PARTITION)
    ops, _ = n.registers.apply(n.now, [(1, mint_request(b"2"))])
    n.registers.abandon(ops)
    assert n.registers.read(1, ROW) == first
    assert n.digests.total(REGISTERS, PARTITION) == totals
    n.now = 0
    n.mint(b"3")
    n.check_digests()
    assert n.table[CEILING_ROW]
    assert dot(n.table[ROW]).hlc > dot(first).hlc + 1


def test_one_bad_request_leaves_the_others_alone():
    n = Node()
    other = Node(number=n.map.read_replicas(METADATA, PARTITION)[1]).mint().register
    replies = n.run(
        (MERGE, b"x" + ROW, other),  # not the row of a register
        (MERGE, ROW, b"junk"),
        ("?", ROW),
        (MERGE, ROW),  # no register
        (MERGE, ROW, other),  # the valid one
        (MERGE, ROW[:4], other),  # an empty key
        (MERGE, b"r\xff\xff\x00k", other),  # no such partition
    )
    kinds = [type(r) for r in replies]
    assert kinds == [
        InvalidArgument,
        Corrupt,
        InvalidArgument,
        InvalidArgument,
        type(None),
        InvalidArgument,
        InvalidArgument,
    ]
    assert n.table[ROW] == other


def test_merging_a_known_value_changes_nothing():
    n = Node()
    register = n.mint().register
    ops, replies = n.registers.apply(n.now, [(1, (MERGE, ROW, register))])
    assert (ops, replies) == ([], [None])


# ------------------------------------------------------------------------------ times and actors


def test_timestamps_increase_whatever_the_clock_does():
    n = Node()
    seen = []
    for step in (0, HOUR, -2 * HOUR, 0, 1, -50 * HOUR, 3 * HOUR):
        n.now += step
        seen.append(dot(n.mint().register).hlc)
        if step == 1:
            n.start()  # a restart with the clock set back
        n.table.pop(ROW)  # purged: nothing but the node's own state remembers the time
    assert seen == sorted(set(seen))


def test_a_write_is_later_than_a_context_from_a_fast_clock():
    ahead = Node(number=make_map(3).read_replicas(METADATA, PARTITION)[1])
    n = Node()
    ahead.now = n.now + HOUR
    n.run((MERGE, ROW, ahead.mint(b"ahead").register))
    assert values_of(versions.decode(n.mint(b"mine").register)) == [b"mine", b"ahead"]


def test_a_clock_days_ahead_is_merged_but_not_followed():
    ahead = Node(number=make_map(3).read_replicas(METADATA, PARTITION)[1])
    n = Node()
    ahead.now = n.now + MAX_AHEAD + HOUR
    assert n.run((MERGE, ROW, ahead.mint(b"ahead").register)) == [None]
    mine = dot(n.mint(b"mine", row=row_of(0, b"other")).register).hlc
    assert mine < n.now + HOUR
    values = values_of(versions.decode(n.mint(b"mine").register))
    assert values == [b"ahead", b"mine"]


def test_a_forged_context_from_the_end_of_time_is_refused():
    n = Node()
    actor = dot(n.mint().register).actor
    forged = versions.encode_context(((actor, versions.MAX_HLC),))
    n.mint(b"v", forged)  # a dot of this node that it does not know: a new actor
    actor = n.registers.actors.actor(PARTITION)
    n.registers.actors.last = versions.MAX_HLC
    with pytest.raises(InvalidArgument, match="beyond the supported range"):
        n.mint(b"v", versions.encode_context(((actor, versions.MAX_HLC),)))


def test_an_unknown_dot_of_this_replica_causes_a_new_actor():
    n = Node()
    old = dict(n.table)
    n.mint(b"0")
    backup = Dict(n.table)
    newest = n.mint(b"1", n.mint(b"0b").context).register
    lost = Node(table=backup)  # restored from a backup
    before = lost.registers.actors.actor(PARTITION)
    lost.run((MERGE, ROW, newest))
    assert lost.registers.actors.forgotten == 1
    assert lost.registers.actors.actor(PARTITION) != before
    restarted = Node(table=lost.table)
    assert restarted.registers.actors.actor(PARTITION) == lost.registers.actors.actor(PARTITION)
    assert old == {}


def test_known_dots_of_this_replica_cause_no_new_actor():
    n = Node()
    for i in range(5):
        register, context, _ = n.mint(b"%d" % i)
        n.run((MERGE, ROW, register))
        n.mint(b"x", context)
    assert n.registers.actors.forgotten == 0


@cache
def drained(start, number):
    """The maps of each phase in which a node stops being a replica and becomes one again."""
    nodes = list(start.nodes)
    without = [member(x.number, weight=float(x.number != number)) for x in nodes]
    maps = [start.begin(without)]
    maps += [maps[-1].advance(), maps[-1].advance().advance()]
    maps.append(maps[-1].begin(nodes))
    maps += [maps[-1].advance(), maps[-1].advance().advance()]
    return maps


def moving(n):
    """Maps over which the node loses the row's partition and gets it back."""
    return drained(n.map, n.number)


def test_a_node_that_regains_a_partition_gets_a_new_actor():
    n = Node(make_map(4))
    first = n.registers.actors.actor(PARTITION)
    maps = moving(n)
    for new in maps:
        n.registers.follow(new)
        is_replica = n.number in new.read_replicas(METADATA, PARTITION)
        assert (n.registers.actors.actor(PARTITION) is not None) == is_replica
    assert n.registers.actors.actor(PARTITION) != first
    n.run()
    again = Node(maps[-1], n.number, n.table)
    assert again.registers.actors.actor(PARTITION) == n.registers.actors.actor(PARTITION)


def test_a_node_that_missed_map_changes_gets_a_new_actor():
    n = Node(make_map(4))
    first = n.registers.actors.actor(PARTITION)
    n.run()
    late = Node(moving(n)[-1], n.number, n.table)
    assert late.registers.actors.actor(PARTITION) != first


def test_a_node_that_stays_a_replica_keeps_its_actor():
    n = Node(make_map(4))
    other = next(x for x in n.map.read_replicas(METADATA, PARTITION) if x != n.number)
    before = n.registers.actors.actor(PARTITION)
    for new in drained(n.map, other):
        assert n.number in new.read_replicas(METADATA, PARTITION)
        n.registers.follow(new)
        assert n.registers.actors.actor(PARTITION) == before


def test_state_of_another_version_is_refused():
    n = Node()
    n.mint()
    from dfs.base import codec

    n.table[ACTORS_ROW] = codec.pack((2, 1, 1, b""))
    with pytest.raises(Corrupt, match="version 2"):
        n.start()


# ----------------------------------------------------------------------------- fence, hints, purge


def test_requests_older_than_the_last_change_are_refused_with_the_map():
    n = Node(make_map(4))
    register = n.mint().register
    new = moving(n)[0]
    assert new.last_change(METADATA, PARTITION) == new.epoch
    n.registers.follow(new)
    for request in (
        (GET, ROW),
        (MERGE, ROW, register),
        mint_request(b"v"),
        hint_request(register, target=1),
    ):
        (error,) = n.run(request, epoch=1)
        assert isinstance(error, StaleEpoch)
        assert error.details == (new.encode(),)
    with pytest.raises(StaleEpoch):
        n.registers.read(1, ROW)
    with pytest.raises(StaleEpoch):
        n.registers.scan(1, PARTITION, ROW[:4], b"", 10)
    assert n.run((GET, ROW)) == [register]
    calm = next(p for p in range(4096) if new.last_change(METADATA, p) == 1)
    rows = (row_of(0, b"%d" % i) for i in range(100_000))
    other = next(row for row in rows if partition_of_row(row) == calm)
    assert n.run((GET, other), epoch=1) == [b""]
    (error,) = n.run((GET, ROW), epoch=new.epoch + 1)
    assert isinstance(error, Busy)


def test_a_fallback_answers_with_its_hints_unless_they_may_be_ghosts():
    four = make_map(4)
    replicas = four.read_replicas(METADATA, PARTITION)
    (spare,) = {0, 1, 2, 3}.difference(replicas)
    one, other = (Node(number=n, cluster_map=four).mint(b"%d" % n).register for n in replicas[:2])
    n = Node(number=spare, cluster_map=four)
    assert n.run(hint_request(one, target=2), hint_request(other, target=2)) == [None, None]
    (both,) = n.run((GET, ROW))
    assert both == versions.encode(versions.merge(versions.decode(one), versions.decode(other)))
    assert n.registers.read(1, ROW) == both
    n.now += horizon.KEEP + 1_000_000
    assert n.run((GET, ROW)) == [b""]


def test_only_the_exact_tombstone_is_purged():
    n = Node()
    first, context, _ = n.mint(b"v")
    (error,) = n.run((PURGE, ROW, digest(first)))
    assert isinstance(error, InvalidArgument)
    tombstone = n.mint(None, context).register
    assert n.run((PURGE, ROW, digest(b"something else"))) == [False]
    assert n.run((PURGE, ROW, digest(tombstone))) == [True]
    assert ROW not in n.table
    purged = versions.decode(n.table.get(horizon.row_for(PARTITION)))
    assert horizon.doubtful(versions.decode(first), versions.EMPTY, purged, 2 * n.now)
    assert n.registers.actors.forgotten == 0
    n.run((MERGE, ROW, tombstone))  # another node still had it
    assert n.registers.actors.forgotten == 0


def test_raw_operations_are_built_in_queue_order():
    n = Node()
    seen = []

    def make():
        seen.append(n.registers.unstored)
        return [(b"x", b"1")]

    assert n.run(mint_request(b"v"), (RAW, make), (RAW, ((b"y", b"2"),)))[1:] == [None, None]
    assert (n.table[b"x"], n.table[b"y"], seen) == (b"1", b"2", [True])


@pytest.mark.parametrize("key", [b"", b"x" * 1025, "text"])
def test_impossible_keys(key):
    with pytest.raises(InvalidArgument, match="a key must be"):
        row_of(0, key)
