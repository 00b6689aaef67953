"""Listing a directory whose inodes do not fit into the cache."""

from random import Random

from dfs.volume import items
from dfs.volume.trees import tree
from tests.unit.client.support import PARAMS, VOLUME, filesystem, new_leader


async def test_an_entry_of_a_large_directory_costs_less_than_one_tree_node():
    salt, inos, listed = PARAMS["salt"], range(100, 5100), 1000
    content = dict.fromkeys(map(items.inode_key, inos), items.Inode(items.REG, 0o644).encode())
    content[items.inode_key(7)] = items.Inode(items.DIR, 0o755, size=10**6, parent=1).encode()
    for ino in Random(1).sample(inos, listed):
        key = items.entry_key(7, items.name_hash(salt, name := b"%d" % ino))
        content[key] = items.encode_entries(((name, ino, items.REG),))
    leader = new_leader()
    leader.volumes[VOLUME].root, leader.blobs.stored = tree.build(
        sorted(content.items()), salt, 512
    )
    async with filesystem(leader) as fs:
        nodes, found = fs.session.nodes, []
        nodes.clear()
        nodes.budget, nodes._compress = 300_000, None
        while page := await fs.list(7, found[-1][1] if found else 0, 8):
            found += page
        assert len(found) == listed
        assert 0 < nodes.evicted < listed
