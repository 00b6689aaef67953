"""No copy of a write is removed before its replicas have it, and no deleted value returns.

- A *ghost* is a copy of a value that the replicas have deleted, and whose tombstone is purged.
- The purge *horizon* of a partition summarizes its purged tombstones.
- A value is *doubtful* if no replica knows it and the horizon covers it. It may be a ghost, so the
  node sets it aside for the operator. `horizon.doubtful(copy, known, purged, now)` returns such
  siblings of `copy`, given the replicas' register and their horizon.
- To *mint* is to give a new write its version. A node that reaches no replica mints a *lone* write.
- A client's *call* may have several *attempts*, which share a tag.

Times are in microseconds. `current_map[0]` is the cluster map of all nodes.
"""

from itertools import permutations
from pathlib import Path

import pytest

from dfs.base.hashing import digest
from dfs.cluster.keyspaces import ACTIVE, DELETE, LWW, PUT, Keyspace
from dfs.errors import Corrupt
from dfs.metadata.digests import REGISTERS, partition_of_row
from dfs.metadata.kv import horizon, receipts, versions
from dfs.metadata.kv.keyspaces import counters, datatypes, ledger
from dfs.metadata.kv.receipts import WriteOrigin
from dfs.metadata.kv.replica import LONE_MINT, MERGE, MINT, PURGE
from dfs.metadata.sync import doubtful
from dfs.metadata.sync.doubtful import DoubtfulValue
from dfs.metadata.sync.handover import Handover
from dfs.metadata.sync.pull import pull_partition
from dfs.testing.sync.model_nodes import row_in, run
from dfs.testing.sync.small_maps import NOW, make, moved_row, transition
from tests.support.protocol.registers import first_write, siblings_of, values_of, vector_of

DAY = 24 * 3600_000_000
LATER = NOW + 30 * DAY
DATA = Path(__file__).parents[3] / "data"
BEFORE, MOVING, _, AFTER = transition()
PARTITION = partition_of_row(REGISTERS, moved_row(MOVING, AFTER))  # from node 1 to node 4
ROW, OTHER = row_in(PARTITION, b"key"), row_in(PARTITION, b"other")
A, B = b"a" * 8, b"b" * 8  # actors


def cluster():
    """Four nodes that have run since `NOW`. Node 1 wrote `ROW` to all replicas."""
    nodes, current_map = make(4, BEFORE)
    data = nodes[1].put(ROW, b"old", NOW)
    for node in nodes.values():
        node.write([(MERGE, ROW, data)], NOW)
    return nodes, current_map


def delete_and_purge(nodes, row, replicas=(2, 3, 4)):
    tombstone = nodes[2].put(row, None, NOW + DAY, nodes[2].context(row))
    for number in replicas:
        nodes[number].write([(MERGE, row, tombstone), (PURGE, row, digest(tombstone))], LATER)


def empty(nodes, down=()):
    """Let node 1 hand its copy of `PARTITION` over, and return the number of rows it removes."""
    handover = Handover(1, nodes[1].get_map, nodes[1].store, LATER)
    return run(nodes, 1, handover.empty(AFTER, PARTITION), LATER, down=down)


def emptied_of_values(register):
    return horizon.without(register, siblings_of(register))


def doubts(node):
    return [DoubtfulValue.decode(data).value for _, data in node.store.scan(doubtful.PREFIX)]


def test_a_former_replica_hands_over_its_own_writes_and_sets_a_deleted_value_aside():
    nodes, current_map = cluster()
    nodes[1].put(ROW, b"beside it", NOW + 1)
    nodes[1].put(OTHER, b"only here", NOW + 2)
    current_map[0] = AFTER
    delete_and_purge(nodes, ROW)
    assert empty(nodes, down=[2, 3]) == 0
    assert empty(nodes, down=[2]) == 1  # Node 2 might know the old value.
    assert doubts(nodes[1]) == nodes[3].values(ROW) == []
    assert empty(nodes) == 1
    assert [nodes[n].values(ROW) for n in (1, 2, 3, 4)] == [[], *[[b"beside it"]] * 3]
    assert nodes[3].values(OTHER) == nodes[4].values(OTHER) == [b"only here"]
    assert doubts(nodes[1]) == [b"old"]


@pytest.mark.parametrize("is_recorded", [True, False])
def test_only_an_assumed_purge_waits_for_a_replica_that_is_down(is_recorded):
    nodes, current_map = cluster()
    current_map[0] = AFTER
    if is_recorded:
        delete_and_purge(nodes, ROW)
    else:
        nodes[1].write([(LONE_MINT, ROW, b"", b"alone")], NOW + 1)
        nodes[1].store.apply([horizon.note_complete(LATER - DAY)])
    handover = Handover(1, nodes[1].get_map, nodes[1].store, LATER, alive=lambda node: node != 2)
    assert run(nodes, 1, handover.empty(AFTER, PARTITION), LATER, down=[2]) == is_recorded
    assert doubts(nodes[1]) == ([b"old"] if is_recorded else [])
    assert nodes[3].values(ROW) == ([] if is_recorded else [b"old"])


def test_no_doubt_waits_for_a_dead_replica_that_is_losing_the_partition():
    nodes, _ = make(4, MOVING)
    data = versions.encode(first_write(A, hlc=NOW, value=b"v"))
    nodes[4].store.apply([horizon.note_complete(LATER - DAY)])
    handover = Handover(4, nodes[4].get_map, nodes[4].store, LATER, alive=lambda node: node != 1)
    assert run(nodes, 4, handover.run([(ROW, data)]), LATER, down=[1]) == [True]
    assert doubts(nodes[4]) == [b"v"]


def test_a_value_whose_tombstone_one_replica_still_has_is_dropped_without_a_doubt():
    nodes, current_map = cluster()
    current_map[0] = AFTER
    delete_and_purge(nodes, ROW, replicas=(3, 4))
    assert empty(nodes) == 1
    assert [nodes[n].values(ROW) for n in nodes] == [[]] * 4
    assert doubts(nodes[1]) == []


def test_an_old_value_is_doubtful_if_a_node_of_release_04_may_have_purged_it():
    nodes, current_map = cluster()
    nodes[1].put(OTHER, b"only here", NOW + 2)
    nodes[1].store.apply([horizon.note_complete(LATER - DAY)])
    current_map[0] = AFTER
    assert empty(nodes) == 2
    assert doubts(nodes[1]) == [b"only here"]
    assert nodes[2].values(ROW) == [b"old"]


def test_a_node_without_copies_from_the_time_of_release_04_doubts_no_unknown_value():
    nodes, current_map = make(4, BEFORE)
    nodes[1].write([], LATER)  # Its clock is a month ahead when it notes the format.
    nodes[1].put(OTHER, b"only here", NOW)
    current_map[0] = AFTER
    assert empty(nodes) == 1
    assert doubts(nodes[1]) == []
    assert nodes[2].values(OTHER) == [b"only here"]


@pytest.mark.parametrize("writers", [(B,), (B, b"c" * 8)])
def test_an_update_of_a_value_that_the_replicas_still_have_is_not_doubtful(writers):
    known = copy = first_write(A, hlc=NOW, value=b"first")
    for later, actor in enumerate(writers, start=1):
        copy = versions.put(copy, vector_of(copy), actor, NOW + later, b"update")
    # One write needs no further proof. Several need a horizon that also covers the first value.
    covered = writers if len(writers) == 1 else (A, *writers)
    purged = horizon.raised(versions.EMPTY, tuple((actor, NOW + 10) for actor in covered))
    assert horizon.doubtful(copy, known, purged, LATER) == ()
    assert horizon.doubtful(copy, versions.EMPTY, purged, LATER) == siblings_of(copy)


def test_a_replaced_value_that_arrived_after_a_purge_clears_no_ghost():
    late = first_write(A, hlc=NOW, value=b"handed over after the purge")
    ghost = first_write(B, hlc=NOW + 1, value=b"ghost")
    copy = versions.put(versions.merge(late, ghost), vector_of(late), A, NOW + 2, b"update")
    purged = horizon.raised(versions.EMPTY, vector_of(ghost))
    assert horizon.doubtful(copy, late, purged, LATER) == siblings_of(ghost)


def test_a_waiting_replica_keeps_its_own_old_writes():
    nodes, _ = cluster()
    nodes[1].put(ROW, b"beside it", LATER)
    nodes[1].put(OTHER, b"only here", NOW + 2)
    nodes[1].put(row_in(PARTITION, b"deleted here"), None, NOW + 3)
    delete_and_purge(nodes, ROW, replicas=(2, 3))
    nodes[1].pull_first.begin([PARTITION])
    assert run(nodes, 1, pull_partition(nodes[1].sync, PARTITION, LATER), LATER)
    assert (nodes[1].values(ROW), nodes[1].values(OTHER)) == ([b"beside it"], [b"only here"])
    assert nodes[1].context(row_in(PARTITION, b"deleted here"))
    assert doubts(nodes[1]) == [b"old"]


def test_dropping_hints_keeps_the_only_copy_of_a_write():
    nodes, _ = make(4, BEFORE)
    node = nodes[4]
    data = versions.encode(first_write(A, hlc=NOW, value=b"v"))
    node.store.apply(node.hints.add(ROW, data, target=1, written=NOW, now=NOW))
    assert run(nodes, 4, node.hints.drop(1, NOW), NOW, down=[1, 2, 3]) == 0
    assert run(nodes, 4, node.hints.expire(LATER), LATER, down=[1, 2]) == 0
    assert run(nodes, 4, node.hints.drop(1, NOW), NOW, down=[1]) == 1
    assert nodes[2].values(ROW) == nodes[3].values(ROW) == [b"v"]


def test_a_guest_that_has_handed_over_a_write_does_not_supersede_it_later():
    nodes, _ = make(4, AFTER)
    for value in (b"first", b"second"):
        nodes[1].write([(LONE_MINT, ROW, b"", value)], LATER)
        assert empty(nodes) == 1
    assert nodes[2].values(ROW) == [b"second", b"first"]


def test_an_attempt_of_a_call_that_the_replicas_hold_is_not_doubtful():
    first, resent = (
        first_write(actor, hlc=NOW, value=b"v", origin=WriteOrigin(b"same tag")) for actor in (A, B)
    )
    purged = horizon.raised(versions.EMPTY, ((A, NOW + 1),))
    assert horizon.doubtful(first, resent, purged, LATER) == ()
    assert horizon.doubtful(first, versions.EMPTY, purged, LATER) == siblings_of(first)


def attempt(node, kind, tag, *, resent=False, context=b"", value=b"v", now=NOW):
    """Write `ROW` as an attempt of the call `tag`, and return the encoded register."""
    ((data, _, _),) = node.write([(kind, ROW, context, value, tag, resent)], now)
    return data


def spread(nodes, data):
    """Merge a register into `ROW` on its replicas in the map `AFTER`."""
    for number in (2, 3, 4):
        nodes[number].write([(MERGE, ROW, data)], NOW)


@pytest.mark.parametrize("is_resend_alone", [False, True])
@pytest.mark.parametrize("overwrites", [0, 2, receipts.FIRST_COUNT + 1])
@pytest.mark.parametrize("is_purged", [False, True])
def test_an_attempt_that_was_cut_off_does_not_revive_its_call(
    is_resend_alone, overwrites, is_purged
):
    nodes, _ = make(4, AFTER)
    attempt(nodes[1], LONE_MINT, b"same tag", resent=is_resend_alone)
    spread(nodes, attempt(nodes[2], MINT, b"same tag", resent=not is_resend_alone))
    for number in range(overwrites):
        tag = number.to_bytes(8)
        context = nodes[2].context(ROW)
        spread(nodes, attempt(nodes[2], MINT, tag, context=context, now=LATER + number * DAY))
    now = LATER + 100 * DAY
    tombstone = nodes[2].put(ROW, None, now, nodes[2].context(ROW))
    spread(nodes, tombstone)
    if is_purged:
        for number in (2, 3, 4):
            nodes[number].write([(PURGE, ROW, digest(tombstone))], now)
    assert empty(nodes) == 1
    assert nodes[2].values(ROW) == []
    is_forgotten = is_resend_alone and overwrites > receipts.FIRST_COUNT
    assert doubts(nodes[1]) == ([b"v"] if is_purged or is_forgotten else [])


def test_a_lone_write_that_was_deleted_by_its_tag_is_doubtful_after_the_purge():
    nodes, _ = make(4, AFTER)
    attempt(nodes[1], LONE_MINT, b"same tag")
    context = versions.FORMAT_RECEIPTS + b"same tag"
    spread(nodes, attempt(nodes[2], MINT, b"", context=context, value=None))
    delete_and_purge(nodes, ROW)
    assert empty(nodes) == 1
    assert (nodes[2].values(ROW), doubts(nodes[1])) == ([], [b"v"])


@pytest.mark.parametrize("resent", [False, True])
def test_the_purge_of_other_calls_makes_no_attempt_doubtful(resent):
    nodes, _ = make(4, AFTER)
    attempt(nodes[1], LONE_MINT, b"own call", resent=resent)
    attempt(nodes[2], MINT, b"a first!")
    spread(nodes, attempt(nodes[2], MINT, b"a resend", resent=True))
    delete_and_purge(nodes, ROW)
    assert empty(nodes) == 1
    assert (nodes[2].values(ROW), doubts(nodes[1])) == ([b"v"], [])


@pytest.mark.parametrize("resent", [False, True])
def test_calls_beyond_the_limits_are_still_covered(resent, monkeypatch):
    for module, limit in ((horizon, "MAX_ACTORS"), (horizon, "MAX_CALLS")):
        monkeypatch.setattr(module, limit, 2)
    monkeypatch.setattr(receipts, "RESENT_COUNT", 2)
    calls = [WriteOrigin(b"%d's call" % number, resent) for number in range(4)]
    tombstones = [
        emptied_of_values(first_write(B, hlc=NOW + at, value=b"v", origin=call))
        for at, call in enumerate(calls)
    ]
    results = set()
    for order in permutations(tombstones):
        purged = versions.EMPTY
        for tombstone in order:
            purged = horizon.raised(purged, vector_of(tombstone), versions.logs_of(tombstone))
        results.add(purged)
    (purged,) = results
    assert len(vector_of(purged)) <= 5
    stranded = first_write(A, hlc=NOW + 9, value=b"v", origin=calls[0]._replace(resent=True))
    assert horizon.doubtful(stranded, versions.EMPTY, purged, LATER)
    other = first_write(A, hlc=NOW + 9, value=b"v", origin=WriteOrigin(b"own call"))
    assert bool(horizon.doubtful(other, versions.EMPTY, purged, LATER)) == resent
    known = versions.EMPTY
    for at, call in enumerate(calls):
        known = versions.put(known, vector_of(known), B, NOW + at, b"new", call)
    unused = horizon.raised(versions.EMPTY, ())
    assert bool(horizon.doubtful(stranded, known, unused, LATER)) == resent


def lww(operation, actor, time, own=versions.EMPTY, resend=b""):
    """The register `own` after an operation in a last-writer-wins keyspace."""
    keyspace = Keyspace(bytes(8), ACTIVE, b"k/", LWW)
    stamp = time - datatypes.STAMP_EPOCH
    write = datatypes.KeyspaceWrite(keyspace, operation, (b"v",), time, stamp=stamp)
    return datatypes.apply(write, own, (), WriteOrigin(resend, bool(resend)), actor, lambda: time)


@pytest.mark.parametrize("folded", [horizon._ANY_RESEND, horizon._ANYONE], ids=["calls", "actors"])
def test_a_doubt_does_not_empty_a_last_writer_wins_key_that_was_never_deleted(folded):
    start = datatypes.STAMP_EPOCH + DAY
    known, lone = lww(PUT, B, start), lww(PUT, A, start + 10, resend=b"own call")
    purged = horizon.joined(versions.EMPTY, ((folded, start + 20),))
    assert horizon.doubtful(lone, known, purged, start + 2 * DAY) == ()
    for emptied in (versions.EMPTY, versions.merge(known, lww(DELETE, b"c" * 8, start + 5))):
        assert horizon.doubtful(lone, emptied, purged, start + 2 * DAY) == siblings_of(lone)


def test_a_value_that_a_purged_later_delete_would_beat_is_doubtful():
    start = datatypes.STAMP_EPOCH + DAY
    now = start + 30 * DAY
    first = lww(PUT, B, start)
    purged = horizon.raised(versions.EMPTY, vector_of(lww(DELETE, B, start + 20, first)))
    folded = horizon.joined(purged, ((horizon._ANYONE, start - 1),))
    earlier, later = (lww(PUT, A, start + delay, first) for delay in (10, 30))
    emptied = emptied_of_values(lww(PUT, b"c" * 8, start + 5))
    for each in (purged, folded):
        assert horizon.doubtful(earlier, versions.EMPTY, each, now) == siblings_of(earlier)
        assert horizon.doubtful(earlier, emptied, each, now) == siblings_of(earlier)
        assert horizon.doubtful(later, versions.EMPTY, each, now) == ()
        assert horizon.doubtful(earlier, first, each, now) == ()  # Another key was deleted.
        assert horizon.doubtful(earlier, lww(PUT, B, now), each, now) == ()  # It loses anyway.
        plain = first_write(A, hlc=start, value=values_of(earlier)[0])
        assert horizon.doubtful(plain, versions.EMPTY, each, now) == ()


def test_the_horizon_is_bounded_covers_all_purges_and_ignores_their_order(monkeypatch):
    monkeypatch.setattr(horizon, "MAX_ACTORS", 2)
    dots = [(b"%8d" % number, hlc) for number, hlc in ((1, 5), (2, 7), (3, 7), (4, 9), (1, 11))]
    results = set()
    for order in permutations(dots):
        purged = versions.EMPTY
        for dot in order:
            purged = horizon.raised(purged, (dot,))
        results.add(purged)
    (purged,) = results
    assert len(vector_of(purged)) == 4
    for actor, hlc in dots:
        copy = first_write(actor, hlc=hlc, value=b"v")
        assert horizon.doubtful(copy, versions.EMPTY, purged, LATER)


def test_an_expired_value_is_not_kept():
    row = ROW[:3] + bytes([ledger.SPACE]) + b"keyspace" + b"key"
    # Each sibling is (actor, hlc, value), and these values are only an expiry time.
    siblings = [(A, 1, NOW.to_bytes(8)), (B, 1, (LATER + 1).to_bytes(8))]
    ((_, data),) = doubtful.keep_ops(row, siblings, LATER)
    assert DoubtfulValue.decode(data).actor == B


def test_formats():
    value = DoubtfulValue(b"r\0\1\0key", A, 7, b"value")
    assert value.encode() == (DATA / "doubtful-1.bin").read_bytes()
    assert DoubtfulValue.decode(value.encode()) == value
    for bad in (b"", b"\2" + value.encode()[1:], value.encode()[:-1]):
        with pytest.raises(Corrupt):
            DoubtfulValue.decode(bad)
    purged = horizon.raised(versions.EMPTY, ((b"abcdefgh", 7),))
    assert versions.encode(purged) == (DATA / "horizon-1.bin").read_bytes()
    assert versions.decode(versions.encode(purged)) == purged


def test_a_lone_counter_gets_the_expiry_of_the_older_one_before_it_leaves_its_node():
    def created(actor, hlc, expires):
        call = counters.CounterIncrement(1, hlc, expires, names_ttl=False, tag=b"", limit=9)
        return versions.encode(counters.increment(call, versions.EMPTY, actor, lambda: hlc))

    def expiries(number):
        register = versions.decode(nodes[number].store.get(ROW))
        return [datatypes.earliest_expiry(((), (sibling,))) for sibling in siblings_of(register)]

    def hand_over(down=()):
        handover = Handover(1, nodes[1].get_map, nodes[1].store, NOW, is_counter=lambda _: True)
        return run(nodes, 1, handover.empty(AFTER, PARTITION), NOW, down=down)

    nodes, current_map = make(4, BEFORE)
    nodes[1].write([(MERGE, ROW, created(A, NOW, NOW + DAY))], NOW)
    current_map[0] = AFTER
    for number in (2, 3):
        nodes[number].write([(MERGE, ROW, created(B, NOW - 1, LATER + DAY))], NOW)
    assert hand_over(down=[2, 3]) == hand_over() == 0
    assert (expiries(1), nodes[4].store.get(ROW)) == ([LATER + DAY], None)
    assert hand_over() == 1
    assert expiries(4) == [LATER + DAY] * 2
