"""Keeps the versions that a merge drops in a snapshot, from which an operator can restore them.

The automatic history would not do: it thins out, and a version may lose before any restore point
has it. There is one snapshot a day. It holds only those versions, under their conflict names.
"""

from datetime import UTC, datetime, timedelta

from dfs.base.codec import pack, unpack
from dfs.base.ids import ROOT_INO
from dfs.client.states import DISCARDED, PIN_TIME
from dfs.client.volumes.site_names import conflict_name
from dfs.geo.merge.content import StoredContent
from dfs.geo.merge.records import MODE, OWNER, ContentVersion, SharedFile
from dfs.geo.trees import TreeDraft, TreeStore
from dfs.volume import items
from dfs.volume.items import DIR, LNK, REG, Inode

KEPT_DAYS = 30


class DiscardedVersions:
    """Builds the snapshot of the day of `now`. `volume` is a recent tree of the volume."""

    def __init__(self, store: TreeStore, volume: TreeDraft, now: int) -> None:
        today = datetime.fromtimestamp(now // 10**9 // 86400 * 86400, UTC)
        self.name = f"{DISCARDED}-until-{today + timedelta(KEPT_DAYS + 1):{PIN_TIME}}-0"
        self.tree = store.edit(self.name)
        self._salt = store.salt
        self._volume = volume
        self._now = now

    async def add(
        self,
        path: list[bytes],
        site: str,
        kind: int,
        version: ContentVersion,
        file: SharedFile,
        content: StoredContent,
    ) -> None:
        """Save one version of the file at `path`."""
        parent = await self._make_directories(path[:-1])
        mode, _ = unpack(file.value(MODE) or pack((0o600, None)))
        uid, gid = unpack(file.value(OWNER) or pack((0, 0)))
        inode = Inode(kind, mode, uid, gid, version.rdev, version.size, dataver=1)
        inode.atime = inode.mtime = version.mtime
        attempt = 0
        identity = pack(version.dot)
        while await self._find(parent, name := conflict_name(path[-1], site, identity, attempt)):
            attempt += 1
        ino = await self._create(parent, name, inode)
        if kind == LNK:
            await self.tree.put(items.symlink_key(ino), items.encode_symlink(version.target))
        await StoredContent(self.tree, items.group(ino, items.EXTENT)).replace(content)

    def _directory(self) -> Inode:
        return Inode(DIR, 0o700, nlink=2, atime=self._now, mtime=self._now, parent=ROOT_INO)

    async def _make_directories(self, path: list[bytes]) -> int:
        if await self.tree.get(items.USAGE_KEY) is None:
            await self.tree.put(items.USAGE_KEY, items.encode_usage(0, 1))
            await self.tree.put(items.SECRET_KEY, await self._volume.get(items.SECRET_KEY))
            await self.tree.put(items.inode_key(ROOT_INO), self._directory().encode())
        parent = ROOT_INO
        for name in path:
            if (entry := await self._find(parent, name)) is None:
                parent = await self._create(parent, name, self._directory())
            elif entry[2] == DIR:
                parent = entry[1]
        return parent

    async def _bucket(self, parent: int, name: bytes) -> tuple[bytes, list[items.EntryRecord]]:
        key = items.entry_key(parent, items.name_hash(self._salt, name))
        value = await self.tree.get(key)
        return key, [*items.decode_entries(value)] if value else []

    async def _find(self, parent: int, name: bytes) -> items.EntryRecord | None:
        return next((e for e in (await self._bucket(parent, name))[1] if e[0] == name), None)

    async def _create(self, parent: int, name: bytes, inode: Inode) -> int:
        tree = self.tree
        size, count = items.decode_usage(await tree.get(items.USAGE_KEY) or b"")
        size += inode.size if inode.kind == REG else 0
        await tree.put(items.USAGE_KEY, items.encode_usage(size, count + 1))
        ino = items.REGISTRY_INO + count  # No session allocates such low numbers.
        inode.parent, inode.ctime, inode.btime = parent, self._now, self._now
        await tree.put(items.inode_key(ino), inode.encode())
        key, bucket = await self._bucket(parent, name)
        await tree.put(key, items.encode_entries((*bucket, (name, ino, inode.kind))))
        directory = Inode.decode(await tree.get(items.inode_key(parent)) or b"")
        directory.size += 1
        directory.nlink += inode.kind == DIR
        await tree.put(items.inode_key(parent), directory.encode())
        return ino
