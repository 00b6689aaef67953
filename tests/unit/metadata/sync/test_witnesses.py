"""Replicas in every combination of states recover a value, and leave a deleted one out.

Both values were written in epoch 1. The ghost was purged in epoch 4, and that purge covers both.
"""

from dataclasses import replace
from functools import cache
from itertools import permutations, product
from typing import NamedTuple

import pytest

from dfs.base.hashing import PARTITIONS, digest
from dfs.errors import UnknownMethod
from dfs.metadata.digests import REGISTERS, partition_of_row
from dfs.metadata.kv import horizon, versions
from dfs.metadata.kv.replica import DISCARD, MERGE, PURGE
from dfs.metadata.sync import doubtful
from dfs.metadata.sync.antientropy import AntiEntropy
from dfs.metadata.sync.pull import pull_partition
from dfs.metadata.sync.rejoin import PullFirst
from dfs.testing.sync.model_nodes import SyncNode, key_row, newest, run
from dfs.testing.sync.small_maps import NOW, OLD, first_map

KEY = key_row(b"key")
PARTITION = partition_of_row(REGISTERS, KEY)
GHOST = KEY + b"ghost"
HORIZON = horizon.row_for(PARTITION)
PURGE_EPOCH = 4
LAST_EPOCH = 20
CONTENTS = {
    "filled": (KEY, HORIZON),
    "unfilled": (),
    "half-filled": (HORIZON,),
    "outdated": (KEY, GHOST),  # It was no replica during the purge.
    "refilled": (KEY, GHOST, HORIZON),  # The same, after a transition has pushed to it.
}


class Replica(NamedTuple):
    state: str  # serving, intact, damaged, 0.5 (which waits), down or lost
    content: str = "unfilled"

    def has(self, row):
        return row in CONTENTS[self.content]


@cache
def map_at(epoch):
    if epoch == 1:
        return first_map()
    changes = (epoch,) * PARTITIONS
    return replace(
        first_map(), epoch=epoch, prev_hash=first_map().digest, changes=(changes, changes)
    )


@cache
def registers():
    writer = SyncNode(1, lambda: map_at(PURGE_EPOCH))
    value = writer.put(KEY, b"value", OLD)
    ghost = writer.put(GHOST, b"ghost", OLD + 1)
    tombstone = writer.put(GHOST, None, OLD + 2, writer.context(GHOST))
    writer.write([(PURGE, GHOST, digest(tombstone))], NOW)
    return {KEY: value, GHOST: ghost, HORIZON: writer.store.get(HORIZON)}


@cache
def stored_marks(state, has_missed_purge):
    marks = PullFirst({})
    if state == "intact":
        followed = PURGE_EPOCH - 1 if has_missed_purge else PURGE_EPOCH
        marks.follow(None, map_at(followed), 1, lambda _: False)
        marks.follow(None, map_at(LAST_EPOCH), 1, lambda p: p == PARTITION)
    elif state != "serving":
        marks.begin([PARTITION])
    return dict(marks.ops())


@cache
def reused_node(number):
    """A new node would cost more than its recovery."""
    return SyncNode(number, lambda: map_at(LAST_EPOCH))


def node_with(number, replica):
    node = reused_node(number)
    node.write([(DISCARD, row, digest(data)) for row, data in node.store.scan(b"r")], NOW)
    node.store.apply([(row, None) for row, _ in node.store.scan(doubtful.PREFIX)])
    assert not node.store.scan(b"r")
    node.write([(MERGE, row, registers()[row]) for row in CONTENTS[replica.content]], NOW)
    node.pull_first = PullFirst(stored_marks(replica.state, replica.has(GHOST)))
    node.sync = AntiEntropy(number, node.get_map, node.store, node.digests, node.pull_first, newest)
    return node


def written(hlc):
    """A value of an actor that no purge covers."""
    return versions.encode((((b"somebody", hlc),), ((b"somebody", hlc, b"other"),)))


def unknown_method(*_):
    raise UnknownMethod("this release lacks the method")


class Partition:
    def __init__(self, *replicas):
        self.replicas = dict(enumerate(replicas, start=1))
        self.nodes = {number: node_with(number, each) for number, each in self.replicas.items()}
        for number in self.having("0.5"):
            self.nodes[number].sync.on_horizon = unknown_method

    def having(self, *states):
        return [number for number, each in self.replicas.items() if each.state in states]

    def pull(self, number):
        node = self.nodes[number]
        steps = pull_partition(node.sync, PARTITION, NOW, gone=self.having("lost"))
        may_serve = run(self.nodes, number, steps, NOW, down=self.having("down", "lost"))
        if may_serve:
            node.pull_first.finish([PARTITION])
        return may_serve

    def set_aside(self):
        rows = [row for node in self.nodes.values() for row in node.store.scan(doubtful.PREFIX)]
        return {doubtful.DoubtfulValue.decode(data).value for _, data in rows}


def parse(text):
    return [Replica(*part.split()) for part in text.split(", ")]


def recover(text):
    """In every order, each node must have the value, and no ghost, as soon as it serves."""
    for order in permutations(Partition(*parse(text)).having("intact", "damaged")):
        partition = Partition(*parse(text))
        for number in order:
            assert partition.pull(number)
            assert partition.nodes[number].values(KEY) == [b"value"]
            assert partition.nodes[number].values(GHOST) == []
        assert b"value" not in partition.set_aside()


def test_a_replica_that_has_missed_its_fill_casts_no_doubt():
    recover("intact filled, intact filled, serving half-filled")


@pytest.mark.parametrize("other", ["damaged unfilled", "intact refilled", "0.5 filled", "lost"])
def test_one_replica_that_has_missed_no_purge_saves_the_value(other):
    recover(f"intact filled, {other}, serving unfilled")


def test_a_ghost_stays_deleted_if_all_replicas_wait():
    recover("intact refilled, intact filled, intact filled")
    recover("intact refilled, intact refilled, intact filled")


def test_two_waiting_replicas_that_have_missed_no_purge_need_no_third():
    recover("intact filled, intact filled, down")


def test_values_in_real_doubt_are_set_aside_beside_an_unfilled_witness():
    for other in ("intact refilled", "damaged unfilled", "0.5 filled", "lost"):
        partition = Partition(*parse(f"intact refilled, {other}, serving unfilled"))
        assert partition.pull(1)
        assert partition.nodes[1].values(GHOST) == []
        assert partition.set_aside() == {b"value", b"ghost"}


def test_the_horizon_of_a_waiting_peer_exposes_a_ghost():
    recover("intact outdated, intact filled, serving unfilled")


def test_a_damaged_replica_regains_a_write_that_only_a_waiting_peer_has():
    partition = Partition(*parse("damaged unfilled, intact refilled, serving filled"))
    partition.nodes[2].write([(MERGE, GHOST, written(NOW))], OLD)
    partition.nodes[2].write([(MERGE, KEY + b"2", written(OLD))], NOW)
    assert partition.pull(1)
    assert partition.nodes[1].values(KEY + b"2") == [b"other"]
    assert partition.nodes[1].values(GHOST) == [b"other"]


def rewritten_by_0_5(data):
    """A horizon after that release has merged it, or has purged a delete that it covers already."""
    vector, ((mark, _, _),) = versions.decode(data)
    entries = dict(vector) | {mark: versions.MAX_HLC}
    return versions.encode((tuple(entries.items()), ((mark, versions.MAX_HLC, b""),)))


@pytest.mark.parametrize("informed", [1, 2, 3])
def test_a_purge_by_release_0_5_may_have_been_missed(informed):
    partition = Partition(*parse("intact filled, intact filled, serving half-filled"))
    undated = rewritten_by_0_5(registers()[HORIZON])  # It has purged a delete of `KEY`.
    partition.nodes[informed].write([(MERGE, HORIZON, undated)], NOW)
    assert partition.pull(1)
    assert partition.nodes[1].values(KEY) == []
    assert partition.set_aside() == {b"value"}


def test_replicas_agree_with_release_0_5_until_a_purge_dates_the_horizon_again():
    node = node_with(1, Replica("serving", "filled"))
    undated = rewritten_by_0_5(registers()[HORIZON])
    node.write([(MERGE, HORIZON, undated), (MERGE, HORIZON, registers()[HORIZON])], NOW)
    assert node.store.get(HORIZON) == undated
    tombstone = node.put(KEY, None, NOW, node.context(KEY))
    node.write([(PURGE, KEY, digest(tombstone))], NOW)
    purged = versions.decode(node.store.get(HORIZON))
    assert horizon.may_have_purged_after(purged, LAST_EPOCH - 1)
    assert not horizon.may_have_purged_after(purged, LAST_EPOCH)


def test_a_purge_by_release_0_4_may_have_been_missed():
    purged = horizon.with_unrecorded(versions.decode(registers()[HORIZON]), {}, NOW)
    assert horizon.may_have_purged_after(purged, LAST_EPOCH)


def test_an_earlier_upgrade_from_release_0_4_erases_no_date():
    view = dict([horizon.note_complete(OLD)])
    unfilled = horizon.with_unrecorded(versions.EMPTY, view, NOW)
    purged = versions.merge(versions.decode(registers()[HORIZON]), unfilled)
    assert not horizon.may_have_purged_after(purged, PURGE_EPOCH)


def test_a_horizon_keeps_its_date_when_its_actors_are_folded():
    purged = versions.decode(registers()[HORIZON])
    dots = tuple((number.to_bytes(8), NOW + number) for number in range(2 * horizon.MAX_ACTORS))
    purged = horizon.dated(horizon.raised(purged, dots), PURGE_EPOCH - 1)
    assert horizon.may_have_purged_after(purged, PURGE_EPOCH - 1)
    assert not horizon.may_have_purged_after(purged, PURGE_EPOCH)


def test_a_waiting_peer_of_release_0_4_holds_nobody_up():
    partition = Partition(*parse("damaged refilled, 0.5 filled, serving filled"))
    partition.nodes[2].write([(MERGE, KEY + b"2", written(NOW))], NOW)
    partition.nodes[2].sync.on_salvage = unknown_method
    assert partition.pull(1)
    assert partition.set_aside() == {b"ghost"}


def test_a_peer_that_stops_waiting_meanwhile_is_asked_again():
    partition = Partition(*parse("damaged filled, intact filled, serving unfilled"))
    peer = partition.nodes[2]
    answer = peer.sync.on_horizon

    def finish_first(*arguments):
        peer.pull_first.finish([PARTITION])
        return answer(*arguments)

    peer.sync.on_horizon = finish_first
    assert not partition.pull(1)
    assert partition.pull(1)
    assert not partition.set_aside()


def test_more_missed_maps_do_not_hide_a_missed_purge():
    partition = Partition(*parse("intact refilled, lost, serving filled"))
    partition.nodes[1].pull_first.follow(None, map_at(LAST_EPOCH + 10), 1, lambda _: True)
    assert partition.pull(1)
    assert partition.nodes[1].values(GHOST) == []


PULLING = [Replica(*pair) for pair in product(("intact", "damaged"), CONTENTS)]
PEERS = [
    *PULLING,
    *parse("serving filled, serving unfilled, serving half-filled"),
    *parse("0.5 filled, 0.5 refilled, down, lost"),
]


def violations(replicas):
    """Let the replicas recover in turn, and yield what contradicts the guarantees."""
    undamaged = [each for each in replicas if each.state in ("serving", "intact")]
    current = [each for each in undamaged if not each.has(GHOST)]
    if sum(not each.has(HORIZON) for each in undamaged) >= 2 and any(
        each.has(GHOST) for each in replicas
    ):
        return  # Every undamaged quorum knows of the purge.
    if sum(not each.has(KEY) for each in undamaged) >= 2:
        return  # Every undamaged quorum has the value.
    partition = Partition(*replicas)
    has_judge = bool(partition.having("serving") or (current and len(undamaged) >= 2))
    must_exclude_ghost = has_judge and any(each.has(HORIZON) for each in replicas)
    is_in_doubt = has_judge and not any(each.has(KEY) for each in current)
    for number in partition.having("intact", "damaged"):
        node = partition.nodes[number]
        if not partition.pull(number):
            if not partition.having("down") or len(current) >= 2:
                yield "it still waits"
            continue
        if must_exclude_ghost and node.values(GHOST):
            yield "the ghost returns"
        if any(each.has(KEY) for each in replicas) and not node.values(KEY):
            if b"value" not in partition.set_aside():
                yield "the value is missing"
            elif not is_in_doubt:
                yield "the value is set aside"


@pytest.mark.full
@pytest.mark.parametrize("first", PULLING, ids="-".join)
def test_all_states_of_three_replicas(first):
    for peers in product(PEERS, repeat=2):
        assert not list(violations((first, *peers))), peers
