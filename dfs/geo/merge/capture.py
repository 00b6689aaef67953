"""Finds what local programs have changed in the volume, and adds it to the shared state.

A change replaces exactly the version or facts in the inode's binding. Whatever else the shared
state holds has not reached the volume yet, so no program has seen it, and it is concurrent.

`records.py` defines versions, facts and dots, `bindings.py` bindings and aspects, and `receipts.py`
the receipts, which identify the changes that the worker itself has made.
"""

import os
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.formatting import human_size
from dfs.base.ids import ROOT_INO
from dfs.client.posix.attributes import get_target
from dfs.client.posix.namespace import Namespace
from dfs.errors import Corrupt, InvalidArgument
from dfs.geo.merge.bindings import (
    BindingTable,
    InodeBinding,
    LocalName,
    fingerprint,
    linked_inode,
    local_names,
    name_aspect,
    read_attributes,
)
from dfs.geo.merge.content import PlainChunks, StoredContent
from dfs.geo.merge.merger import StateMerger
from dfs.geo.merge.receipts import read_receipt, receipts_between
from dfs.geo.merge.records import (
    CLOCK_SLACK,
    FAMILY_KEYS,
    FAMILY_SIZE,
    KEPT,
    MODE,
    MTIME,
    NAME,
    ORIGINAL,
    OWNER,
    ROOT_ID,
    SET_ID,
    ContentVersion,
    Dot,
    Fact,
    FileFamily,
    FileId,
    Location,
    SharedFile,
    location_of,
    mtime_field,
    name_field,
)
from dfs.geo.merge.removals import record_removal
from dfs.geo.merge.resolutions import chosen_files
from dfs.geo.merge.rules import JoinedFamily
from dfs.geo.merge.state import SharedState, SiteActor
from dfs.geo.trees import TreeReader
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet, ScratchSorter
from dfs.volume import items
from dfs.volume.items import DIR, LNK, REG, Inode

MAX_FACTS, FACT_OVERHEAD = 4 << 20, 32  # bytes; the facts of a file are a single item

# Whether the volume may have been rolled back since the last capture.
RollbackCheck = Callable[[], Awaitable[bool]]


async def assume_rollback() -> bool:
    """The `RollbackCheck` of a caller that cannot ask the volume's leader."""
    return True


class _Observed(NamedTuple):
    """An inode in the new state of the volume."""

    inode: Inode
    values: dict[bytes, bytes]  # by aspect
    target: bytes


class LocalCapture:
    """Captures the difference between two checkpoints of the volume.

    `old` and `new` are their roots, and `old` is empty for the first capture. `chunks` is None if
    the volume is encrypted.
    """

    def __init__(
        self,
        trees: TreeReader,
        old: bytes,
        new: bytes,
        bindings: BindingTable,
        actor: SiteActor,
        chunks: PlainChunks | None,
        check_rollback: RollbackCheck = assume_rollback,
    ) -> None:
        self._check_rollback = check_rollback
        self._is_rolled_back: bool | None = None  # None until it is needed
        self._trees = trees
        self._roots = old, new
        self._volume = trees.open(new)
        self._txn = trees.transaction(new)
        self._namespace = Namespace(trees.salt)
        self._bindings = bindings
        self._actor = actor
        self._chunks = chunks
        self._scratch = scratch = Scratch()
        # The inodes that may have changed, with names that they may have besides the bound ones.
        # A name maps to True if it needs no lookup, because the difference shows it.
        self._suspects = ScratchMap[int, dict[LocalName, bool]](scratch)
        self._new_extents = ScratchSet[int](scratch)
        self._directories = ScratchMap[int, FileId](scratch)
        self._directories[ROOT_INO] = ROOT_ID
        self._directory_inos = ScratchMap[FileId, int](scratch)
        self._removed_names = ScratchSorter[Location](scratch)

    async def run(self, before: SharedState, merger: StateMerger) -> None:
        """Add the changes to `merger`, which begins with `before`, and update the bindings."""
        await self._find_suspects()
        await self._update_bindings(merger)
        for ino in self._suspects:
            await self._capture(ino, merger)
        if self._removed_names and await before.has_conflicts():
            for file_id in await chosen_files(before, merger.state, self._removed_names):
                if ino := await self._bindings.ino_of(file_id):
                    await self._capture(ino, merger, chosen=True)

    async def _update_bindings(self, merger: StateMerger) -> None:
        """Account for the differences that no local program has made."""
        if old := self._roots[0]:  # A clone or backup may begin with another volume's receipts.
            for ino in await receipts_between(self._trees.open(old), self._volume):
                await self._accept_receipt(ino, merger)
        else:  # Without bindings, the volume shows nothing of what the shared state may have.
            async for key, _ in merger.state.tree.scan(FAMILY_KEYS):
                merger.changed.add(key[len(FAMILY_KEYS) :])

    async def directory(self, file_id: FileId) -> FileFamily:
        """A directory as the volume has it, for `StateMerger`."""
        ino = self._directory_inos.get(file_id) or await self._bindings.ino_of(file_id)
        seen = await self._observe(ino, await self._bindings.of_inode(ino))
        if seen is None:
            return FileFamily.decode(None)
        # The dot is a placeholder. The merger gives new dots to the facts that it reuses.
        facts = await self._facts(seen, None, (b"", 0))
        file = SharedFile(None, frozenset(facts.values()))
        return FileFamily(DIR, seen.inode.btime, {ORIGINAL: file})

    async def _find_suspects(self) -> None:
        async for key, old, new in self._trees.differences(*self._roots):
            ino, kind, _ = items.split_key(key)
            if ino in (items.ADMIN_INO, items.REGISTRY_INO):
                continue
            self._suspect(ino, ())
            if kind == items.EXTENT:
                self._new_extents.add(ino)
            elif kind == items.ENTRY:
                for value in filter(None, (old, new)):
                    for name, child, _ in items.decode_entries(value):
                        self._suspect(child, [(ino, name)], present=value == new)

    def _suspect(self, ino: int, names: Iterable[LocalName], *, present: bool = False) -> None:
        known = self._suspects.get(ino) or {}
        for name in names:
            known[name] = present or known.get(name, False)
        self._suspects[ino] = known

    async def _accept_receipt(self, ino: int, merger: StateMerger) -> None:
        """Replace an inode's binding by its receipt, so that applied changes are not captured."""
        bindings = self._bindings
        old = await bindings.of_inode(ino)
        new = await read_receipt(self._volume, ino)
        if old and new and old.dataver > new.dataver:  # the late commit of a killed worker
            new = new._replace(dataver=old.dataver, version=old.version)
        if old and new is None and (inode := await self._captured_inode(ino)):
            await record_removal(bindings.tree, old, inode)
        displaced = None
        if new is not None and (old is None or old.file_id != new.file_id):
            displaced = await bindings.of_file(new.file_id)
            await bindings.replace(displaced, None)
            if new.kind == DIR:  # Its entries may be in the inode that it had before.
                async for child in merger.state.children(new.file_id):
                    merger.changed.add(child[:FAMILY_SIZE])
        await bindings.replace(old, new)
        self._new_extents.discard(ino)
        for binding in filter(None, (old, new, displaced)):
            self._suspect(binding.ino, binding.names)
            merger.changed.add(binding.file_id[:FAMILY_SIZE])

    async def _captured_inode(self, ino: int) -> Inode | None:
        captured = self._trees.transaction(self._roots[0])
        return await self._trees.run(partial(linked_inode, captured, ino))

    async def _observe(self, ino: int, binding: InodeBinding | None) -> _Observed | None:
        """The inode in the new checkpoint, or None if it is deleted or an orphan."""
        names = dict.fromkeys(binding.names if binding else (), False)
        names |= self._suspects.get(ino) or {}
        return await self._trees.run(partial(self._read, ino, names))

    def _read(self, ino: int, names: dict[LocalName, bool]) -> _Observed | None:
        txn = self._txn
        values = {}
        if (inode := linked_inode(txn, ino)) is None:
            return None
        for name in sorted(names):
            if names[name] or ((entry := self._namespace.find(txn, *name)) and entry[1] == ino):
                values[name_aspect(name)] = b""
        if not values and ino != ROOT_INO:
            raise Corrupt(f"inode {ino} has no name: repair the volume with `dfs fsck --repair`")
        target = get_target(txn, ino) if inode.kind == LNK else b""
        values |= read_attributes(txn, ino, inode)
        if sum(FACT_OVERHEAD + len(key) + len(value) for key, value in values.items()) > MAX_FACTS:
            name_shown = os.fsdecode(next((name for _, name in local_names(values)), b"/"))
            raise InvalidArgument(
                f"{name_shown!r} (inode {ino}) has over {human_size(MAX_FACTS)} of hard links and"
                " extended attributes, which stops replication at this site: remove some"
            )
        return _Observed(inode, values, target)

    async def _capture(self, ino: int, merger: StateMerger, *, chosen: bool = False) -> None:
        """Record the changes of an inode. The names of a `chosen` file count as given anew."""
        stored = await self._bindings.of_inode(ino)
        if (seen := await self._observe(ino, stored)) is None:
            if stored is not None:
                self._actor.new_dot()  # The vector then shows which sites know of the deletion.
                await self._record(stored, None, {}, merger)
                await self._bindings.replace(stored, None)
            return
        new = old = stored or await self._first_binding(ino, seen.inode)
        changed = old.changed_aspects(seen.values)
        names = {key for key in seen.values if key[:1] == NAME}
        if chosen:
            changed |= await self._current_names(old, merger.state)
        written = not chosen and await self._was_written(old, seen.inode)
        # No site can delete a new file without having seen its only name.
        if old.kind != DIR and changed & names and (stored or len(names) > 1):
            seen.values[KEPT] = b""
            # If a deletion has already been merged, the version's shared extents are gone.
            written = written or await merger.state.find(old.file_id) is None
        if written or KEPT in seen.values:  # A new version needs no earlier KEPT fact.
            changed.add(KEPT)
        if changed:
            # The MODE fact of a set-ID file names its owner and version, so it is renewed too.
            changed |= {MODE} if _is_privileged(seen.inode) else set()
            dot = self._dot_for(seen.inode)
            version = _new_version(old, seen, dot) if written else old.version
            facts = await self._facts(seen, version, dot)
            aspects = {key: aspect for key, aspect in old.aspects.items() if key not in changed}
            for key in changed & facts.keys():
                aspects[key] = fingerprint(seen.values[key]), ((facts[key].field, dot),)
            if written:
                aspects[MTIME] = facts.pop(MTIME).value, ()
            new = old._replace(dataver=seen.inode.dataver, version=version, aspects=aspects)
            await self._record(old, new, facts, merger)
        await self._bindings.replace(stored, new)

    def _dot_for(self, inode: Inode) -> Dot:
        """Identify the changes of an inode."""
        return self._actor.new_dot()

    async def _current_names(self, binding: InodeBinding, state: SharedState) -> set[bytes]:
        """The aspects of those names that no other site has removed meanwhile."""
        shared = {*(await state.file(binding.file_id)).locations}
        return {
            name_aspect((parent, name))
            for parent, name in binding.names
            if (await self._directory_id(parent), name) in shared
        }

    async def _was_written(self, old: InodeBinding, inode: Inode) -> bool:
        """Whether the inode's content needs a new version."""
        if old.version is None:
            return inode.kind != DIR
        if (inode.dataver, inode.size) != (old.dataver, old.version.size):
            return True
        if old.ino not in self._new_extents or not old.differs(MTIME, pack(inode.mtime)):
            return False
        # The file was compacted and touched, or else its `dataver` repeats after a rollback.
        # Encrypted content cannot be compared, so it would differ after every rewrite.
        if self._chunks is None and not await self._may_be_rolled_back():
            return False
        return await self._content_differs(old.ino, inode.size)

    async def _may_be_rolled_back(self) -> bool:
        if self._is_rolled_back is None:
            self._is_rolled_back = await self._check_rollback()
        return self._is_rolled_back

    async def _content_differs(self, ino: int, size: int) -> bool:
        group = items.group(ino, items.EXTENT)
        before, now = (StoredContent(self._trees.open(root), group) for root in self._roots)
        return not await before.equals(now, size, self._chunks)

    async def _record(
        self,
        old: InodeBinding,
        new: InodeBinding | None,
        facts: dict[bytes, Fact],
        merger: StateMerger,
    ) -> None:
        """Make the change from `old` to `new` in the shared state; None is a deletion."""
        family_id = old.file_id[:FAMILY_SIZE]
        copy = old.file_id[FAMILY_SIZE:]
        family = await merger.state.family(family_id)
        arriving = FileFamily(old.kind, old.btime, {})
        joined = JoinedFamily.of(family if family.members else arriving)
        before = {key for _, keys in old.aspects.values() for key in keys}
        after = {key for _, keys in new.aspects.values() for key in keys} if new else set()
        replaced = before - after
        for field in {field for field, _ in replaced if field[:1] == NAME}:
            self._removed_names.add(location_of(field))
        joined.facts[copy] = {f for f in joined.facts[copy] if (f.field, f.dot) not in replaced}
        joined.facts[copy] |= {f for f in facts.values() if (f.field, f.dot) in after}
        version = new and new.version
        if version != old.version:
            joined.versions = {v: at for v, at in joined.versions.items() if v != old.version}
            joined.versions |= {version: copy} if version else {}
        if new is not None:
            arriving.members[copy] = SharedFile(version, frozenset(facts.values()))
        content = StoredContent(self._volume, items.group(old.ino, items.EXTENT))
        await merger.add(family_id, joined, family, arriving, lambda _: content)
        merger.changed.add(family_id)

    async def _facts(
        self, seen: _Observed, version: ContentVersion | None, dot: Dot
    ) -> dict[bytes, Fact]:
        """A fact for each aspect."""
        facts = {
            key: Fact(mtime_field(version) if key == MTIME else key, seen.inode.ctime, value, dot)
            for key, value in seen.values.items()
            if key[:1] != NAME
        }
        if version is not None and _is_privileged(seen.inode):
            mode = *unpack(seen.values[MODE]), seen.values[OWNER], version.dot
            facts[MODE] = facts[MODE]._replace(value=pack(mode))
        for parent, name in local_names(seen.values):
            field = name_field((await self._directory_id(parent), name))
            facts[name_aspect((parent, name))] = Fact(field, 0, b"", dot)
        return facts

    async def _directory_id(self, ino: int) -> FileId:
        if (file_id := self._directories.get(ino)) is None:
            binding = await self._bindings.of_inode(ino)
            file_id = binding.file_id if binding else self._actor.new_file_id()
            self._directories[ino], self._directory_inos[file_id] = file_id, ino
        return file_id

    async def _first_binding(self, ino: int, inode: Inode) -> InodeBinding:
        """The binding against which an inode is compared when it is captured for the first time."""
        if ino == ROOT_INO:  # A new site's root must not override the attributes at other sites.
            untouched = {MODE: (0o755, None), OWNER: (0, 0), MTIME: inode.btime}
            return InodeBinding(
                ino, ROOT_ID, DIR, 0, 0, None, {k: (pack(v), ()) for k, v in untouched.items()}
            )
        file_id = await self._directory_id(ino) if inode.kind == DIR else self._actor.new_file_id()
        return InodeBinding(ino, file_id, inode.kind, inode.btime, 0, None, {})


class RenewingCapture(LocalCapture):
    """A capture that only makes new versions. Both of its checkpoints are the captured one."""

    async def renew(self, inos: Iterable[int], merger: StateMerger) -> None:
        """Record the content of these inodes again."""
        for ino in inos:
            await self._capture(ino, merger)

    async def _was_written(self, old: InodeBinding, inode: Inode) -> bool:
        return True


def _is_privileged(inode: Inode) -> bool:
    return inode.kind == REG and bool(inode.mode & SET_ID)


def _new_version(old: InodeBinding, seen: _Observed, dot: Dot) -> ContentVersion:
    inode = seen.inode
    copy = old.file_id[FAMILY_SIZE:]
    # All later versions inherit the rank, so it must be no future date. The counter is a time.
    rank = min(inode.mtime, inode.ctime, dot[1] + CLOCK_SLACK)
    if old.version is not None:
        rank = max(rank, old.version.rank + 1)
    return ContentVersion(rank, dot, copy, inode.size, inode.mtime, seen.target, inode.rdev)
