"""Hints: kept within limits, delivered in order and once, and removed only if replicas have them.

A *hint* is a KV write that a node stores for an unreachable replica, its *target*. A target is
*dirty* if it gets no more hints until anti-entropy has repaired it.

Times are in microseconds. `current_map[0]` is the cluster map of all nodes.
"""

import pytest

from dfs.base.hashing import PARTITIONS
from dfs.errors import Busy, Corrupt, DiskFull, NotHome, StaleEpoch, Unreachable
from dfs.metadata.digests import REGISTERS
from dfs.metadata.sync import hints as hints_module
from dfs.metadata.sync.hints import OVERHEAD, TTL, decode, encode
from dfs.metadata.sync.steps import Call
from dfs.testing.sync.model_nodes import SyncNode, key_row, run
from dfs.testing.sync.small_maps import NOW, make, moved_row, transition
from dfs.wire.methods.hints_rpc import HintsDeliverReply

MINUTE = 60_000_000


def register(node, name, value=b"v", now=NOW):
    """Write a key on `node`, and return its row and its encoded register."""
    row = key_row(name)
    return row, node.put(row, value, now)


def keep(node, row, value, *, target, written=NOW, now=NOW):
    """Store a hint on `node`."""
    node.store.apply(node.hints.add(row, value, target, written, now))


def hinted(node):
    """The rows of hints (`h`), of their index (`H`) and of their counters (`nhints`)."""
    return {k: v for k, v in node.store.rows.items() if k[:1] in b"hH" or k[:6] == b"nhints"}


def deliver(nodes, number, target, now=NOW, **options):
    return run(nodes, number, nodes[number].hints.deliver(target, now), now, **options)


def write_local(node, effect):
    """Carry out a `WriteLocal` effect."""
    ops = effect.ops() if callable(effect.ops) else effect.ops
    node.store.apply(ops)


def test_format():
    # "h", the target, the time of the write, and a serial number
    key = b"h\x00\x03" + (7).to_bytes(8, "big") + (1).to_bytes(4, "big")
    value = encode(7, b"row", b"register")
    assert value.hex() == "019307c403726f77c4087265676973746572"
    assert decode(key, value).row == b"row"
    for bad in (b"", b"\x02" + value[1:], value[:-1], b"\x01\xc0"):
        with pytest.raises(Corrupt):
            decode(key, bad)
    nodes, _ = make()
    row, data = register(nodes[1], b"k")
    keep(nodes[1], row, data, target=3, written=7, now=8)
    prefix = b"h\x00\x03" + (7).to_bytes(8, "big")
    (stored,) = [k for k in nodes[1].store.rows if k.startswith(b"h")]
    assert stored.startswith(prefix)
    assert nodes[1].store.rows[b"H" + len(row).to_bytes(2, "big") + row + stored[1:]] == b""


def test_a_hint_that_comes_while_others_are_delivered_is_not_forgotten():
    nodes, _ = make()
    node = nodes[1]
    keep(node, *register(node, b"old"), target=3)
    late_row, late_data = register(node, b"late")

    steps = node.hints.deliver(3, NOW)
    assert isinstance(steps.send(None), Call)
    effect = steps.send(HintsDeliverReply(taken=1, refused=0))
    keep(node, late_row, late_data, target=3)  # stored before the delivery's own write
    write_local(node, effect)
    again = SyncNode(1, node.get_map, rows=node.store.rows)  # after a restart
    assert again.hints.targets[3].count == 1
    assert again.hints.find(late_row) == node.hints.find(late_row)
    assert again.hints.waiting() == [3]


def test_a_hint_on_its_way_to_the_disk_is_counted():
    nodes, _ = make()
    node = nodes[1]
    row, data = register(node, b"k")
    ops = node.hints.add(row, data, target=3, written=NOW, now=NOW)
    effect = node.hints.deliver(3, NOW).send(None)  # sees none
    node.store.apply(ops)
    write_local(node, effect)
    assert node.hints.waiting() == [3]
    assert deliver(nodes, 1, target=3) == 1


@pytest.mark.full
def test_hints_are_delivered_when_the_target_returns():
    nodes, _ = make()
    kept = [register(nodes[1], b"%d" % i, now=NOW + i) for i in range(600)]
    for i, (row, data) in enumerate(kept):
        keep(nodes[1], row, data, target=3, written=NOW + i)
    assert nodes[1].hints.waiting() == [3]
    with pytest.raises(Unreachable):
        deliver(nodes, 1, target=3, down=[3])
    assert nodes[1].hints.targets[3].count == 600
    # a restart forgets nothing
    nodes[1] = SyncNode(1, nodes[1].get_map, rows=nodes[1].store.rows)
    assert nodes[1].hints.targets[3].count == 600
    calls = []
    assert deliver(nodes, 1, target=3, calls=calls) == 600
    assert calls == ["hints.deliver"] * 3
    assert all(nodes[3].values(row) == [b"v"] for row, _ in kept)
    assert hinted(nodes[1]) == {}
    status = nodes[1].hints.status(NOW)
    assert status[0]["delivered"] == 600
    assert status[0]["count"] == status[0]["bytes"] == 0


def test_a_lost_answer_is_harmless():
    nodes, _ = make()
    row, data = register(nodes[1], b"k")
    keep(nodes[1], row, data, target=3)
    steps = nodes[1].hints.deliver(3, NOW)
    call = next(steps)
    run(nodes, 3, nodes[3].answer(call.method.name, call.epoch, call.request, NOW), NOW)
    with pytest.raises(Unreachable):
        steps.throw(Unreachable("the answer was lost"))
    assert nodes[1].hints.targets[3].count == 1
    deliver(nodes, 1, target=3)
    assert nodes[3].values(row) == [b"v"]


def test_batches_are_bounded_in_bytes():
    nodes, _ = make()
    for i in range(5):
        row, data = register(nodes[1], b"%d" % i, bytes(500_000))
        keep(nodes[1], row, data, target=3)
    calls = []
    deliver(nodes, 1, target=3, calls=calls)
    assert len(calls) == 3


def test_old_hints_go_to_the_other_replicas_and_stay_until_a_majority_answers():
    nodes, _ = make()
    node = nodes[1]
    row, data = register(node, b"k")
    keep(node, row, data, target=3, written=NOW)
    late = NOW + TTL + 1
    nodes[1] = node = SyncNode(1, node.get_map, rows=node.store.rows)  # it is persistent
    assert run(nodes, 1, node.hints.expire(late), late, down=[2, 3]) == 0
    keep(node, row, data, target=3, written=late, now=late)
    keep(node, row, data, target=2, written=late, now=late)  # others are not concerned
    assert run(nodes, 1, node.hints.expire(late), late, down=[3]) == 2
    assert nodes[2].values(row) == [b"v"]
    with pytest.raises(Busy, match="anti-entropy will repair the node"):
        keep(node, row, data, target=3, written=late, now=late)
    assert node.hints.dirty() == [3]
    assert node.hints.waiting() == [2]
    nodes[1] = node = SyncNode(1, node.get_map, rows=node.store.rows)
    assert node.hints.dirty() == [3]
    node.store.apply(node.hints.cleaned(target=3, since=late - 1))  # that exchange began before
    assert node.hints.dirty() == [3]
    node.store.apply(node.hints.cleaned(target=3, since=late + 1))
    keep(node, row, data, target=3, written=late, now=late)


def test_hints_are_limited_in_bytes(monkeypatch):
    nodes, _ = make()
    node = nodes[1]
    row, data = register(node, b"k", bytes(1000))
    size = len(row) + len(data) + OVERHEAD
    monkeypatch.setattr(hints_module.HintStore, "target_bytes", 10 * size)
    for _ in range(10):
        keep(node, row, data, target=3)
    with pytest.raises(Busy, match="bytes already"):
        keep(node, row, data, target=3)
    assert node.hints.size() == 10 * size
    assert node.hints.targets[3].dropped == 1
    small = SyncNode(1, node.get_map, rows=node.store.rows, budget=12 * size)
    keep(small, row, data, target=2)
    keep(small, row, data, target=2)
    with pytest.raises(Busy, match="share of the disk"):
        keep(small, row, data, target=2)
    assert sorted(small.hints.dirty()) == [2]
    with pytest.raises(Busy, match="s old"):
        keep(node, row, data, target=2, written=NOW - TTL - 1)
    assert node.hints.targets[2].dirty == 0  # that one write only


def test_an_old_hint_is_delivered_but_a_late_message_is_refused():
    nodes, _ = make()
    node = nodes[1]
    row, data = register(node, b"k")
    keep(node, row, data, target=3, written=NOW)
    keep(node, row, data, target=3, written=NOW + MINUTE, now=NOW + MINUTE)
    late = NOW + TTL + 1
    assert deliver(nodes, 1, target=3, now=late) == 2
    assert nodes[3].values(row) == [b"v"]
    assert hinted(node) == {}
    # a message that was on its way for hours
    row, data = register(node, b"other")
    answer = nodes[3].hints.handle(1, nodes[1].get_map().epoch, ((row, data, NOW),), late)
    assert run(nodes, 3, answer, late) == HintsDeliverReply(taken=0, refused=1)
    assert nodes[3].values(row) == []
    assert nodes[3].hints.refused == 1


def test_hints_for_former_replicas_go_to_the_current_ones():
    before, moving, reading, after = transition()
    nodes, current_map = make(4, before)
    row = moved_row(moving, after)
    data = nodes[2].put(row, b"v", NOW)
    keep(nodes[2], row, data, target=1)
    current_map[0] = moving
    items = ((row, data, NOW),)
    with pytest.raises(StaleEpoch):
        run(nodes, 1, nodes[1].hints.handle(2, before.epoch, items, NOW), NOW)
    current_map[0] = after
    with pytest.raises(NotHome):
        run(nodes, 1, nodes[1].hints.handle(2, after.epoch, items, NOW), NOW)
    deliver(nodes, 2, target=1)
    assert nodes[4].values(row) == nodes[3].values(row) == [b"v"]
    assert nodes[1].values(row) == []
    assert hinted(nodes[2]) == {}
    assert reading.epoch < after.epoch


def test_fallbacks_find_hints_by_row():
    before, moving, _, _ = transition()
    nodes, _ = make(4, before)
    row = moved_row(moving, moving)  # node 4 is not its replica yet
    data = nodes[1].put(row, b"v", NOW)
    assert nodes[4].hints.find(row) == []
    keep(nodes[4], row, data, target=1)
    keep(nodes[4], row, data, target=3)
    assert nodes[4].hints.find(row) == [data, data]
    assert nodes[4].hints.find(row + b"x") == []
    keep(nodes[2], row, data, target=1)
    assert nodes[2].hints.find(row) == []  # a replica has it anyway
    run(nodes, 4, nodes[4].hints.drop(1, NOW), NOW)
    assert nodes[4].hints.find(row) == [data]
    assert nodes[4].hints.dirty() == [1]


def test_without_any_hint_nodes_converge_all_the_same():
    nodes, _ = make()
    for i in range(40):
        row, data = register(nodes[1], b"%d" % i, now=NOW - 60 * MINUTE)
        keep(nodes[1], row, data, target=3)
    run(nodes, 1, nodes[1].hints.drop(3, NOW), NOW)
    assert [k for k in nodes[1].store.rows if k[:1] in b"hH"] == []
    for a, b in ((1, 2), (1, 3)):
        run(nodes, a, nodes[a].sync.exchange(b, NOW), NOW)
    totals = [[n.digests.total(REGISTERS, p) for p in range(PARTITIONS)] for n in nodes.values()]
    assert totals[0] == totals[1] == totals[2]
    assert any(totals[0])


def test_a_failed_removal_leaves_the_counters_unchanged():
    nodes, _ = make()
    node = nodes[1]
    for age in (1, 2):
        keep(node, *register(node, b"%d" % age), target=3, written=NOW - age * MINUTE)
    before = node.hints.status(NOW)
    steps = node.hints.deliver(3, NOW)
    assert isinstance(next(steps), Call)
    removal = steps.send(HintsDeliverReply(taken=2, refused=0))
    removal.ops()
    with pytest.raises(DiskFull):
        steps.throw(DiskFull("full"))
    assert node.hints.status(NOW) == before
