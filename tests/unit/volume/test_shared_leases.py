"""Shared leases in the table, and the sums of their directories."""

import pytest

from dfs.errors import InvalidArgument
from dfs.volume import entries, items
from dfs.volume.effects import CHARGE, PATCH
from dfs.volume.leases import LeaseStep, LeaseTable
from dfs.volume.sharing import DirectorySums, directory_changes
from dfs.volume.validation import validate

KEY = items.inode_key(1)


def shared_root():
    table = LeaseTable()
    for sid in (7, 8):
        table.apply(sid, entries.DELEGATION, (sid, 0, 0, (sid, LeaseStep.SHARED, (1,))))
    return table


def test_leases_stay_shared_through_a_succession_and_a_checkpoint():
    table, restored = shared_root(), LeaseTable()
    table.apply(9, entries.DELEGATION, (9, 0, 7, (9, LeaseStep.INHERIT, (1,))))
    restored.restore(10, table.save(10, {}), table.epoch, table.holder)
    assert restored.shared == table.shared
    assert restored.sharers == restored.writers.keys() == {8, 9}
    assert (restored.partitioned, restored.holder, restored.by_root) == (True, 0, {})


def test_overlapping_intents_count_each_operation_once():
    charges = (CHARGE, KEY, ((1, 1, 10), (2, 1, 20))), (CHARGE, KEY, ((2, 1, 20), (3, 1, 30)))
    sums = DirectorySums(shared_root())
    assert sums.settle(charges, 1) == ((PATCH, KEY, directory_changes(2, 30)),)
    assert sums.settle(charges, 3) == ()


def test_the_time_of_a_directory_advances_when_an_earlier_change_arrives_later():
    sums, early = DirectorySums(shared_root()), ((CHARGE, KEY, ((1, 1, 10),)),)
    sums.inherit(40)
    assert sums.settle(early, 0) == ((PATCH, KEY, directory_changes(1, 41)),)
    sums.settle(((PATCH, KEY, directory_changes(1, 50)),), 0)
    assert sums.settle(early, 0) == ((PATCH, KEY, directory_changes(1, 51)),)


@pytest.mark.parametrize(("key", "leased"), [(KEY, False), (items.QUOTA_KEY, True)])
def test_sums_need_a_lease_and_an_inode(key, leased):
    validate(((CHARGE, KEY, ((1, 1, 1),)),), leased=True)
    with pytest.raises(InvalidArgument):
        validate(((CHARGE, key, ((1, 1, 1),)),), leased=leased)
