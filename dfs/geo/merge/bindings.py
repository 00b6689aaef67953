"""*Bindings*: what each inode of the local volume shows of the shared state.

An inode that differs from its binding was changed by a local program. A shared file that differs
from it has yet to be applied. Bindings never leave the site. They are stored in a tree:

    key                         value
    MAGIC | 1 | inode u64       (1, file ID, kind, btime, dataver, version, aspects)
    MAGIC | 2 | file ID         (1, inode)
    MAGIC | 3 | family ID       (1,)     the volume may lack changes of this family
    MAGIC | 4 | ...             see `removals.py`
    MAGIC | 5 | ...             must stay unused, because GC would take the value for an extent

An *aspect* is a name or an attribute. Its key is the field of its facts, except that a name has the
inode number of its directory, and that the mtime has no dot. The aspect KEPT is not stored in
the inode: it lists the KEPT facts whose effects local programs have been able to see.

`records.py` defines families, facts, fields and dots. `btime` is the creation time, and `dataver`
is the inode's counter of changes to its content.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.hashing import DIGEST_SIZE, digest
from dfs.base.ids import ROOT_INO
from dfs.client.posix import acl
from dfs.client.posix.attributes import FLAG_XATTRS, MAX_TIME
from dfs.client.posix.object_marks import CONTENT_XATTR, FURTHER_PREFIX
from dfs.geo.merge.records import (
    ABSORBED,
    KEPT,
    MODE,
    MTIME,
    NAME,
    OWNER,
    PRESENT,
    XATTR,
    ContentVersion,
    Dot,
    Fact,
    FileId,
    SharedFile,
    location_of,
    mtime_field,
)
from dfs.geo.trees import TreeDraft
from dfs.volume import items
from dfs.volume.items import DIR, Inode
from dfs.volume.view import Txn

MAGIC = b"dfs-bind"
_BY_INODE, _BY_ID, _PENDING = (MAGIC + bytes((kind,)) for kind in (1, 2, 3))
_FURTHER_MARKS = XATTR + FURTHER_PREFIX

FactKey = tuple[bytes, Dot]  # field and dot
Aspect = tuple[bytes, tuple[FactKey, ...]]  # a value, and the facts that a change of it replaces
LocalName = tuple[int, bytes]  # the inode of a directory, and a name in it


class InodeBinding(NamedTuple):
    """The state in which the worker last saw or left an inode. Values are `fingerprint`s."""

    ino: int
    file_id: FileId
    kind: int
    btime: int
    dataver: int
    version: ContentVersion | None
    aspects: dict[bytes, Aspect]

    @property
    def names(self) -> list[LocalName]:
        """The inode's names."""
        return local_names(self.aspects)

    def differs(self, key: bytes, value: bytes | None) -> bool:
        """Whether an aspect has another value than this one; None stands for its absence."""
        if value is None or key not in self.aspects:
            return value is not None or key in self.aspects
        return self.aspects[key][0] != fingerprint(value)

    def changed_aspects(self, values: Mapping[bytes, bytes]) -> set[bytes]:
        """The aspects that differ from these values of the inode."""
        keys = {*values, *self.aspects} - {KEPT}
        if XATTR + CONTENT_XATTR in values:  # Other sites may need a mark that a rewrite removes.
            keys = {key for key in keys if key in values or not key.startswith(_FURTHER_MARKS)}
        return {key for key in keys if self.differs(key, values.get(key))}

    def lacks_keeps(self, file: SharedFile) -> bool:
        """Whether the file has KEPT facts that have not been applied to the inode."""
        _, bound = self.aspects.get(KEPT, (b"", ()))
        return any((KEPT, fact.dot) not in bound for fact in file.keeps)

    def encode(self) -> bytes:
        """The stored value, which lacks the inode number."""
        version = self.version and tuple(self.version)
        return pack((items.VERSION, *self[1:5], version, sorted(self.aspects.items())))

    @classmethod
    def decode(cls, ino: int, value: bytes) -> InodeBinding:
        """Parse a stored value; raises `Corrupt`."""
        _, file_id, kind, btime, dataver, version, aspects = items.decode(value, 7)
        version = version and ContentVersion(*version)
        return cls(ino, file_id, kind, btime, dataver, version, dict(aspects))


def fingerprint(value: bytes) -> bytes:
    """A short value itself, or the hash of a long one."""
    return value if len(value) < DIGEST_SIZE else digest(value)


def name_aspect(name: LocalName) -> bytes:
    """The key of the aspect for a name."""
    return NAME + name[0].to_bytes(8) + name[1]


def local_names(keys: Iterable[bytes]) -> list[LocalName]:
    """The names among the keys of aspects, in order."""
    return sorted((int.from_bytes(key[1:9]), key[9:]) for key in keys if key[:1] == NAME)


def linked_inode(txn: Txn, ino: int) -> Inode | None:
    """An inode, unless it is deleted or an orphan."""
    value = txn.get(items.inode_key(ino))
    inode = None if value is None else Inode.decode(value)
    return inode if inode is not None and inode.nlink else None


def read_attributes(txn: Txn, ino: int, inode: Inode) -> dict[bytes, bytes]:
    """The values of an inode's aspects, except its names."""
    rows = txn.scan(items.group(ino, items.XATTR)) if inode.flags & FLAG_XATTRS else []
    found = {XATTR + key[items.GROUP_SIZE :]: items.decode_xattr(value) for key, value in rows}
    found[MODE] = pack((inode.mode, found.pop(XATTR + acl.ACCESS, None)))
    found[OWNER] = pack((inode.uid, inode.gid))
    found[MTIME] = pack(inode.mtime)
    return found


def wanted_aspects(kind: int, file: SharedFile, inos: Mapping[FileId, int]) -> dict[bytes, Aspect]:
    """The aspects that show a shared file. A directory without an inode has the number 0.

    `inos` has the inode numbers of the file's directories. The values are complete, and not yet
    `fingerprint`s.
    """
    by_key: defaultdict[bytes, list[Fact]] = defaultdict(list)
    for fact in sorted(file.facts):
        key = fact.field
        if key[:1] == NAME:
            parent, name = location_of(key)
            by_key[name_aspect((inos[parent], name))].append(fact)
        elif key == KEPT or key[:1] not in (MTIME, ABSORBED):
            by_key[key].append(fact)
        elif key == mtime_field(file.version):
            by_key[MTIME].append(fact)
    # The facts are sorted, so the last one of each aspect has the value that applies.
    wanted = {
        key: (facts[-1].value, tuple((fact.field, fact.dot) for fact in facts))
        for key, facts in by_key.items()
    }
    if file.version is not None:
        wanted[MODE] = file.value(MODE) or b"", wanted[MODE][1]
        wanted.setdefault(MTIME, (pack(file.version.mtime), ()))
    if kind == DIR and (others := len({fact.value for fact in by_key[MTIME]}) - 1) > 0:
        # Programs cache listings by mtime, so it must also change at the site whose mtime won.
        value, facts_shown = wanted[MTIME]
        wanted[MTIME] = pack(min(unpack(value) + 1000 * others, MAX_TIME)), facts_shown
    return wanted


class BindingTable:
    """The tree of bindings. Inodes and file IDs correspond one to one."""

    def __init__(self, tree: TreeDraft) -> None:
        self.tree = tree

    async def of_inode(self, ino: int) -> InodeBinding | None:
        """The binding of an inode, or None."""
        value = await self.tree.get(_BY_INODE + ino.to_bytes(8))
        return None if value is None else InodeBinding.decode(ino, value)

    async def ino_of(self, file_id: FileId) -> int:
        """The inode that shows a shared file, or 0."""
        value = await self.tree.get(_BY_ID + file_id)
        return 0 if value is None else int(items.decode(value, 2)[1])

    async def of_file(self, file_id: FileId) -> InodeBinding | None:
        """The binding of a shared file, or None."""
        ino = await self.ino_of(file_id)
        return await self.of_inode(ino) if ino else None

    async def path_to(self, directory: int) -> list[InodeBinding]:
        """The bindings of the directories from the root down to this one."""
        found: list[InodeBinding] = []
        while binding := await self.of_inode(directory):
            found.insert(0, binding)
            if directory == ROOT_INO:
                break
            directory, _ = binding.names[0]
        return found

    async def of_family(self, family_id: bytes) -> list[InodeBinding]:
        """The bindings of a family's members."""
        inos = [items.decode(value, 2)[1] async for _, value in self.tree.scan(_BY_ID + family_id)]
        return [binding for ino in inos if (binding := await self.of_inode(ino))]

    async def replace(self, old: InodeBinding | None, new: InodeBinding | None) -> None:
        """Add, change or remove the binding of one inode. A new file ID must be unbound."""
        same_file = old and new and old.file_id == new.file_id
        if old is not None and not same_file:
            await self.tree.put(_BY_ID + old.file_id, None)
            await self.tree.put(_BY_INODE + old.ino.to_bytes(8), None)
        if new is not None and new != old:
            await self.tree.put(_BY_INODE + new.ino.to_bytes(8), new.encode())
            if not same_file:
                await self.tree.put(_BY_ID + new.file_id, pack((items.VERSION, new.ino)))

    async def pending(self) -> set[bytes]:
        """COMPAT(0.3): all of `each_pending`."""
        return {family_id async for family_id in self.each_pending()}

    async def put_pending(self, families: set[bytes]) -> None:
        """COMPAT(0.3): replace `pending`."""
        for family_id in sorted(families ^ await self.pending()):
            await self.set_pending(family_id, family_id in families)

    async def each_pending(self) -> AsyncIterator[bytes]:
        """Yield the families that the volume may not show correctly, in order."""
        async for key, _ in self.tree.scan(_PENDING):
            yield key[len(_PENDING) :]

    async def count_pending(self) -> int:
        """The number of pending families."""
        return await self.tree.count(_PENDING)

    async def set_pending(self, family_id: bytes, pending: bool) -> None:
        """Add a family to the pending ones, or remove it."""
        await self.tree.put(_PENDING + family_id, PRESENT if pending else None)
