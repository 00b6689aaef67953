"""Deleted values never return despite delays, failures and moves, and the mutants are caught.

A register is the stored state of a key. A delete turns it into a tombstone, which the replicas
purge after a grace period. A mutant is a node with a deliberate bug: see `scenario_sync.MUTANTS`.
"""

from collections import namedtuple
from contextlib import suppress

import pytest

from dfs.errors import DfsError
from dfs.metadata.digests import REGISTERS, partition_of_row
from dfs.metadata.kv.replica import MERGE
from dfs.testing.sync.model_nodes import key_row, run
from dfs.testing.sync.scenario_sync import HOUR, SyncViolation, node_class, play
from dfs.testing.sync.small_maps import NOW, first_map
from tests.support.plugins.tiers import tiered

NO_MUTANT = ""
HALF_MINUTE = HOUR // 120
SENDER = 2
RECEIVER = 3

# The values that any node has, and the register that node 1 stores.
Remains = namedtuple("Remains", "values register")


def row_whose_first_replica_is_node_1():
    """The first replica is the one that starts a purge."""
    cluster = first_map(3)

    def first_replica(row):
        return cluster.replicas("metadata", partition_of_row(REGISTERS, row))[0]

    rows = (key_row(b"%d" % i) for i in range(1000))
    return next(row for row in rows if first_replica(row) == 1)


def deliver(nodes, call, now):
    """Pass a call of the sender to the receiver, and return the reply."""
    steps = nodes[RECEIVER].answer(call.method.name, call.epoch, call.request, now)
    return run(nodes, RECEIVER, steps, now)


def late_message(mutant, kind):
    """A live register is under way to node 3 while it is deleted, and purged as soon as possible."""
    nodes = {n: node_class(mutant)(n, lambda: first_map(3)) for n in (1, 2, 3)}
    sender = nodes[SENDER]
    row = row_whose_first_replica_is_node_1()
    now = NOW
    partition = partition_of_row(REGISTERS, row)
    register = nodes[1].put(row, b"value", now)
    sender.write([(MERGE, row, register)], now)

    # Hold back the call that carries the value: a hinted handoff, or a push of anti-entropy.
    if kind == "hint":
        sender.store.apply(sender.hints.add(row, register, RECEIVER, now, now))
        call = next(sender.hints.deliver(RECEIVER, now))
        until_prepare = 26 * HOUR  # longer than `tombstones.GRACE`
        until_purge = 5 * HOUR  # longer than `tombstones.SETTLE`
        until_arrival = HOUR
    else:
        steps = sender.sync.exchange(RECEIVER, now, forced=True, partitions=(partition,))
        call = next(steps)
        while call.method.name != "sync.push":
            call = steps.send(deliver(nodes, call, now))
        until_prepare = HALF_MINUTE
        until_purge = 0
        until_arrival = HALF_MINUTE

    tombstone = nodes[1].put(row, None, now + 1, nodes[1].context(row))
    for n in (SENDER, RECEIVER):
        nodes[n].write([(MERGE, row, tombstone)], now + 1)
    now += until_prepare
    run(nodes, 1, nodes[1].tombstones.prepare(partition, now), now)
    now += until_purge
    run(nodes, 1, nodes[1].tombstones.purge(now), now)
    now += until_arrival
    with suppress(DfsError):
        deliver(nodes, call, now)
    values = [value for node in nodes.values() for value in node.values(row)]
    return Remains(values, register=nodes[1].store.get(row))


@pytest.mark.parametrize("first", tiered(range(0, 60, 30)))
def test_deleted_values_never_return(first):
    for seed in range(first, first + 30):
        try:
            play(seed)
        except SyncViolation as e:
            raise AssertionError(f"seed {seed}: {e}") from e


def test_a_late_hint_restores_no_deleted_value():
    assert late_message(NO_MUTANT, "hint") == Remains(values=[], register=None)  # stays purged
    assert late_message("oldhint", "hint").values == [b"value"]


def test_a_message_in_flight_restores_no_deleted_value():
    values, kept = late_message(NO_MUTANT, "push")
    assert values == []
    assert kept is not None  # it is too early to purge
    assert late_message("nograce", "push").values == [b"value"]
