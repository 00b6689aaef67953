"""Session ids for volumes that have inodes of another cluster."""

from types import SimpleNamespace

import pytest

from dfs.base.ids import first_ino, session_id
from dfs.metadata.leader.clients.foreign import UnusedSessionIds
from dfs.volume import items
from dfs.volume.entries import FOREIGN, TIMELINE
from dfs.volume.trees import tree

SALT = b"s" * 16


class Blobs:
    def __init__(self, nodes):
        self.nodes = nodes
        self.asked = 0

    async def get_many(self, names, *, timeout):
        self.asked += len(names)
        return {name: self.nodes[name] for name in names}


class Ids:
    """Gives out the ids of one node in their order."""

    counter = 0

    async def mint(self):
        self.counter += 1
        return session_id(1, self.counter)


def leader_with(sessions, **params):
    """A volume in which these sessions of node 1 have made files."""
    inodes = [first_ino(session_id(1, number)) + 7 for number in sessions]
    content = [(items.inode_key(ino), b"v" * 500) for ino in sorted(inodes)]
    root, nodes = tree.build(content, SALT)
    core = SimpleNamespace(params=params, root=root)
    return SimpleNamespace(current_term=lambda: SimpleNamespace(core=core)), Blobs(nodes)


@pytest.mark.parametrize("param", [FOREIGN, TIMELINE])
async def test_session_ids_that_prefix_existing_inodes_are_skipped(param):
    taken = [1, 2, 4, *range(6, 500), 501]
    leader, blobs = leader_with(taken, **{param: 1})
    free = UnusedSessionIds(Ids(), blobs)
    minted = [await free.mint(leader) - session_id(1, 1) + 1 for _ in range(5)]
    assert minted == [3, 5, 500, 502, 503]


async def test_volumes_without_foreign_inodes_are_not_searched():
    leader, blobs = leader_with([1, 2, 3])
    assert await UnusedSessionIds(Ids(), blobs).mint(leader) == session_id(1, 1)
    assert blobs.asked == 0
