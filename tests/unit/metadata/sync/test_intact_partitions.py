"""A replica that has only missed maps does without the replicas that are down."""

from dataclasses import replace
from functools import cache

import pytest
import trio

from dfs.base.hashing import PARTITIONS, digest
from dfs.cluster.changes.edits import Remove, apply_edits, declare_lost
from dfs.cluster.eras import ERA
from dfs.cluster.map import ClusterMap, ReplicationParams
from dfs.errors import UnknownMethod
from dfs.metadata.digests import REGISTERS, partition_of_row
from dfs.metadata.kv import horizon, versions
from dfs.metadata.kv.replica import MERGE, PURGE, RAW
from dfs.metadata.sync import pull
from dfs.metadata.sync.antientropy import AntiEntropy
from dfs.metadata.sync.rejoin import INTACT_ROW, ROW, SINCE_ROW, PullFirst
from dfs.testing.sync.model_nodes import key_row, run
from dfs.testing.sync.small_maps import NOW, OLD, first_map, make, member, transition
from tests.support.clusters.synccluster import Cluster

KEY = key_row(b"key")
PARTITION = partition_of_row(REGISTERS, KEY)


@cache
def later(cluster, epoch=10):
    """The same placement after changes that have touched every partition."""
    changes = (epoch,) * PARTITIONS
    return replace(cluster, epoch=epoch, prev_hash=cluster.digest, changes=(changes, changes))


def follow(marks, number, *maps):
    """Follow the maps with entries in `PARTITION`, except in the first. Return the stored rows."""
    for new in maps:
        ops = marks.follow(None, new, number, lambda p, new=new: new.epoch > 1 and p == PARTITION)
    return dict(ops)


def with_value(written, cluster=None, waiting=(1,)):
    """Nodes of which the `waiting` ones have a value, and have missed changes of members."""
    cluster = cluster or first_map()
    nodes, _ = make(len(cluster.nodes), later(cluster))
    value = nodes[1].put(KEY, b"value", written)
    for number in waiting:
        nodes[number].write([(MERGE, KEY, value)], NOW)
        follow(nodes[number].pull_first, number, cluster, later(cluster))
    return nodes


def purge_at(nodes, *numbers):
    tombstone = nodes[numbers[0]].put(KEY, None, OLD + 1, nodes[1].context(KEY))
    for number in numbers:
        nodes[number].write([(MERGE, KEY, tombstone), (PURGE, KEY, digest(tombstone))], NOW)


def may_serve(nodes, down):
    return run(nodes, 1, pull.pull_partition(nodes[1].sync, PARTITION, NOW), NOW, down=down)


def test_a_partition_stays_intact_across_a_restart_until_it_loses_data():
    marks = PullFirst(follow(PullFirst({}), 1, first_map(), later(first_map())))
    assert marks.is_intact(PARTITION)
    rows = dict([*marks.ops(), *marks.begin([PARTITION])])
    rows |= follow(marks, 1, later(first_map(), 20))
    assert PullFirst(rows).waiting(PARTITION)
    assert not PullFirst(rows).is_intact(PARTITION)


def test_marks_that_an_older_release_has_rewritten_are_not_intact():
    older = bytes.fromhex("01 0000000a 06")
    rows = {ROW: older + b"\x00", INTACT_ROW: b"\x02", SINCE_ROW: bytes.fromhex("00000003")}
    assert dict(PullFirst(rows).ops()) == rows
    assert [PullFirst(rows).is_intact(p) for p in (1, 2)] == [True, False]
    assert not PullFirst(rows | {ROW: older}).is_intact(1)


def test_no_partition_is_intact_after_a_forced_recovery():
    marks = PullFirst({})
    follow(marks, 1, first_map(), later(first_map()), later(first_map(), ERA))
    assert not marks.is_intact(PARTITION)


@pytest.mark.parametrize("written", [NOW, OLD])
@pytest.mark.parametrize("waiting", [(1,), (1, 2)])
def test_a_replica_needs_one_of_its_two_peers(written, waiting):
    nodes = with_value(written, waiting=waiting)
    assert not may_serve(nodes, down=[2, 3])
    assert may_serve(nodes, down=[3])


def test_a_replica_that_returns_first_casts_no_doubt_on_a_write_that_it_has_missed():
    nodes = with_value(OLD, waiting=(3,))
    other_key = KEY + b"2"
    tombstone = nodes[1].put(other_key, None, OLD + 1)  # Its purge covers the value's dot.
    nodes[1].write([(PURGE, other_key, digest(tombstone))], NOW)
    nodes[2].put(KEY + b"3", b"recent", NOW)
    for number in (1, 2):
        follow(nodes[number].pull_first, number, first_map(), later(first_map()))
    written = nodes[1].store.get(KEY)
    for number, down in ((2, [3]), (1, []), (3, [])):
        steps = pull.pull_partition(nodes[number].sync, PARTITION, NOW)
        if run(nodes, number, steps, NOW, down=down):
            nodes[number].pull_first.finish([PARTITION])
    for node in (nodes[1], nodes[3]):
        assert not node.pull_first.waiting(PARTITION)
        assert node.store.get(KEY) == written


def both_waiting():
    return with_value(OLD, waiting=(1, 2))


@pytest.mark.parametrize("upgraded", [1, 2])
def test_two_waiting_replicas_need_the_third_for_what_release_0_4_may_have_purged(upgraded):
    nodes = both_waiting()
    nodes[upgraded].store.apply([horizon.note_complete(NOW)])
    assert not may_serve(nodes, down=[3])


def test_two_waiting_replicas_serve_an_old_value_that_no_purge_covers():
    assert may_serve(both_waiting(), down=[3])


@pytest.mark.parametrize("informed", [1, 2])
def test_two_waiting_replicas_do_not_serve_a_ghost_that_both_have(informed):
    nodes = both_waiting()
    purge_at(nodes, 3)
    row = horizon.row_for(PARTITION)
    nodes[informed].write([(MERGE, row, nodes[3].store.get(row))], NOW)
    assert not may_serve(nodes, down=[3])


def test_a_waiting_replica_takes_no_ghost_from_a_waiting_peer():
    nodes = both_waiting()
    other_key = KEY + b"2"
    nodes[2].write([(MERGE, other_key, nodes[3].put(other_key, b"ghost", OLD))], NOW)
    tombstone = nodes[3].put(other_key, None, OLD + 1, nodes[3].context(other_key))
    nodes[1].write([(MERGE, other_key, tombstone), (PURGE, other_key, digest(tombstone))], NOW)
    assert not may_serve(nodes, down=[3])
    assert nodes[1].store.get(other_key) is None


def test_a_waiting_replica_learns_of_a_delete_in_a_row_that_its_peer_withholds():
    nodes = both_waiting()
    replaced = nodes[3].put(KEY, b"successor", OLD + 1, nodes[1].context(KEY))
    nodes[2].write([(MERGE, KEY, replaced)], OLD + 1)
    assert may_serve(nodes, down=[3])
    assert versions.decode(nodes[1].store.get(KEY)) == versions.decode(replaced)


@pytest.mark.parametrize("answers", [0, 1])
def test_a_waiting_peer_that_loses_data_does_not_count(answers):
    nodes = both_waiting()
    is_intact = iter([True] * answers)
    nodes[2].pull_first.is_intact = lambda _: next(is_intact, False)
    assert not may_serve(nodes, down=[3])


def test_a_waiting_peer_of_release_0_5_does_not_count():
    def refuse(*_):
        raise UnknownMethod("sync.horizon")

    nodes = both_waiting()
    nodes[2].sync.on_horizon = refuse
    assert not may_serve(nodes, down=[3])


@pytest.mark.full
@pytest.mark.parametrize("mutant", [False, pytest.param(True, marks=pytest.mark.mutant)])
def test_one_witness_of_five_replicas_does_not_rule_out_a_purge(mutant, monkeypatch):
    if mutant:
        monkeypatch.setattr(pull, "_is_read_quorum", lambda *_: True)
    params = ReplicationParams(5, 3, 3, 3)
    nodes = with_value(OLD, ClusterMap.create(bytes(16), map(member, range(1, 6)), params=params))
    for node in nodes.values():
        node.store.apply([horizon.note_complete(0)])
    purge_at(nodes, 3, 4, 5)
    assert may_serve(nodes, down=[3, 4, 5]) == mutant


def test_a_witness_that_gets_a_newer_map_during_the_comparison_does_not_count():
    nodes = with_value(OLD)
    purge_at(nodes, 2, 3)
    maps = iter([later(first_map())])  # It answers only the survey with this map.
    nodes[2].sync.get_map = lambda: next(maps, later(first_map(), 20))
    assert not may_serve(nodes, down=[3])


@pytest.mark.full
@pytest.mark.parametrize("mutant", [False, pytest.param(True, marks=pytest.mark.mutant)])
async def test_a_damaged_partition_is_not_equal_to_what_peers_skip(mutant, monkeypatch):
    if mutant:
        monkeypatch.setattr(AntiEntropy, "confirm_compared", lambda *_: (yield from ()))
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery)
        one, *peers = await cluster.start()
        for peer in peers:
            await peer.put(b"key")
            peer.sync.antientropy.get_map = lambda: later(cluster.map)
        one.sync.pull_first.begin([PARTITION])
        await one.repair.run_once()
        assert one.sync.pull_first.waiting(PARTITION) != mutant
        nursery.cancel_scope.cancel()


@pytest.mark.full
async def test_the_worker_releases_old_and_missed_entries_while_a_replica_is_down():
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery)
        one, two, _ = await cluster.start()
        for number in range(40):
            await two.writer.write([(MERGE, *await one.put(b"%d" % number))])
        await trio.sleep(25 * 3600)
        await two.put(b"7", b"missed")
        cluster.nodes.pop(3).crash()
        cluster.down.add(3)
        await cluster.move(later(cluster.map))
        two.sync.pull_first.finish(range(PARTITIONS))  # as if it had seen all maps
        one.crash()
        await nursery.start(one.start)
        assert await one.repair.run_once() >= 39
        assert PullFirst(one.store).partitions() == []
        assert one.rows() == two.rows()
        nursery.cancel_scope.cancel()


@pytest.mark.full
@pytest.mark.parametrize("has_witness", [True, False])
async def test_old_entries_move_away_from_a_dead_node_that_is_only_out(has_witness):
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, transition()[0])
        one, two, _, four = await cluster.start()
        await two.writer.write([(MERGE, *await one.put(b"key"))])
        await trio.sleep(25 * 3600)
        cluster.nodes.pop(3).crash()
        cluster.down.add(3)
        await cluster.move(later(cluster.map))
        if has_witness:
            two.sync.pull_first.finish(range(PARTITIONS))
        await cluster.move(cluster.map.begin(map(member, range(1, 5)), out=([3], [3])))
        assert one.sync.pull_first.waiting(PARTITION)
        for node in (one, two):
            await node.repair.run_once()
            assert (await node.sync.push([PARTITION], 4, None)).failed == []
        assert four.rows() == one.rows()
        nursery.cancel_scope.cancel()


@pytest.mark.full
async def test_a_damaged_replica_waits_for_a_node_that_is_out_until_it_is_declared_lost():
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, transition()[0])
        one, two, *_ = await cluster.start()
        await one.put(b"key")
        cluster.nodes.pop(3).crash()
        cluster.down.add(3)
        await cluster.move(cluster.map.begin(map(member, range(1, 5)), out=([3], [3])))
        await two.writer.write([(RAW, two.sync.pull_first.begin([PARTITION]))])
        assert await two.repair.run_once() == 0
        await cluster.move(apply_edits(cluster.map, [declare_lost(member(3)), Remove("n3")]))
        assert await two.repair.run_once() == 1
        assert two.rows() == one.rows()
        nursery.cancel_scope.cancel()
