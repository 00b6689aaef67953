"""A site whose tree nodes are on disk, so that the process holds only what a worker would hold."""

from itertools import count

from dfs.base.hashing import digest
from dfs.geo.merge.editor import EditContext
from dfs.geo.merge.replica import SHARED, SiteReplica
from dfs.geo.merge.state import SiteActor
from dfs.geo.policy import ConflictPolicy
from dfs.system.scratch import Scratch, ScratchSorter
from dfs.testing.geo.memory_site import SALT, MemoryObjects, MemoryTrees
from dfs.volume import items
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.view import View


class DiskObjects(MemoryObjects):
    def __init__(self):
        self.db = Scratch("CREATE TABLE nodes (id PRIMARY KEY, data)")

    def update(self, nodes):
        self.db.execute_many("INSERT OR IGNORE INTO nodes VALUES (?, ?)", nodes.items())

    def __getitem__(self, name):
        return self.db.row("SELECT data FROM nodes WHERE id = ?", name)[0]

    async def are_readable(self, ids, *, ask):
        return True


class LargeSite:
    """It is its own `LiveVolume`, for one turn, and makes a checkpoint after each transaction."""

    def __init__(self, name, objects, cache):
        self.chunks, self.store = objects, MemoryTrees(objects)
        self.store.nodes = NodeCache(cache)
        self.replica = SiteReplica(
            self.store, SiteActor(name.encode() * 8, name), ConflictPolicy(1, ()), None
        )
        self._context = EditContext(name, 1, count(1 << 24).__next__, lambda _: False)

    async def fill(self, files, extents=1):
        """Put all files into the root directory."""
        content = ScratchSorter(Scratch())
        content.add((items.USAGE_KEY, items.encode_usage(files * extents, files + 1)))
        content.add((items.inode_key(1), Inode(DIR, 0o755, size=files, nlink=2, parent=1).encode()))
        for ino in range(10, 10 + files):
            name = b"file-%d" % ino
            content.add(
                (
                    items.entry_key(1, items.name_hash(SALT, name)),
                    items.encode_entries(((name, ino, REG),)),
                )
            )
            content.add(
                (
                    items.inode_key(ino),
                    Inode(REG, 0o644, size=extents, parent=1, dataver=1).encode(),
                )
            )
            for key in (items.extent_key(ino, at) for at in range(extents)):
                content.add((key, items.encode_chunk(1, digest(key), 0, 1)))
        await self._write(content)

    async def _write(self, content):
        draft = self.store.edit("volume")
        for key, value in content:
            await draft.put(key, value)
        await self.store.commit({"volume": draft}, {})

    async def capture(self):
        await self.replica.capture(self.store.root("volume"), 1)

    async def copy(self, source):
        await self.fill(0)
        await self.capture()
        self.store.roots["offer"] = source.store.root(SHARED)
        await self.replica.merge("offer", 2)
        assert not await self.replica.apply(self, b"turn")
        await self.capture()
        assert not await self.replica.bindings.count_pending()
        assert self.store.root(SHARED) == source.store.root(SHARED)

    async def transact(self, op):
        view = View(self.store.nodes, self.store.root("volume"), 0, SALT)

        def run():
            result = op(txn := view.begin(), self._context)
            view.apply_effects(1, txn.effects)
            return result

        result = await self.store.run(run)
        await self._write((key, view.changed(key)) for key in view.changed_until(1))
        return result

    async def overwrite(self, inos, op):
        return await self.transact(op)

    def hold_open(self, ino):
        pass
