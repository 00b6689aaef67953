"""Which changes of a directory end the leases below it."""

import pytest

from dfs.volume import items
from dfs.volume.effects import ADD, LAST, PATCH, SET
from dfs.volume.grants.coverage import displaced_directories

CTIME, MTIME = (items.F_CTIME, LAST, 5), (items.F_MTIME, LAST, 5)
PATCHES = {
    "rename in place": ([CTIME], True),
    "rename in place after a lost lease": ([(items.F_SIZE, ADD, 0), CTIME], True),
    "move": ([CTIME, (items.F_PARENT, SET, 3)], True),
    "chmod": ([(items.F_MODE, SET, 0o700), CTIME], True),
    "new entry": ([MTIME, CTIME, (items.F_SIZE, ADD, 1)], False),
    "renamed entry": ([MTIME, CTIME], False),
    "access time": ([(items.F_ATIME, LAST, 5)], False),
}


@pytest.mark.parametrize("change", PATCHES)
def test_only_a_new_name_or_new_permissions_displace_a_directory(change):
    fields, displaces = PATCHES[change]
    kinds = {7: items.DIR, 8: items.REG}
    view = {items.inode_key(ino): items.Inode(kind, 0o755).encode() for ino, kind in kinds.items()}
    found = displaced_directories(view, [(PATCH, key, fields) for key in view])
    assert found == ({7} if displaces else set())
