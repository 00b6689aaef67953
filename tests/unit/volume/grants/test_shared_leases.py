"""Shared leases in the table, and the sums of their directories.

Several sessions change a shared directory at once, so none of them can write its size and time.
Each sends charges for its numbered operations, and the leader settles them into one patch.
"""

import pytest

from dfs.base.ids import ROOT_INO
from dfs.errors import InvalidArgument
from dfs.volume import entries, items
from dfs.volume.grants.leases import LeaseStep, LeaseTable
from dfs.volume.grants.sharing import DirectorySums, directory_changes
from dfs.volume.records.entry_types import typed_entry
from dfs.volume.validation import validate
from tests.support.protocol.changes import charge, directory_operation, patch, subtree_lease

KEY = items.inode_key(ROOT_INO)
FIRST, SECOND, SUCCESSOR = 7, 8, 9  # sessions


def shared_root():
    table = LeaseTable()
    for seq, sid in enumerate((FIRST, SECOND), 7):
        grant = subtree_lease(LeaseStep.SHARED, epoch=seq, sid=sid, root=ROOT_INO)
        table.apply(seq, typed_entry(entries.JournalEntry(entries.DELEGATION, 0, grant)))
    return table


def root_grows(*, names, time):
    """The effects that add names to the size of `/`, and set its time."""
    return (patch(KEY, *directory_changes(names, time)),)


def test_leases_stay_shared_through_a_succession_and_a_checkpoint():
    table = shared_root()
    succession = subtree_lease(
        LeaseStep.INHERIT, epoch=9, sid=SUCCESSOR, root=ROOT_INO, predecessor=FIRST
    )
    table.apply(9, typed_entry(entries.JournalEntry(entries.DELEGATION, 0, succession)))
    checkpoint = table.save(seq=10, params={})

    restored = LeaseTable()
    restored.restore(10, checkpoint, table.epoch, table.holder)
    assert restored.shared == table.shared
    assert restored.sharers == restored.writers.keys() == {SECOND, SUCCESSOR}
    assert (restored.partitioned, restored.holder, restored.by_root) == (True, 0, {})


def test_overlapping_intents_count_each_operation_once():
    first = directory_operation(number=1, names=1, time=10)
    repeated = directory_operation(number=2, names=1, time=20)
    last = directory_operation(number=3, names=1, time=30)
    charges = charge(KEY, first, repeated), charge(KEY, repeated, last)
    sums = DirectorySums(shared_root())
    assert sums.settle(charges, counted=1) == root_grows(names=2, time=30)
    assert sums.settle(charges, counted=3) == ()


def test_the_time_of_a_directory_advances_when_an_earlier_change_arrives_later():
    sums = DirectorySums(shared_root())
    early = (charge(KEY, directory_operation(number=1, names=1, time=10)),)
    sums.inherit(stamp=40)  # The previous leader may have set any time up to this one.
    assert sums.settle(early, counted=0) == root_grows(names=1, time=41)
    sums.settle(root_grows(names=1, time=50), counted=0)
    assert sums.settle(early, counted=0) == root_grows(names=1, time=51)


@pytest.mark.parametrize(("key", "leased"), [(KEY, False), (items.QUOTA_KEY, True)])
def test_sums_need_a_lease_and_an_inode(key, leased):
    validate((charge(KEY, directory_operation(number=1, names=1, time=1)),), leased=True)
    with pytest.raises(InvalidArgument):
        validate((charge(key, directory_operation(number=1, names=1, time=1)),), leased=leased)
