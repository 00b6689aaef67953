"""Finds the families that the volume does not show yet, and updates the bindings of the others.

Nothing here changes the volume, so a change that only affects dots or IDs costs no mount its lease.

A *family* is a file with its conflict copies (`records.py`). The volume *shows* it if its inodes
match its members in content, names and attributes, according to their bindings (`bindings.py`).
Otherwise the family is *pending*.
"""

from collections.abc import AsyncIterator, Container, Mapping

from dfs.geo.merge.bindings import Aspect, BindingTable, InodeBinding, fingerprint, wanted_aspects
from dfs.geo.merge.records import (
    ABSORBED,
    FAMILY_SIZE,
    MTIME,
    NAME,
    ORIGINAL,
    ROOT_ID,
    XATTR,
    FileFamily,
    FileId,
    SharedFile,
)
from dfs.geo.merge.state import SharedState
from dfs.system.scratch import Scratch, ScratchSet, ScratchSorter
from dfs.volume.items import DIR


async def settle_families(
    state: SharedState, bindings: BindingTable, changed: ScratchSet[bytes]
) -> None:
    """Bring `BindingTable.pending` up to date after changes of these families.

    The families that were pending are added to `changed`.
    """
    with Scratch() as scratch:
        was_pending = ScratchSet[bytes](scratch)
        flipped = ScratchSorter[tuple[bytes, bool]](scratch)
        async for family_id in bindings.each_pending():
            was_pending.add(family_id)
            changed.add(family_id)
        for family_id in changed:
            await _rebind(state, bindings, family_id)
        for family_id in changed:
            pending = not await _is_shown(state, bindings, family_id)
            if pending != (family_id in was_pending):
                flipped.add((family_id, pending))
        for family_id, pending in flipped:
            await bindings.set_pending(family_id, pending)


async def unapplied_families(
    state: SharedState, bindings: BindingTable, ignored: Container[FileId] = ()
) -> AsyncIterator[bytes]:
    """Yield the pending families of which the volume lacks more than an mtime.

    A directory that is busy at two sites never gets the other's mtime, and loses nothing by that.
    """
    async for family_id in bindings.each_pending():
        family = await shown_family(state, family_id)
        bound = [b for b in await bindings.of_family(family_id) if b.file_id not in ignored]
        is_applied = len(bound) == sum(family_id + copy not in ignored for copy in family.members)
        for binding in bound:
            file = family.members.get(binding.file_id[FAMILY_SIZE:])
            wanted = await _wanted(bindings, binding, file)
            is_applied &= wanted is not None and _differing(binding, wanted) <= {MTIME}
        if not is_applied:
            yield family_id


async def shown_family(state: SharedState, family_id: bytes) -> FileFamily:
    """A family as the volume should show it. The root exists even without a record."""
    family = await state.family(family_id)
    if not family.members and family_id == ROOT_ID[:FAMILY_SIZE]:
        return FileFamily(DIR, 0, {ORIGINAL: SharedFile(None, frozenset())})
    return family


async def _rebind(state: SharedState, bindings: BindingTable, family_id: bytes) -> None:
    """Let inodes follow their content to a conflict copy or into a union.

    A program that has such an inode open goes on with its own data, and writes into no orphan.
    """
    family = await state.family(family_id)
    for copy, file in sorted(family.members.items(), reverse=True):
        absorbed = sorted(fact.field[1:] for fact in file.facts if fact.field[:1] == ABSORBED)
        if (copy == ORIGINAL and not absorbed) or await bindings.ino_of(family_id + copy):
            continue
        successors = [b for b in await bindings.of_family(family_id) if b.version == file.version]
        gone = [file_id for file_id in absorbed if await state.find(file_id) is None]
        successors += [binding for file_id in gone if (binding := await bindings.of_file(file_id))]
        if successors:
            moved = successors[0]._replace(file_id=family_id + copy, btime=family.btime)
            await bindings.replace(successors[0], moved)


async def _is_shown(state: SharedState, bindings: BindingTable, family_id: bytes) -> bool:
    family = await shown_family(state, family_id)
    bound = await bindings.of_family(family_id)
    # This is a list because `_adopt` must update every binding, even after one has failed.
    shown = [
        await _adopt(bindings, binding, family.members.get(binding.file_id[FAMILY_SIZE:]))
        for binding in bound
    ]
    return all(shown) and len(shown) == len(family.members)


async def _adopt(bindings: BindingTable, binding: InodeBinding, file: SharedFile | None) -> bool:
    """If an inode already looks like the shared file, bind it to that file's facts."""
    wanted = await _wanted(bindings, binding, file)
    if wanted is None or _differing(binding, wanted):
        return False
    aspects = {key: (fingerprint(value), facts) for key, (value, facts) in wanted.items()}
    await bindings.replace(binding, binding._replace(aspects=binding.aspects | aspects))
    return True


async def _wanted(
    bindings: BindingTable, binding: InodeBinding, file: SharedFile | None
) -> dict[bytes, Aspect] | None:
    """The aspects that an inode should have, or None if it needs another update in any case."""
    if file is None or file.version != binding.version:
        return None
    if binding.lacks_keeps(file):  # Only a transaction can tell that the inode still exists.
        return None
    inos = {parent: await bindings.ino_of(parent) for parent, _ in file.locations}
    return wanted_aspects(binding.kind, file, inos)


def _differing(binding: InodeBinding, wanted: Mapping[bytes, Aspect]) -> set[bytes]:
    surplus = {key for key in binding.aspects if key[:1] in (NAME, XATTR) and key not in wanted}
    return surplus | {key for key, (value, _) in wanted.items() if binding.differs(key, value)}
