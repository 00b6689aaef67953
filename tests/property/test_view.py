"""Views, transactions and checkpoints are compared with a dict that applies the same effects."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.base.codec import pack
from dfs.client.session.commit.write_lease import WriteLease
from dfs.volume import effects as fx
from dfs.volume import entries, items
from dfs.volume.localtxn import LocalTxn
from dfs.volume.overlay import Overlay
from dfs.volume.trees.node import Missing
from tests.property.journal_strategies import (
    KEYS,
    batch,
    entry,
    keys,
    reference,
)
from tests.property.view_model import (
    GROUPS,
    JOURNALS,
    TRANSACTIONS,
    WRITES,
    Fetching,
    check_changed_since,
    check_journal,
    check_transaction,
)


@given(*JOURNALS)
@settings(max_examples=120)
def test_view_and_checkpoint_follow_the_journal(journal, data):
    check_journal(journal, data)


@pytest.mark.full
@given(*TRANSACTIONS)
@settings(max_examples=400)
def test_transactions_see_their_own_effects(in_tree, in_overlay, own, data):
    check_transaction(in_tree, in_overlay, own, data)


@pytest.mark.full
@given(batch, st.lists(st.tuples(batch, st.booleans()), max_size=8), st.data())
@settings(max_examples=200)
def test_local_operations_reach_the_journal_as_a_prefix(in_tree, operations, data):
    """Other sessions reach the same states from the batches, and the holder sees the last state."""
    f = Fetching()
    f.view.reset(f.checkpoint(b"", in_tree), 1)
    state, covered = reference({}, in_tree), list(in_tree)
    follower = Fetching()
    follower.blobs = f.blobs
    follower.view.reset(f.view.root, 1)
    here = WriteLease()
    waiting = []

    def confirm():
        seq = f.view.seq + 1
        done, after = waiting.pop(0)
        wanted = done.effects
        here.confirm(f.view, done.last_op, seq)
        follower(follower.view.apply_entry, seq, entry(wanted))
        assert follower(lambda: dict(follower.view.scan())) == after
        covered.extend(wanted)
        if data.draw(st.booleans()):
            root = f.checkpoint(b"", covered)
            f.view.rebase(root, seq)
            f.view.nodes.clear()

    for wanted, close in operations:

        def operation(wanted=wanted):
            txn = LocalTxn(f.view)
            txn.extend(wanted)
            here.apply(f.view, txn, 0, 0.0)

        f(operation)
        state = reference(state, wanted)
        assert f(lambda: dict(f.view.scan())) == state
        for key in data.draw(st.lists(keys, max_size=3)):
            assert f(f.view.get, key) == state.get(key)
        if close:
            if not waiting:
                waiting.append((here.close_oldest(f.view), state))
            elif data.draw(st.booleans()):
                confirm()
        assert f(lambda: dict(f.view.scan())) == state
    while here.batches:
        if not waiting:
            waiting.append((here.close_oldest(f.view), state))
        confirm()
    assert here.pending_bytes == 0
    # Nothing is ahead of the journal any more: a checkpoint takes the place of all of it.
    f.view.rebase(f.checkpoint(b"", covered), f.view.seq)
    assert not f.view._overlay.items
    assert not f.view._overlay.ranges
    assert f(lambda: dict(f.view.scan())) == state
    f(f.view.apply_entry, f.view.seq + 1, entry(((fx.PUT, KEYS[0], pack((1, 7))),)))
    assert f(f.view.get, KEYS[0]) == pack((1, 7))


@given(batch, st.sampled_from(GROUPS), st.integers(1, 5))
@settings(max_examples=60)
def test_scanning_by_pages_meets_every_item_once(wanted, group, limit):
    f = Fetching()
    f(f.view.apply_entry, 1, entry(wanted))
    whole = f(lambda: f.view.begin().scan(group))
    pages, after = [], b""
    while page := f(lambda: f.view.begin().scan(group, after, limit)):  # noqa: B023 - called at once
        assert len(page) <= limit
        pages += page
        after = page[-1][0]
    assert (
        pages == whole == sorted((k, v) for k, v in reference({}, wanted).items() if k[:9] == group)
    )


@given(*WRITES)
@settings(max_examples=150)
def test_changed_since_misses_no_write(journal, base):
    check_changed_since(journal, base)


def test_entries_must_come_in_order():
    f = Fetching()
    with pytest.raises(ValueError, match="next"):
        f.view.apply_entry(2, entry(()))
    f.view.apply_entry(1, entry(()))
    with pytest.raises(ValueError, match="next"):
        f.view.apply_entry(1, entry(()))
    with pytest.raises(ValueError, match="checkpoint"):
        f.view.rebase(b"", 2)


def control(timeline):
    return (1, {"timeline": timeline}, (), 0, 0, 0)


def test_a_rollback_takes_the_view_back():
    f = Fetching()
    old = ((fx.PUT, KEYS[0], pack((1, 1))),)
    f.view.apply_entry(1, entry(old))
    f.view.apply_entry(2, entry(((fx.PUT, KEYS[0], pack((1, 2))), (fx.PUT, KEYS[5], pack((1, 2))))))
    root = f.checkpoint(b"", old)
    f.view.apply_entry(3, entries.encode(entries.CHECKPOINT, 1, 2, root, control(3)))
    assert f(f.view.get, KEYS[0]) == pack((1, 1))
    assert f(f.view.get, KEYS[5]) is None
    assert f.view.changed_since(2, [KEYS[7]], ())
    assert not f.view.changed_since(3, [KEYS[7]], ())


def test_checkpoint_entry_moves_the_view():
    f = Fetching()
    wanted = ((fx.PUT, KEYS[0], pack((1, 1))), (fx.PUT, KEYS[5], pack((1, 2))))
    f.view.apply_entry(1, entry(wanted))
    f.view.apply_entry(2, entry(((fx.DELETE, KEYS[5]),)))
    root = f.checkpoint(b"", wanted)
    f.view.apply_entry(3, entries.encode(entries.CHECKPOINT, 1, 1, root, control(0)))
    assert (f.view.root, f.view.root_seq, f.view.seq) == (root, 1, 3)
    assert f(f.view.get, KEYS[0]) == pack((1, 1))
    assert f(f.view.get, KEYS[5]) is None
    assert f.view.statistics()["overlay"] == 1


def test_a_patch_fetches_what_it_needs_in_one_round_trip_a_level():
    f = Fetching()
    wanted = [(fx.PUT, k, pack((1, 0))) for k in KEYS]
    f.view.reset(f.checkpoint(b"", wanted), 1)
    patches = tuple((fx.PATCH, k, ((1, fx.ADD, 1),)) for k in KEYS)
    rounds = 0
    while True:
        try:
            f.view.apply_entry(2, entry(patches))
            break
        except Missing as e:
            rounds += 1
            f.view.nodes.add({h: f.blobs[h] for h in e.hashes})
    assert rounds == f.view.nodes.get(f.view.root).level + 1
    assert f.view.get(KEYS[7]) == pack((1, 1))


def test_scans_read_the_index_not_the_whole_overlay():
    overlay = Overlay(lambda key: None)
    for i in range(1000):
        overlay.put(items.entry_key(i, 5), b"v")
    assert overlay.keys(items.group(3, items.ENTRY), items.group(3, items.ENTRY + 1)) == [
        items.entry_key(3, 5)
    ]
