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
from dfs.client.reintegration.known_places import KnownPlaces
from dfs.client.reintegration.old_view import items_of, read_view
from dfs.client.session.commit.stranded import StrandedChanges, StrandedOperation
from dfs.client.session.session import Session
from dfs.errors import NotFound
from dfs.volume import items
from dfs.volume.view import Txn


class MovedDirectories:
    """Compares the paths in a new session with those that the lost session knew."""

    def __init__(
        self, stranded: StrandedChanges, namespace: Namespace, known: KnownPlaces, session: Session
    ) -> None:
        self._known = known
        self._view = stranded.view
        self._namespace = namespace
        self._session = session
        self._paths = InodePaths()
        self._moved = {ROOT_INO: False}  # whether a directory or one above it has moved
        self._places: dict[int, tuple[int, bytes]] = {}  # of the directories that have not moved
        self._unseen: set[int] = set()  # inodes that did not exist before the replay
        self._own_places = {
            (int.from_bytes(key[:8]), name, ino)
            for key, value in items_of(stranded)
            if key[8] == items.ENTRY and value is not None
            for name, ino, _ in items.decode_entries(value)
        }

    async def endangered_by(self, operations: Iterable[StrandedOperation]) -> set[int]:
        """Return the inodes below such directories that would lose a name or data."""
        found: set[int] = set()
        # The leader readmits an exclusive client only if no other one has written. The old tree
        # need not show that, and may have been collected during the outage.
        if self._session.exclusive:
            return found
        self._moved = {ROOT_INO: False}
        self._places = {}
        for op in operations:
            for ino in merge.destroyed(op):
                if not await self._session.read(partial(merge.find_inode, ino=ino)):
                    self._unseen.add(ino)
                elif ino not in self._unseen:
                    for change in merge.inode_changes(op):
                        if await self._path_has_changed(change.ino):
                            found.add(ino)
        return found

    def confirm(self, txn: Txn) -> bool:
        """Return whether the last `endangered_by` still holds, and make `txn` depend on that."""
        for ino, place in self._places.items():
            entry = self._namespace.find(txn, *place)
            if entry is None or entry[1] != ino:
                self._paths = InodePaths()
                return False
        return True

    async def _path_has_changed(self, ino: int) -> bool:
        visited = set()
        moved = False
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
            parent, name = await self._find_place(ino)
        except NotFound:  # It has just moved.
            return False
        if not await self._was_at(ino, parent, name):
            return False
        self._places[ino] = parent, name
        return True

    async def _was_at(self, ino: int, parent: int, name: bytes) -> bool:
        """Whether the lost session knew a directory by this name."""
        if (parent, name, ino) in self._own_places:
            return True
        find = partial(self._namespace.find, parent=parent, name=name)
        try:
            entry = await read_view(self._session, self._view, find)
        except NotFound:  # The old tree was collected.
            return self._known.place_of(ino) == (parent, name)
        return entry is not None and entry[1] == ino

    async def _find_place(self, ino: int) -> tuple[int, bytes]:
        try:
            return await self._session.read(partial(self._paths.place, ino))
        except NotFound:  # The replay may have added the name after its directory was searched.
            self._paths = InodePaths()
            return await self._session.read(partial(self._paths.place, ino))
