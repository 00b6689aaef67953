"""The table of leases, and the sums that holders of subtrees send instead of USAGE.

A lease gives a session (`sid`) the subtree below the inode `root`. A session's *commit epoch* is
the epoch since which it has held some write lease. USAGE is the item that counts a volume's bytes
and inodes. A holder sends *charges* for it, which list the growth by operation number. `settle`
turns them into one patch for the operations after `counted`.
"""

from functools import partial

import pytest

from dfs.base.ids import ROOT_INO
from dfs.errors import InvalidArgument
from dfs.volume import entries
from dfs.volume.effects import ADD, DELETE, settle
from dfs.volume.grants.leases import LeaseStep, LeaseTable
from dfs.volume.items import F_USAGE_BYTES, F_USAGE_INODES, QUOTA_KEY, USAGE_KEY, inode_key
from dfs.volume.records.entry_types import typed_entry
from dfs.volume.validation import validate
from tests.support.protocol.changes import (
    charge,
    lease_granted,
    patch,
    subtree_lease,
    usage_operation,
)

READ, WRITE, RETURN, INHERIT = LeaseStep.READ, LeaseStep.WRITE, LeaseStep.RETURN, LeaseStep.INHERIT


def step(kind, **fields):
    """A change of a subtree lease that still lacks its epoch."""
    return partial(subtree_lease, kind, **fields)


def table_after(*steps):
    """The steps get the epochs 1, 2, ... `table.writers` maps sessions to their commit epochs."""
    table = LeaseTable()
    for seq, make_body in enumerate(steps, 10):
        table.apply(
            seq,
            typed_entry(
                entries.JournalEntry(entries.DELEGATION, 0, make_body(epoch=table.epoch + 1))
            ),
        )
    return table


def test_a_commit_epoch_lasts_as_long_as_any_write_lease():
    first = step(WRITE, sid=7, root=100)
    second = step(WRITE, sid=7, root=101)
    table = table_after(first, step(WRITE, sid=8, root=200), second, step(RETURN, sid=7, root=100))
    assert table.writers == {7: 1, 8: 2}
    table = table_after(first, step(READ, sid=7, root=300), step(RETURN, sid=7, root=100))
    assert table.writers == {}
    table = table_after(first, step(RETURN, sid=7, root=100), second)
    assert table.writers == {7: 3}


def test_a_successor_gets_a_new_epoch_and_no_read_leases():
    table = table_after(
        step(WRITE, sid=7, root=100),
        step(READ, sid=7, root=300),
        step(INHERIT, sid=8, root=100, predecessor=7),
    )
    assert (table.writers, [*table.by_root], [*table.by_session]) == ({8: 3}, [100], [8])


def test_closing_a_session_ends_its_leases_only():
    table = table_after(step(READ, sid=7, root=ROOT_INO), step(READ, sid=8, root=ROOT_INO))
    table.apply(20, typed_entry(entries.JournalEntry(entries.CLOSE, 0, ((7, 9),))))
    assert (table.epoch, table.holder, table.partitioned) == (3, 0, True)
    assert [*table.by_session] == [8]


def test_a_checkpoint_restores_the_table_but_a_copy_by_an_older_leader_does_not():
    table = table_after(
        step(WRITE, sid=7, root=100), step(READ, sid=8, root=200), step(WRITE, sid=7, root=101)
    )
    restored = LeaseTable()
    params = table.save(50, {"n": 3})
    restored.restore(50, params, table.epoch, holder=0)
    assert (restored.by_root, restored.writers) == (table.by_root, {7: 1})
    restored.restore(90, params, table.epoch, holder=0)
    assert (restored.by_root, restored.supported) == ({}, False)


def test_the_checkpoints_of_a_volume_with_one_mount_are_as_in_older_releases():
    table = LeaseTable()
    table.apply(
        5, typed_entry(entries.JournalEntry(entries.DELEGATION, 0, lease_granted(epoch=1, to=7)))
    )
    assert (table.holder, table.partitioned, table.save(6, {"n": 3})) == (7, False, {"n": 3})


def test_overlapping_intents_count_each_operation_once():
    delete = (DELETE, inode_key(5))
    first = usage_operation(number=1, size=10, inodes=1)
    repeated = usage_operation(number=2, size=20, inodes=1)
    last = usage_operation(number=4, size=-5, inodes=-1)
    effects = charge(USAGE_KEY, first, repeated), delete, charge(USAGE_KEY, repeated, last)
    assert settle(effects, counted=0) == (
        delete,
        patch(USAGE_KEY, (F_USAGE_BYTES, ADD, 25), (F_USAGE_INODES, ADD, 1)),
    )
    assert settle(effects, counted=1) == (delete, patch(USAGE_KEY, (F_USAGE_BYTES, ADD, 15)))
    validate(settle(effects, counted=4))


@pytest.mark.parametrize(
    ("effect", "leased"),
    [
        (charge(USAGE_KEY, usage_operation(number=1, size=2, inodes=3)), False),
        (charge(QUOTA_KEY, usage_operation(number=1, size=2, inodes=3)), True),
        (charge(USAGE_KEY), True),
        (charge(USAGE_KEY, (1, 2)), True),
        (charge(USAGE_KEY, usage_operation(number=1, size=2.0, inodes=3)), True),
    ],
)
def test_a_malformed_charge_is_refused(effect, leased):
    with pytest.raises(InvalidArgument):
        validate((effect,), leased=leased)
