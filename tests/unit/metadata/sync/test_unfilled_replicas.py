"""Node 3 serves a partition although it lacks the old values, and its two peers wait."""

import pytest

from dfs.base.hashing import digest
from dfs.errors import Unreachable
from dfs.metadata.digests import REGISTERS, partition_of_row
from dfs.metadata.kv import horizon
from dfs.metadata.kv.replica import MERGE, PURGE
from dfs.metadata.sync import doubtful, exchange
from dfs.metadata.sync.handover import Handover
from dfs.metadata.sync.pull import pull_partition
from dfs.testing.sync.model_nodes import SyncNode, key_row, run
from dfs.testing.sync.small_maps import NOW, OLD, first_map, make

KEY = key_row(b"key")
PARTITION = partition_of_row(REGISTERS, KEY)
GHOST = KEY + b"ghost"
HORIZON = horizon.row_for(PARTITION)
both_orders = pytest.mark.parametrize("order", [(1, 2), (2, 1)], ids=["1-2", "2-1"])


def replicas(holders=(1, 2), purgers=(1, 2), haunted=()):
    """The `holders` have a value that a purge covers, and the `haunted` have the purged one."""
    nodes, _ = make()
    writer = SyncNode(1, first_map)
    value = writer.put(KEY, b"value", OLD)
    ghost = writer.put(GHOST, b"ghost", OLD + 1)
    tombstone = writer.put(GHOST, None, OLD + 2, writer.context(GHOST))
    for node in nodes.values():
        node.store.apply([horizon.note_complete(0)])
    for number in holders:
        nodes[number].write([(MERGE, KEY, value)], NOW)
    for number in purgers:
        nodes[number].write([(MERGE, GHOST, tombstone), (PURGE, GHOST, digest(tombstone))], NOW)
    for number in haunted:
        nodes[number].write([(MERGE, GHOST, ghost)], NOW)
    return nodes


def wait(nodes, damaged=()):
    for number in (1, 2):
        marks = nodes[number].pull_first
        marks.begin([PARTITION])
        if number not in damaged:
            marks.is_intact = marks.waiting


def recover(nodes, order, gone=()):
    """Each node must have the value, and no ghost, as soon as it serves."""
    for number in order:
        node = nodes[number]
        steps = pull_partition(node.sync, PARTITION, NOW, gone=gone)
        assert run(nodes, number, steps, NOW, down=gone)
        node.pull_first.finish([PARTITION])
        assert b"value" in node.values(KEY)
        assert node.values(GHOST) == []


def compare(nodes, number, peer):
    run(nodes, number, nodes[number].sync.exchange(peer, NOW, partitions=[PARTITION]), NOW)


def test_a_replica_that_has_missed_its_fill_casts_no_doubt():
    nodes = replicas()
    wait(nodes)
    compare(nodes, 1, 3)
    compare(nodes, 3, 2)
    recover(nodes, (1, 2))
    assert not any(node.store.scan(doubtful.PREFIX) for node in nodes.values())


@both_orders
def test_the_waiting_replicas_need_not_have_equal_rows(order):
    nodes = replicas()
    nodes[2].put(KEY, b"sibling", NOW)
    wait(nodes)
    recover(nodes, order)


@both_orders
@pytest.mark.parametrize("damaged", [(1,), (1, 2)])
def test_the_last_copy_survives_the_damage_of_the_other(order, damaged):
    nodes = replicas(holders=(2,), purgers=(2,))
    wait(nodes, damaged)
    recover(nodes, order)


def test_the_last_copy_survives_the_removal_of_the_other():
    nodes = replicas()
    wait(nodes)
    recover(nodes, (1,), gone=(2,))


@both_orders
@pytest.mark.parametrize("damaged", [(), (1,)])
def test_a_ghost_that_an_undamaged_read_quorum_lacks_stays_deleted(order, damaged):
    nodes = replicas(haunted=(1,))
    wait(nodes, damaged)
    recover(nodes, order)


def test_a_damaged_replica_regains_a_write_that_only_a_waiting_peer_has():
    nodes = replicas(holders=(2,), purgers=())
    wait(nodes, damaged=(1,))
    recover(nodes, (1, 2))


def test_a_damaged_replica_salvages_no_ghost_beside_a_filled_witness():
    nodes = replicas(holders=(2, 3), purgers=(3,), haunted=(2,))
    wait(nodes, damaged=(1,))
    recover(nodes, (1, 2))


@pytest.mark.parametrize(("driver", "peer"), [(1, 3), (3, 1)])
def test_an_interrupted_fill_brings_no_horizon(driver, peer, monkeypatch):
    monkeypatch.setattr(exchange, "BATCH_ITEMS", 1)
    monkeypatch.setattr("dfs.metadata.sync.antientropy.BATCH_ITEMS", 1)
    nodes = replicas()
    last_row = HORIZON[:3] + b"\xff" + bytes(20)  # The rows of keyspaces follow the horizon.
    nodes[1].write([(MERGE, last_row, nodes[1].store.get(KEY))], NOW)
    write = nodes[3].write

    def fail_at_last_row(requests, now):
        if any(last_row in request for request in requests):
            raise Unreachable("the link has failed")
        return write(requests, now)

    nodes[3].write = fail_at_last_row
    with pytest.raises(Unreachable):
        compare(nodes, driver, peer)
    assert nodes[3].store.get(HORIZON) is None
    nodes[3].write = write
    compare(nodes, driver, peer)
    assert nodes[3].total(PARTITION) == nodes[1].total(PARTITION)


def test_a_handover_brings_no_horizon_without_the_old_values():
    nodes = replicas()
    wait(nodes)
    copies = [(row, nodes[1].store.get(row)) for row in (KEY, HORIZON)]
    run(nodes, 1, Handover(1, nodes[1].get_map, nodes[1].store, NOW).run(copies), NOW)
    recover(nodes, (1, 2))
