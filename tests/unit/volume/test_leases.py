"""The table of leases, and the sums that holders of subtrees send instead of USAGE."""

import pytest

from dfs.base.ids import ROOT_INO
from dfs.errors import InvalidArgument
from dfs.volume import entries
from dfs.volume.effects import ADD, CHARGE, DELETE, PATCH, settle
from dfs.volume.items import QUOTA_KEY, USAGE_KEY, inode_key
from dfs.volume.leases import LeaseStep, LeaseTable
from dfs.volume.validation import validate

READ, WRITE, RETURN, INHERIT = LeaseStep.READ, LeaseStep.WRITE, LeaseStep.RETURN, LeaseStep.INHERIT


def table_after(*steps):
    table = LeaseTable()
    for seq, (sid, step, root, *closed) in enumerate(steps, 10):
        body = table.epoch + 1, 0, *(closed or (0,)), (sid, step, (root,))
        table.apply(seq, entries.DELEGATION, body)
    return table


def test_a_commit_epoch_lasts_as_long_as_any_write_lease():
    first, second = (7, WRITE, 100), (7, WRITE, 101)
    assert table_after(first, (8, WRITE, 200), second, (7, RETURN, 100)).writers == {7: 1, 8: 2}
    assert table_after(first, (7, READ, 300), (7, RETURN, 100)).writers == {}
    assert table_after(first, (7, RETURN, 100), second).writers == {7: 3}


def test_a_successor_gets_a_new_epoch_and_no_read_leases():
    table = table_after((7, WRITE, 100), (7, READ, 300), (8, INHERIT, 100, 7))
    assert (table.writers, [*table.by_root], [*table.by_session]) == ({8: 3}, [100], [8])


def test_closing_a_session_ends_its_leases_only():
    table = table_after((7, READ, ROOT_INO), (8, READ, ROOT_INO))
    table.apply(20, entries.CLOSE, ((7, 9),))
    assert (table.epoch, table.holder, table.partitioned) == (3, 0, True)
    assert [*table.by_session] == [8]


def test_a_checkpoint_restores_the_table_but_a_copy_by_an_older_leader_does_not():
    table, restored = table_after((7, WRITE, 100), (8, READ, 200), (7, WRITE, 101)), LeaseTable()
    params = table.save(50, {"n": 3})
    restored.restore(50, params, table.epoch, 0)
    assert (restored.by_root, restored.writers) == (table.by_root, {7: 1})
    restored.restore(90, params, table.epoch, 0)
    assert (restored.by_root, restored.supported) == ({}, False)


def test_the_checkpoints_of_a_volume_with_one_mount_are_as_in_older_releases():
    table = LeaseTable()
    table.apply(5, entries.DELEGATION, (1, 7))
    assert (table.holder, table.partitioned, table.save(6, {"n": 3})) == (7, False, {"n": 3})


def test_overlapping_intents_count_each_operation_once():
    delete = (DELETE, inode_key(5))
    first, second = ((1, 10, 1), (2, 20, 1)), ((2, 20, 1), (4, -5, -1))
    effects = (CHARGE, USAGE_KEY, first), delete, (CHARGE, USAGE_KEY, second)
    assert settle(effects, 0) == (delete, (PATCH, USAGE_KEY, ((1, ADD, 25), (2, ADD, 1))))
    assert settle(effects, 1) == (delete, (PATCH, USAGE_KEY, ((1, ADD, 15),)))
    validate(settle(effects, 4))


@pytest.mark.parametrize(
    ("effect", "leased"),
    [
        ((CHARGE, USAGE_KEY, ((1, 2, 3),)), False),
        ((CHARGE, QUOTA_KEY, ((1, 2, 3),)), True),
        ((CHARGE, USAGE_KEY, ()), True),
        ((CHARGE, USAGE_KEY, ((1, 2),)), True),
        ((CHARGE, USAGE_KEY, ((1, 2.0, 3),)), True),
    ],
)
def test_a_malformed_charge_is_refused(effect, leased):
    with pytest.raises(InvalidArgument):
        validate((effect,), leased=leased)
