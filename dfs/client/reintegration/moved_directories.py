"""Protecting the contents of directories that another client has renamed.

That client saw the files that the stranded operations remove or overwrite, and may have renamed the
directory in order to keep them.
"""

from collections.abc import Iterable
from functools import partial

from dfs.base.ids import ROOT_INO
from dfs.client.data.inode_paths import InodePaths
from dfs.client.posix.namespace import Namespace
from dfs.client.reintegration import merge
from dfs.client.reintegration.old_view import items_of, read_view
from dfs.client.session.session import Session
from dfs.client.session.stranded import StrandedChanges, StrandedOperation
from dfs.errors import NotFound
from dfs.volume import items


class MovedDirectories:
    """Compares the paths in a new session with those that the lost session knew."""

    def __init__(self, stranded: StrandedChanges, namespace: Namespace, session: Session) -> None:
        self._view = stranded.view
        self._namespace = namespace
        self._session = session
        self._paths = InodePaths()
        self._moved = {ROOT_INO: False}  # whether a directory or one above it has moved
        self._own_places = {
            (int.from_bytes(key[:8]), name, ino)
            for key, value in items_of(stranded)
            if key[8] == items.ENTRY and value is not None
            for name, ino, _ in items.decode_entries(value)
        }

    async def endangered_by(self, operations: Iterable[StrandedOperation]) -> set[int]:
        """Return the inodes below such directories that would lose a name or data."""
        found = set()
        for op in operations:
            for ino in merge.destroyed(op):
                if await self._session.read(partial(merge.find_inode, ino=ino)):
                    for change in merge.inode_changes(op):
                        if await self._path_has_changed(change.ino):
                            found.add(ino)
        return found

    async def _path_has_changed(self, ino: int) -> bool:
        visited, moved = set(), False
        while not (moved or ino in self._moved or ino in visited):
            visited.add(ino)
            if (inode := await self._session.read(partial(merge.find_inode, ino=ino))) is None:
                break
            moved = inode.kind == items.DIR and not await self._is_in_place(ino)
            ino = inode.parent
        moved = moved or self._moved.get(ino, False)
        self._moved |= dict.fromkeys(visited, moved)
        return moved

    async def _is_in_place(self, ino: int) -> bool:
        try:
            parent, name = await self._session.read(partial(self._paths.place, ino))
            if (parent, name, ino) in self._own_places:
                return True
            find = partial(self._namespace.find, parent=parent, name=name)
            entry = await read_view(self._session, self._view, find)
        except NotFound:  # It has just moved, or the old tree is gone and cannot tell.
            return False
        return entry is not None and entry[1] == ino
