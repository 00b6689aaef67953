"""Turns the effects of one commit into changes of paths that can be applied one after the other.

A lease holder commits the net result of many operations, so their order is lost. The changes are
therefore reported in an order of their own, in which each is valid after those before it:

1. Removals, by their old paths, children first.
2. Renames into directories that stayed in place, each after the one that frees its target.
3. Creations and the other renames, by their new paths, parents first.
4. Changes of contents and attributes.

A rename that does not fit, such as an exchange of two names, becomes a removal and a creation. The
order depends only on the volume's state, so a cursor can count the changes of an entry.
"""

import os
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from typing import NamedTuple

from dfs.client.history.tree_paths import Names
from dfs.client.history.versions import (
    ATTRIBUTES,
    CHANGED,
    CREATED,
    REMOVED,
    RENAMED,
    attributes_of,
    changes_of,
)
from dfs.client.watch.journal import JournalReader
from dfs.client.watch.temporary_names import looks_temporary
from dfs.client.watch.tree_state import NameHints, WatchedTree, records_in
from dfs.system.scheduling.pacing import Paced
from dfs.volume import effects, items
from dfs.volume.effects import Effect
from dfs.volume.fsck.inode_names import Link
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.overlay import Overlay


class WatchedChange(NamedTuple):
    """The change of a path, which is relative to the watched one."""

    what: str
    path: Names
    ino: int
    inode: Inode
    before: Names | None = None
    replaces: bool = False  # whether a rename has replaced a file


class _Name(NamedTuple):
    """A name below the watched path that exists on only one side of the commit."""

    stable: bool
    ino: int
    inode: Inode


_Side = dict[Names, _Name]


async def listing(tree: WatchedTree) -> AsyncGenerator[WatchedChange]:
    """Report the watched path and everything below it as created."""
    if tree.top and (inode := await tree.inode(tree.top)) is not None:
        yield WatchedChange(CREATED, (), tree.top, inode)
        async with aclosing(tree.below(tree.top, ())) as found:
            async for described in found:
                yield WatchedChange(CREATED, *described)


async def commit_changes(
    reader: JournalReader, hints: NameHints, path: Names, wanted: Sequence[Effect]
) -> AsyncGenerator[WatchedChange]:
    """Yield what the effects change at or below `path`. They are not applied to the view."""

    def stage() -> Overlay:
        staged = Overlay(reader.view.get)
        effects.apply(staged, wanted)
        return staged

    staged = await reader.read(stage, [e[1] for e in wanted if e[0] == effects.PATCH])
    old = WatchedTree(reader, hints, Overlay(reader.view.get))
    new = WatchedTree(reader, hints, staged)
    await old.resolve(path)
    await new.resolve(path)
    if old.top != new.top:
        if old.top and (inode := await old.inode(old.top)) is not None:
            successor = await new.inode(new.top) if new.top else None
            if successor is not None and DIR not in (inode.kind, successor.kind):
                yield WatchedChange(CHANGED, (), new.top, successor)
                return
            yield WatchedChange(REMOVED, (), old.top, inode)
        changes = listing(new)
    elif new.top:
        changes = _CommitComparison(old, new, staged, hints).changes()
    else:
        return
    async with aclosing(changes):
        async for change in changes:
            yield change


class _CommitComparison:
    """The changes below a path that leads to the same inode before and after the commit."""

    def __init__(
        self, old: WatchedTree, new: WatchedTree, staged: Overlay, hints: NameHints
    ) -> None:
        self._old = old
        self._new = new
        self._staged = staged
        self._hints = hints

    async def changes(self) -> AsyncGenerator[WatchedChange]:
        lost_links, new_links = await self._changed_links()
        lost = await _located(self._old, lost_links)
        gained = await _located(self._new, new_links)
        for path, name in gained.items():
            self._hints.add(name.ino, path[-1])
        early, late = _renames(lost, gained)
        sources = {*early.values(), *late.values()}
        replaced = set()
        for path in sorted(lost.keys() - sources, reverse=True):
            if path in gained and _is_stable_file(lost[path]) and _is_stable_file(gained[path]):
                replaced.add(path)  # Readers of the volume never see the path missing.
            else:
                yield WatchedChange(REMOVED, path, *lost[path][1:])
        for path, source in early.items():
            yield WatchedChange(RENAMED, path, *gained[path][1:], source, path in replaced)
        created = gained.keys() - early.keys() - late.keys()
        for path in sorted(created | late.keys()):
            _, ino, inode = gained[path]
            what = RENAMED if path in late else CHANGED if path in replaced else CREATED
            yield WatchedChange(what, path, ino, inode, late.get(path), path in replaced)
            if what == CREATED and inode.kind == DIR:  # It may have been moved here.
                async with aclosing(self._new.below(ino, path, new_links)) as found:
                    async for described in found:
                        yield WatchedChange(CREATED, *described)
        # The settler reports these as created, with the content that they have after the commit.
        created |= {
            path
            for path, source in (early | late).items()
            if gained[path].inode.kind == REG and _ends_upload(source, path)
        }
        async for what, ino, inode in Paced(await self._changed_inodes()):
            for path in await self._new.paths(ino, inode):
                if path not in created:
                    yield WatchedChange(what, path, ino, inode)

    async def _differences(self, kind: int) -> Iterator[tuple[int, bytes | None, bytes | None]]:
        """Return the inode number, old value and new value of the written items of one type."""
        keys = sorted(key for key in self._staged.items if key[8] == kind)
        inos = (items.split_key(key)[0] for key in keys)
        return zip(inos, await self._old.values(keys), await self._new.values(keys), strict=True)

    async def _changed_links(self) -> tuple[dict[Link, int], dict[Link, int]]:
        """Return the removed and the added names in the whole volume, with their inodes."""
        lost: dict[Link, int] = {}
        gained: dict[Link, int] = {}
        async for parent, before, after in Paced(await self._differences(items.ENTRY)):
            was = set(records_in(before))
            now = set(records_in(after))
            for tree, found, only in ((self._old, lost, was - now), (self._new, gained, now - was)):
                for name, ino, _ in only:
                    found[parent, name] = ino
                    tree.note_own_name(ino, name)
        return lost, gained

    async def _changed_inodes(self) -> list[tuple[str, int, Inode]]:
        written = (*self._staged.items, *self._staged.ranges)
        with_xattrs = {items.split_key(key)[0] for key in written if key[8] == items.XATTR}
        found = []
        async for ino, before, after in Paced(await self._differences(items.INODE)):
            if after is None or not (inode := Inode.decode(after)).nlink:
                self._hints.discard(ino)
            elif before is not None:
                old = Inode.decode(before)
                if inode.kind != DIR and CHANGED in changes_of(old, inode):
                    found.append((CHANGED, ino, inode))
                elif ino in with_xattrs or attributes_of(old) != attributes_of(inode):
                    found.append((ATTRIBUTES, ino, inode))
        return found


async def _located(tree: WatchedTree, links: dict[Link, int]) -> _Side:
    places = [
        (p, ino) async for link, ino in Paced(links.items()) if (p := await tree.place(*link))
    ]
    values = await tree.values([items.inode_key(ino) for _, ino in places])
    return {
        place.path: _Name(place.stable, ino, Inode.decode(value))
        for (place, ino), value in zip(places, values, strict=True)
        if value is not None
    }


def _ends_upload(source: Names, target: Names) -> bool:
    return looks_temporary(os.fsdecode(source[-1])) and not looks_temporary(os.fsdecode(target[-1]))


def _is_stable_file(name: _Name) -> bool:
    return name.stable and name.inode.kind != DIR


def _renames(lost: _Side, gained: _Side) -> tuple[dict[Names, Names], dict[Names, Names]]:
    """Return the renames of steps 2 and 3, each as target -> source. The first are in order."""
    sources: dict[int, list[Names]] = {}
    for path in sorted(lost):
        if lost[path].stable:
            sources.setdefault(lost[path].ino, []).append(path)
    waiting = {}
    late = {}
    for path in sorted(gained):
        if candidates := sources.get(gained[path].ino):
            if gained[path].stable:
                waiting[path] = candidates.pop()
            elif candidates[-1] not in gained:
                late[path] = candidates.pop()
    early = {}
    for free in sorted(waiting.keys() - waiting.values()):  # Cycles have no free target.
        target = free
        while target in waiting:
            early[target] = waiting[target]
            target = waiting[target]
    return early, late
