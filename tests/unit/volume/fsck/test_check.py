"""The volume checker: green on a sound state, red on each damage."""

import pytest

from dfs.volume import items
from dfs.volume.fsck.check import check
from dfs.volume.items import DIR, Inode
from tests.unit.volume.damaged_volumes import DAMAGES, SALT, sound


def run(state):
    return check(sorted(state.items()), SALT)


def test_a_sound_volume_has_no_problem():
    found = run(sound())
    assert found.problems == []
    assert (found.inodes, found.directories, found.file_bytes) == (6, 2, 70_105)
    assert found.chunks == {b"c" * 32: 70_000}


@pytest.mark.parametrize("name", DAMAGES)
def test_each_damage_is_found(name):
    invariant, damage = DAMAGES[name]
    state = sound()
    damage(state)
    assert invariant in {p[0] for p in run(state).problems}, run(state).problems


def test_a_cycle_of_directories_does_not_reach_the_root():
    state = sound()
    for ino, parent in ((20, 21), (21, 20)):
        state[items.inode_key(ino)] = Inode(DIR, 0o755, size=1, nlink=3, parent=parent).encode()
        state[items.entry_key(parent, items.name_hash(SALT, b"x"))] = items.encode_entries(
            ((b"x", ino, DIR),)
        )
    assert any("does not reach" in text for _, text in run(state).problems)
