"""Which lease a session requests."""

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client.session.leases.lease_planner import BUSY, LeasePlanner, Wish
from dfs.volume import entries, items
from dfs.volume.effects import PUT
from dfs.volume.grants.leases import LeaseStep, LeaseTable
from dfs.volume.records.entry_types import typed_entry
from dfs.volume.view import NodeCache, View
from tests.support.protocol.changes import subtree_lease

ME, OTHER = 7, 8
DATA, MINE, THEIRS, FILE = 10, 11, 12, 13  # /data/mine/file and /data/theirs
PARENTS = {ROOT_INO: ROOT_INO, DATA: ROOT_INO, MINE: DATA, THEIRS: DATA, FILE: MINE}


@pytest.fixture
def view():
    made = View(NodeCache(), b"", 0, b"salt")
    kind = {ino: items.REG if ino == FILE else items.DIR for ino in PARENTS}
    inodes = {ino: items.Inode(kind[ino], 0, parent=parent) for ino, parent in PARENTS.items()}
    made.apply_effects(1, [(PUT, items.inode_key(n), each.encode()) for n, each in inodes.items()])
    return made


def planner_beside(*leases):
    table = LeaseTable()
    for sid, step, root in leases:
        grant = subtree_lease(step, epoch=table.epoch + 1, sid=sid, root=root)
        table.apply(2, typed_entry(entries.JournalEntry(entries.DELEGATION, 0, grant)))
    return LeasePlanner(table)


def planned_lease(planner, view, count, *, wrote, at=100.0, every=0.01):
    for n in range(count):
        planner.note_demand(view, [FILE], at + n * every, wrote=wrote)
    return planner.choose(view, ME, at + (count - 1) * every, BUSY)


def test_the_planner_takes_the_highest_directory_that_disturbs_no_other_session(view):
    assert planned_lease(planner_beside(), view, 2, wrote=True) is None
    assert planned_lease(planner_beside(), view, 3, wrote=True) == Wish(ROOT_INO, write=True)
    reader, writer = (OTHER, LeaseStep.READ, THEIRS), (OTHER, LeaseStep.WRITE, THEIRS)
    assert planned_lease(planner_beside(reader), view, 3, wrote=True) == Wish(MINE, write=True)
    assert planned_lease(planner_beside(reader), view, 8, wrote=False) == Wish(
        ROOT_INO, write=False
    )
    assert planned_lease(planner_beside(writer), view, 8, wrote=False) == Wish(MINE, write=False)


def test_a_read_lease_does_not_displace_an_own_write_lease(view):
    planner = planner_beside((ME, LeaseStep.WRITE, THEIRS))
    assert planned_lease(planner, view, 8, wrote=False) == Wish(MINE, write=False)


def test_a_program_that_polls_gets_no_lease(view):
    assert planned_lease(planner_beside(), view, 30, wrote=False, every=1.0) is None


@pytest.mark.parametrize(
    ("inos", "depth", "wish"),
    [
        ((MINE, THEIRS, FILE), 2, Wish(ROOT_INO, write=False)),
        ((MINE, THEIRS, FILE), 1, None),
        ((FILE, FILE, FILE), 10, None),
    ],
)
def test_the_paths_count_only_for_a_reader_that_moves_on(view, inos, depth, wish):
    planner = planner_beside()
    for ino in inos:
        for _ in range(depth):
            assert not planner.is_demand(100.0, passing=True)
        assert planner.is_demand(100.0, passing=False)
        planner.note_demand(view, [ino], 100.0, wrote=False)
    assert planner.choose(view, ME, 100.0, BUSY) == wish


def test_in_a_directory_that_others_change_only_a_busy_file_is_requested(view):
    planner = planner_beside()
    planner.note_foreign([(PUT, items.entry_key(MINE, 5), b"")], 100.0)
    assert planned_lease(planner, view, 5, wrote=True) is None
    assert planned_lease(planner, view, 3, wrote=True) == Wish(FILE, write=True)


def test_a_recalled_path_is_avoided_for_ever_longer(view):
    planner, now = planner_beside(), 100.0
    for pause in (1, 2, 4, 8, 16, 32, 60, 60):
        planner.note_contended((THEIRS, DATA, ROOT_INO), now, True)
        assert planned_lease(planner, view, 3, wrote=True, at=now + pause - 0.1) == Wish(
            MINE, write=True
        )
        now += pause
        assert planned_lease(planner, view, 3, wrote=True, at=now) == Wish(ROOT_INO, write=True)
