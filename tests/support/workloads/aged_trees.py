"""The tree of a synthetic database whose pages are overwritten at random."""

from bisect import bisect_right
from random import Random

from dfs.volume import items
from dfs.volume.trees import tree
from dfs.volume.trees.nodecache import ALL, NodeCache

PAGE = 8 << 10
CHUNK = 4 << 20
GROUP = 100  # overwritten pages that share a chunk
SALT = b"s" * 16
FIRST_INO = 1 << 32


class AgedTree:
    """Files of `mib` MiB each, of whose pages a quarter has been overwritten."""

    def __init__(self, mib, files=1, seed=1):
        self.random = Random(seed)
        self.size = mib << 20
        self.extents = {}  # by inode: ascending (offset, length, chunk, offset in it, its length)
        content = {}
        for ino in range(FIRST_INO, FIRST_INO + files):
            length = min(CHUNK, self.size)
            starts = range(0, self.size, length)
            self.extents[ino] = [(at, length, self.chunk_id(), 0, length) for at in starts]
            content |= self._items(ino, self.extents[ino])
            name = items.backlink_key(ino, 1, self.random.getrandbits(63))
            content[name] = items.encode_backlinks((b"%d" % ino,))
        content |= self._overwritten(files * self.size // PAGE // 4)
        self.root, self.first_nodes = tree.build(sorted(content.items()), SALT)
        self.cache = NodeCache(ALL)
        self.cache.keep(self.first_nodes)

    def chunk_id(self):
        return self.random.randbytes(32)

    def overwrite(self, pages):
        """Make a checkpoint after so many pages, and return its new nodes by ID."""
        edits = sorted(self._overwritten(pages).items())
        self.root, nodes = tree.apply(self.cache.get, self.root, edits, SALT)
        self.cache.keep(nodes)
        return nodes

    def _overwritten(self, pages):
        edits = {}
        for number in range(pages):
            if number % GROUP == 0:
                chunk = self.chunk_id()
            ino = FIRST_INO + self.random.randrange(len(self.extents))
            at = self.random.randrange(0, self.size, PAGE)
            extents = self.extents[ino]
            index = bisect_right(extents, (at + 1,)) - 1
            start, length, old, offset, total = extents[index]
            skipped = at + PAGE - start
            parts = [
                (start, at - start, old, offset, total),
                (at, PAGE, chunk, number % GROUP * PAGE, GROUP * PAGE),
                (at + PAGE, length - skipped, old, offset + skipped, total),
            ]
            extents[index : index + 1] = parts = [part for part in parts if part[1]]
            edits |= self._items(ino, parts)
        return edits

    def _items(self, ino, extents):
        now = (1 << 60) + self.random.getrandbits(40)
        inode = items.Inode(items.REG, 0o600, size=self.size, mtime=now, ctime=now, parent=1)
        found = {items.extent_key(ino, at): items.encode_chunk(*rest) for at, *rest in extents}
        return found | {items.inode_key(ino): inode.encode()}
