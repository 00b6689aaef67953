"""Typed access to a shared state, and the actor that adds changes to it."""

from collections.abc import AsyncIterator

from dfs.base.codec import pack
from dfs.base.hashing import digest
from dfs.client.volumes.site_names import KEPT_STEM, parse_conflict, stem_of
from dfs.errors import Corrupt
from dfs.geo.merge.content import StoredContent
from dfs.geo.merge.records import (
    ACTOR_SIZE,
    CONFLICT_KEYS,
    ENTRY_KEYS,
    EXTENT_KEYS,
    FAMILY_KEYS,
    FAMILY_SIZE,
    ID_SIZE,
    ORIGINAL,
    PRESENT,
    ROOT_ID,
    SEEN_KEYS,
    Dot,
    FileFamily,
    FileId,
    Location,
    SharedFile,
    VersionVector,
)
from dfs.geo.trees import TreeDraft
from dfs.volume import items

NamedFile = tuple[Location, FileId]
MAX_SERIAL = 1 << 39  # file IDs of an actor; the field has room for as many more in the last change


class SiteActor:
    """The source of new dots and file IDs.

    Each worker process is a new actor, so a site that was restored from an image reuses neither.
    """

    def __init__(self, actor_id: bytes, site: str) -> None:
        self.id = actor_id
        self.site = site
        self.seen = VersionVector()  # of the state that is being changed
        self._counter = self._serial = 0

    def begin(self, seen: VersionVector, now: int) -> None:
        """Prepare to change a state. Counters follow the clock, but never decrease at a site."""
        if self._serial >= MAX_SERIAL:
            self.id = digest(self.id)[:ACTOR_SIZE]
            self._serial = 0
        self.seen = seen
        self._counter = max(self._counter, now, seen.by_site().get(self.site, 0))

    def new_dot(self) -> Dot:
        """Identify a new change, and add it to `seen`."""
        self._counter += 1
        self.seen[self.id] = self._counter, self.site
        return self.id, self._counter

    def new_file_id(self) -> FileId:
        """An unused ID. Consecutive IDs keep files that were created together in few tree nodes."""
        self._serial += 1
        return self.id + self._serial.to_bytes(FAMILY_SIZE - ACTOR_SIZE) + ORIGINAL


def author_of(seen: VersionVector, file_id: FileId, file: SharedFile) -> str:
    """The site that wrote a file's content, or that created a directory."""
    if file.version:
        actor, _ = file.version.dot
    else:
        actor = file_id[:ACTOR_SIZE]
    _, site = seen[actor]
    return site


class SharedState:
    """A shared state; `records.py` has the format."""

    def __init__(self, tree: TreeDraft) -> None:
        self.tree = tree

    async def vector(self) -> VersionVector:
        """The changes that this state has seen."""
        found = VersionVector()
        async for key, value in self.tree.scan(SEEN_KEYS):
            _, counter, site = items.decode(value, 3)
            found[key[len(SEEN_KEYS) :]] = counter, site
        return found

    async def put_vector(self, seen: VersionVector) -> None:
        """Replace the vector by a greater one."""
        for actor, row in seen.items() - (await self.vector()).items():
            await self.tree.put(SEEN_KEYS + actor, pack((items.VERSION, *row)))

    async def family(self, file_id: FileId) -> FileFamily:
        """The family of a file ID or family ID. It has no members if it does not exist."""
        return FileFamily.decode(await self.tree.get(FAMILY_KEYS + file_id[:FAMILY_SIZE]))

    async def find(self, file_id: FileId) -> SharedFile | None:
        """A file, or None."""
        return (await self.family(file_id)).members.get(file_id[FAMILY_SIZE:])

    async def file(self, file_id: FileId) -> SharedFile:
        """A file that an index or a name refers to; raises `Corrupt`."""
        if (found := await self.find(file_id)) is None:
            raise Corrupt(f"the shared state refers to file {file_id.hex()}, which it lacks")
        return found

    def content(self, file_id: FileId) -> StoredContent:
        """The extents of a regular file."""
        return StoredContent(self.tree, EXTENT_KEYS + file_id)

    async def put_family(
        self, family_id: bytes, old: FileFamily, new: FileFamily
    ) -> list[NamedFile]:
        """Replace a family and its index items, and return the names that it has gained."""
        await self.tree.put(FAMILY_KEYS + family_id, new.encode() if new.members else None)
        before, after = (
            {(at, family_id + copy) for copy, file in f.members.items() for at in file.locations}
            for f in (old, new)
        )
        for named in sorted(before ^ after):
            (parent, name), file_id = named
            suffix = parent + name + b"\0" + file_id
            value = PRESENT if named in after else None
            await self.tree.put(ENTRY_KEYS + suffix, value)
            if parse_conflict(name):
                await self.tree.put(CONFLICT_KEYS + suffix, value)
        return sorted(after - before)

    async def entries(self, directory: FileId, prefix: bytes = b"") -> list[NamedFile]:
        """The entries of a directory whose names begin with `prefix`."""
        return await self._named(ENTRY_KEYS + directory + prefix)

    async def children(self, directory: FileId) -> AsyncIterator[FileId]:
        """Yield the file of each entry of a directory, which may have any size."""
        async for key, _ in self.tree.scan(ENTRY_KEYS + directory):
            yield key[-ID_SIZE:]

    async def has_entries(self, directory: FileId) -> bool:
        """Whether a directory has any entry."""
        return await anext(self.tree.scan(ENTRY_KEYS + directory), None) is not None

    async def files_at(self, location: Location) -> list[FileId]:
        """The files with this name. There are several only during a merge."""
        directory, name = location
        return [file_id for _, file_id in await self.entries(directory, name + b"\0")]

    async def conflicts(self) -> list[NamedFile]:
        """COMPAT(0.3): all of `each_conflict`."""
        return await self._named(CONFLICT_KEYS)

    async def each_conflict(self) -> AsyncIterator[NamedFile]:
        """Yield all entries with conflict names."""
        async for key, _ in self.tree.scan(CONFLICT_KEYS):
            yield _named_file(key)

    async def has_conflicts(self) -> bool:
        """Whether any entry has a conflict name."""
        return await anext(self.tree.scan(CONFLICT_KEYS), None) is not None

    async def contenders(self, location: Location) -> list[NamedFile]:
        """The files of the conflict that a name belongs to, if any, with the copies last."""
        parent, own_name = location
        stem = stem_of(own_name)
        copies = await self._named(CONFLICT_KEYS + parent + stem + b".conflict-")
        copies = [
            ((directory, name), file_id)
            for (directory, name), file_id in copies
            if stem_of(name) == stem
        ]
        if not copies:
            return []
        prefix = stem[:KEPT_STEM] if len(stem) > KEPT_STEM else stem + b"\0"
        originals = [
            ((directory, name), file_id)
            for (directory, name), file_id in await self.entries(parent, prefix)
            if stem_of(name) == stem and not parse_conflict(name)
        ]
        return originals + copies

    async def _named(self, prefix: bytes) -> list[NamedFile]:
        return [_named_file(key) async for key, _ in self.tree.scan(prefix)]

    async def path(self, directory: FileId) -> list[bytes]:
        """The names from the root down to a directory."""
        names = []
        while directory != ROOT_ID:
            directory, name = (await self.file(directory)).locations[0]
            names.append(name)
        return names[::-1]


def _named_file(key: bytes) -> NamedFile:
    rest = key[len(ENTRY_KEYS) :]
    return (rest[:ID_SIZE], rest[ID_SIZE : -ID_SIZE - 1]), rest[-ID_SIZE:]
