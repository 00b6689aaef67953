"""Brings the volume up to the shared state: orders the updates, and commits them in batches.

`records.py` defines the shared state and its families, `bindings.py` the bindings, and
`receipts.py` turns and receipts. A family is *pending* while the volume may lack some of its
changes. An *orphan* is an inode without a name.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from enum import IntEnum, auto
from functools import partial
from itertools import islice
from typing import NamedTuple, Protocol

from dfs.base.ids import ROOT_INO
from dfs.client.posix.attributes import get_inode
from dfs.errors import Busy, Corrupt
from dfs.geo.merge import editor
from dfs.geo.merge.arriving import ArrivingChunks, ArrivingExtents
from dfs.geo.merge.bindings import BindingTable, InodeBinding, read_attributes
from dfs.geo.merge.content import AwaitedCheck, StoredContent
from dfs.geo.merge.editor import EditContext, FileUpdate, NewContent, VolumeEditor
from dfs.geo.merge.exposure import HeldDirectories, SearchGuard
from dfs.geo.merge.local_layout import LocalLayout
from dfs.geo.merge.receipts import TURN_KEY, ApplyTurn, write_receipt
from dfs.geo.merge.records import (
    FAMILY_SIZE,
    MODE,
    OWNER,
    ROOT_ID,
    FileId,
    Location,
    SharedFile,
    VersionVector,
)
from dfs.geo.merge.settle import shown_family
from dfs.geo.merge.state import SharedState
from dfs.geo.merge.successors import successors
from dfs.geo.policy import NEWEST, ConflictPolicy
from dfs.system.scratch import Scratch, ScratchMap, ScratchSorter
from dfs.volume import items
from dfs.volume.commitsize import EFFECT_OVERHEAD, TooLarge
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.trees.tree import EMPTY
from dfs.volume.view import Txn

BATCH = 256  # updates in one transaction
_UNCHANGED = NewContent({}, 0)
_TOO_LARGE = (
    "has more hard links or extended attributes than one commit can hold: remove some at the site"
    " that made them"
)
_UNREADABLE = (
    "is not updated, because this cluster has lost data of its new version. It is fetched again;"
    " if this error stays, restore or delete the file at the site that wrote it"
)


class Contended(Busy):
    """A transaction conflicts with the work of local programs. It had no effect."""


class LiveVolume(Protocol):
    """The volume that local programs use."""

    @property
    def chunks(self) -> ArrivingChunks:
        """The chunks of its cluster."""
        ...

    async def transact[T](self, op: Callable[[Txn, EditContext], T]) -> T:
        """Commit an operation. Raises `Contended`, and the errors of `Session.transact`."""
        ...

    async def overwrite[T](self, inos: Collection[int], op: Callable[[Txn, EditContext], T]) -> T:
        """`transact` after the mounts' buffered writes to these files, or raise `Contended`."""
        ...

    def hold_open(self, ino: int) -> None:
        """Keep an orphan from being purged until the end of the turn."""
        ...


class _Phase(IntEnum):
    DIRECTORIES = auto()  # from the top down
    FILES = auto()
    DELETED_FILES = auto()
    DELETED_DIRECTORIES = auto()  # from the bottom up
    KEPT_FILES = auto()  # Programs see that a file was chosen only when its rivals are gone.
    DIRECTORY_TIMES = auto()


class _Step(NamedTuple):
    """The work on one file. Steps run in their sort order, so a negative depth runs bottom-up."""

    phase: _Phase
    depth: int
    file_id: FileId


class ChangeApplier:
    """One turn of applying the pending families to the volume, whose last capture is `captured`.

    If local programs keep conflicting with a transaction, it is halved until only their files wait
    for the next cycle. If more extents of a file change than a transaction holds, all its extents
    are written to an orphan, which then replaces the file as a rename would.

    A mount may have buffered writes to a file that is about to be updated. The update then waits
    for them (`dfs.geo.local_writes`).
    """

    def __init__(
        self,
        state: SharedState,
        bindings: BindingTable,
        captured: bytes,
        volume: LiveVolume,
        token: bytes,
        policy: ConflictPolicy,
        earlier: bytes = EMPTY,
        is_awaited: AwaitedCheck | None = None,
    ) -> None:
        """`earlier` is the root of the shared state before this cycle's merges, if it is known."""
        self.problems: list[str] = []
        self._state = state
        self._bindings = bindings
        self._trees = trees = state.tree.reader
        self._earlier = SharedState(trees.open(earlier))
        self._captured = trees.transaction(captured)
        self._namespace = editor.merge_namespace(trees.salt)
        self._volume = volume
        self._token = token
        self._policy = policy
        self._turn = ApplyTurn()
        self._seen = VersionVector()
        self._scratch = scratch = Scratch()
        self._receipts = ScratchMap[int, bytes](scratch)  # of this turn; empty for a removed inode
        self._is_awaited = is_awaited
        self._awaited = ScratchMap[FileId, bool](scratch)  # It must not change within a turn.
        self._held_directories = HeldDirectories(state, bindings, scratch)
        self._new_inos = ScratchMap[FileId, int](scratch)

    async def run(self) -> None:
        """Apply what local changes allow, and remove the receipts of the last turn."""
        self._turn = ApplyTurn.decode(await self._trees.run(lambda: self._captured.get(TURN_KEY)))
        self._seen = await self._state.vector()
        await self._hold_directories()
        steps = await self._plan()
        if not steps:  # Even an empty transaction begins a turn, and so removes the receipts.
            await self._transact(lambda _txn, _ctx: None)
        left = iter(steps)
        while batch := list(islice(left, BATCH)):
            await self._apply(batch)
            self._volume.chunks.end_batch()

    async def _plan(self) -> ScratchSorter[_Step]:
        async def shared_parent(directory: FileId) -> FileId:
            return (await self._state.file(directory)).locations[0][0]

        async def local_parent(ino: int) -> int:
            return (await self._trees.run(partial(get_inode, self._captured, ino))).parent

        steps = ScratchSorter[_Step](self._scratch)
        shared_depths = ScratchMap[FileId, int](self._scratch)
        local_depths = ScratchMap[int, int](self._scratch)
        shared_depths[ROOT_ID] = local_depths[ROOT_INO] = 0
        async for family_id in self._bindings.each_pending():
            family = await shown_family(self._state, family_id)
            for copy, file in family.members.items():
                file_id = family_id + copy
                if family.kind == DIR:
                    depth = await _depth(file_id, shared_parent, shared_depths)
                    steps.add(_Step(_Phase.DIRECTORIES, depth, file_id))
                    steps.add(_Step(_Phase.DIRECTORY_TIMES, 0, file_id))
                elif file.keeps and await self._stays_in_place(file_id, file):
                    steps.add(_Step(_Phase.KEPT_FILES, 0, file_id))
                else:
                    steps.add(_Step(_Phase.FILES, 0, file_id))
            for binding in await self._bindings.of_family(family_id):
                if binding.file_id[FAMILY_SIZE:] in family.members:
                    continue
                if binding.kind == DIR:
                    depth = await _depth(binding.ino, local_parent, local_depths)
                    steps.add(_Step(_Phase.DELETED_DIRECTORIES, -depth, binding.file_id))
                else:
                    steps.add(_Step(_Phase.DELETED_FILES, 0, binding.file_id))
        return steps

    async def _stays_in_place(self, file_id: FileId, file: SharedFile) -> bool:
        """Whether the file's binding already has its version and exactly its names."""
        binding = await self._bindings.of_file(file_id)
        names = [(await self._bindings.ino_of(parent), name) for parent, name in file.locations]
        return bool(binding and binding.version == file.version and binding.names == sorted(names))

    async def _apply(self, steps: Sequence[_Step]) -> None:
        """Commit the steps, in as few transactions as their size and contention allow."""
        while steps:
            # The key is (file ID, `FileUpdate.sets_mtime`). A directory has two updates, because it
            # gets its mtime only after its entries.
            updates: dict[tuple[FileId, bool], FileUpdate] = {}
            bindings: dict[FileId, InodeBinding] = {}
            taken = size = 0
            while taken < len(steps) and size < editor.MAX_EXTENT_BYTES:
                size += await self._prepare(steps[taken], updates, bindings)
                taken += 1
            batch = steps[:taken]
            steps = steps[taken:]
            if not updates:
                continue
            try:
                await self._commit([*updates.values()], bindings)
            except (Contended, TooLarge) as e:
                if taken > 1:
                    await self._apply(batch[: taken // 2])
                    await self._apply(batch[taken // 2 :])
                elif isinstance(e, TooLarge):
                    await self._report(batch[0].file_id, _TOO_LARGE)

    async def _report(self, file_id: FileId, problem: str) -> None:
        file = await self._state.find(file_id)
        path = await self._path(file.locations[0]) if file and file.locations else b"/"
        self.problems.append(f"{path.decode(errors='replace')} {problem}")

    async def _path(self, at: Location) -> bytes:
        return b"/".join([b"", *await self._state.path(at[0]), at[1]])

    async def _prepare(
        self,
        step: _Step,
        updates: dict[tuple[FileId, bool], FileUpdate],
        bindings: dict[FileId, InodeBinding],
    ) -> int:
        """Add a step to a batch, and return the bytes of its extents.

        A file that it displaces joins the batch, so that replacing a file by a rename is atomic.
        """
        if await self._must_wait(step.file_id, with_occupants=True):
            return 0
        size = 0
        sets_mtime = step.phase != _Phase.DIRECTORIES
        todo = [step.file_id]
        for file_id in todo:
            key = file_id, sets_mtime or file_id != step.file_id
            if key in updates and file_id != step.file_id:
                continue
            binding = await self._load(file_id, bindings)
            update = updates.pop(key, None) or await self._update(binding, *key)
            if update is None:
                await self._report(file_id, _UNREADABLE)
                continue
            updates[key] = update
            for extents in (update.content.extents, update.content.replaced or {}):
                size += sum(map(_weight, extents.values()))
            for parent, name in update.file.locations if update.file else ():
                other = await self._occupant(await self._load(parent, bindings), name)
                if other is not None and other.file_id != file_id:
                    bindings[other.file_id] = other
                    if other.kind != DIR and file_id == step.file_id:
                        todo.append(other.file_id)
        return size

    async def _hold_directories(self) -> None:
        def guard_of(ino: int) -> SearchGuard:
            values = read_attributes(self._captured, ino, get_inode(self._captured, ino))
            return SearchGuard.of(values[MODE], values[OWNER])

        async def local_guard(ino: int) -> SearchGuard:
            return await self._trees.run(partial(guard_of, ino))

        if self._is_awaited is not None:
            await self._held_directories.find(local_guard, self.is_held_back)

    async def is_held_back(self, file_id: FileId) -> bool:
        """Whether an awaited version keeps this turn from updating a file."""
        return await self._must_wait(file_id, with_occupants=True)

    async def _must_wait(self, file_id: FileId, *, with_occupants: bool) -> bool:
        """Whether a file is awaited, or would leave a path vacant for one that is."""
        if self._is_awaited is None:
            return False
        if await self._held_directories.hold_up(file_id) or await self._lacks_chunks(file_id):
            return True
        bound = await self._bindings.of_file(file_id)
        for successor in await successors(self._state, self._bindings, bound) if bound else ():
            if await self._lacks_chunks(successor):
                return True
        file = await self._state.find(file_id) if with_occupants else None
        for directory, name in file.locations if file else ():
            other = await self._occupant(await self._bindings.of_file(directory), name)
            if other and await self._must_wait(other.file_id, with_occupants=False):
                return True
        return False

    async def _lacks_chunks(self, file_id: FileId) -> bool:
        if (known := self._awaited.get(file_id)) is None:
            file = await self._state.find(file_id)
            bound = await self._bindings.of_file(file_id)
            known = False
            if self._is_awaited and file and file.version != (bound and bound.version):
                known = await self._is_awaited(self._state.content(file_id))
            self._awaited[file_id] = known
        return known

    async def _load(
        self, file_id: FileId, bindings: dict[FileId, InodeBinding]
    ) -> InodeBinding | None:
        """Return the binding of a file, if it has one, and add it to the batch's `bindings`."""
        if file_id not in bindings:
            ino = self._new_inos.get(file_id) or await self._bindings.ino_of(file_id)
            if ino and (binding := await self._binding(ino)):
                bindings[file_id] = binding
        return bindings.get(file_id)

    async def _binding(self, ino: int) -> InodeBinding | None:
        """The binding of an inode, including the changes that this turn has committed."""
        if (value := self._receipts.get(ino)) is None:
            return await self._bindings.of_inode(ino)
        return InodeBinding.decode(ino, value) if value else None

    async def _occupant(self, parent: InodeBinding | None, name: bytes) -> InodeBinding | None:
        """The binding of the inode that had this name at the last capture."""
        if parent is None:
            return None
        find = partial(self._namespace.find, self._captured, parent.ino, name)
        entry = await self._trees.run(find)
        return entry and await self._binding(entry[1])

    async def _update(
        self, bound: InodeBinding | None, file_id: FileId, final: bool
    ) -> FileUpdate | None:
        """The update of a file, or None if its new content cannot be read."""
        family = await shown_family(self._state, file_id[:FAMILY_SIZE])
        file = family.members.get(file_id[FAMILY_SIZE:])
        content = _UNCHANGED
        if (
            family.kind == REG
            and file
            and file.version
            and file.version != (bound and bound.version)
        ):
            inos = [each.ino for each in await self._bindings.of_family(file_id[:FAMILY_SIZE])]
            arriving = ArrivingExtents(self._volume.chunks, self._trees, self._captured, inos)
            # A program that has the loser of a conflict open must not write into the winner.
            shown = bound and bound.version
            lost = bool(shown and not file.continues(shown, self._seen[shown.dot[0]][1]))
            difference = None
            if bound and not lost:
                difference = await self._difference(bound, file_id, file.version.size, arriving)
            content = difference or await self._content(
                file_id, file.version.size, family.btime, arriving
            )
            if not await arriving.are_readable():
                return None
            content = content._replace(
                needs_new_inode=lost or bool(content.orphan), originals=arriving.originals
            )
        path = b""
        if file and content.needs_new_inode:
            path = await self._path(file.locations[0])
        elif bound and not file and self._policy.rules:
            path = await self._path_lost_to_newer(bound)
        return FileUpdate(file_id, family.kind, family.btime, file, content, final, path)

    async def _path_lost_to_newer(self, bound: InodeBinding) -> bytes:
        """A path under `newest` that another file takes from a deleted one, or b""."""
        for ino, name in bound.names:
            parent = await self._binding(ino)
            if parent and await self._state.files_at(at := (parent.file_id, name)):
                path = await self._path(at)
                if self._policy.action_for(path) == NEWEST:
                    return path
        return b""

    async def _difference(
        self, bound: InodeBinding, file_id: FileId, file_size: int, arriving: ArrivingExtents
    ) -> NewContent | None:
        """How a file's extents differ from the captured ones, if a transaction can hold that."""
        added: dict[bytes, bytes] = {}
        replaced: dict[bytes, bytes] = {}
        size = data_bytes = 0

        async def note(offset: bytes, old: bytes | None, new: bytes | None) -> None:
            nonlocal size, data_bytes
            data_bytes += items.decode_extent(new)[0] if new else 0
            if new and old != new:
                new = await arriving.translate(offset, new)
            if old != new and size <= editor.MAX_EXTENT_BYTES:
                size += _weight(max(old or b"", new or b"", key=len))
                added.update({offset: new} if new else {})
                replaced.update({offset: old} if old else {})

        captured = self._trees.open(self._captured.view.root)
        own = StoredContent(captured, items.group(bound.ino, items.EXTENT))
        layout = LocalLayout(self._state, self._earlier, file_id, bound.version)
        await layout.compare(own, file_size, note)
        return (
            None if size > editor.MAX_EXTENT_BYTES else NewContent(added, data_bytes, 0, replaced)
        )

    async def _content(
        self, file_id: FileId, file_size: int, btime: int, arriving: ArrivingExtents
    ) -> NewContent:
        """Read a file's extents. If a transaction cannot hold them, write them to an orphan."""
        tree, prefix = self._state.content(file_id)
        extents: dict[bytes, bytes] = {}
        size = data_bytes = orphan = 0

        def stage(txn: Txn, ctx: EditContext) -> int:
            if ino := orphan:
                get_inode(txn, ino)  # It is purged if the session was lost.
            else:
                self._volume.hold_open(ino := ctx.new_ino())
                inode = Inode(
                    REG, 0, size=file_size, nlink=0, atime=ctx.now, btime=btime, dataver=1
                )
                txn.put(items.inode_key(ino), inode.encode())
                txn.put(items.orphan_key(ino), items.ORPHAN_VALUE)
                self._namespace.charge(txn, file_size, 1)
            for offset, value in extents.items():
                txn.put(items.group(ino, items.EXTENT) + offset, value)
            return ino

        async for key, value in tree.scan(prefix):
            if size > editor.MAX_EXTENT_BYTES:
                orphan = await self._transact(stage)
                extents = {}
                size = 0
            extents[key[-8:]] = await arriving.translate(key[-8:], value)
            size += _weight(value)
            data_bytes += items.decode_extent(value)[0]
        if orphan:
            return NewContent({}, data_bytes, await self._transact(stage))
        return NewContent(extents, data_bytes)

    async def _commit(
        self, updates: list[FileUpdate], bindings: dict[FileId, InodeBinding]
    ) -> None:
        def edit(txn: Txn, ctx: EditContext) -> dict[int, InodeBinding | None]:
            volume = VolumeEditor(txn, bindings, ctx)
            for update in updates:
                volume.apply(update)
            for ino, binding in volume.receipts.items():
                write_receipt(txn, ino, binding)
            return volume.receipts

        bound = ((bindings[u.file_id], u.file) for u in updates if u.file_id in bindings)
        outdated = {b.ino for b, f in bound if b.kind == REG and b.version != (f and f.version)}
        for ino, binding in (await self._transact(edit, sorted(outdated))).items():
            self._receipts[ino] = binding.encode() if binding else b""
            if binding is not None:
                self._new_inos[binding.file_id] = ino

    async def _transact[T](
        self, op: Callable[[Txn, EditContext], T], overwritten: Collection[int] = ()
    ) -> T:
        def in_turn(txn: Txn, ctx: EditContext) -> tuple[ApplyTurn, T]:
            return self._turn.advance(txn, self._token), op(txn, ctx)

        if overwritten:
            self._turn, result = await self._volume.overwrite(overwritten, in_turn)
        else:
            self._turn, result = await self._volume.transact(in_turn)
        return result


async def _depth[Key: (int, bytes)](
    directory: Key, parent_of: Callable[[Key], Awaitable[Key]], known: ScratchMap[Key, int]
) -> int:
    """The number of a directory's ancestors. `known` caches depths, and must contain the root."""
    below: dict[Key, None] = {}
    while (depth := known.get(directory)) is None:
        if directory in below:
            raise Corrupt(f"directory {directory!r} is its own ancestor: run `dfs fsck`")
        below[directory] = None
        directory = await parent_of(directory)
    for each in reversed(below):
        known[each] = depth = depth + 1
    return depth


def _weight(extent: bytes) -> int:
    """The bytes that an extent adds to a commit. Its key ends with an offset of 8 bytes."""
    return EFFECT_OVERHEAD + items.GROUP_SIZE + 8 + len(extent)
