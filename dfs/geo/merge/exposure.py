"""Keeps an outdated file behind the permissions of the directories that were around it.

Another site may have removed a secret from a file, and then have opened its directory. While the
volume still shows the secret (`awaited.py`), the update of that directory must wait:

- An update that only shuts users out is applied.
- An update that only lets users in waits.
- Any other update, such as a new owner of a private directory, waits together with all updates
  below it, because new content may rely on the new permissions.
"""

from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.geo.merge.awaited import WaitCheck
from dfs.geo.merge.bindings import BindingTable
from dfs.geo.merge.records import MODE, OWNER, ROOT_ID, FileId
from dfs.geo.merge.state import SharedState
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume.items import DIR

_SEARCH = 0o011  # the mode bits that let a directory's group and others reach its files


class SearchGuard(NamedTuple):
    """The search permissions of one directory. The owner can always grant itself access."""

    uid: int
    gid: int
    bits: int  # of `_SEARCH`
    access_list: bytes | None

    @classmethod
    def of(cls, mode: bytes, owner: bytes) -> SearchGuard:
        """The guard of a directory with these MODE and OWNER values."""
        bits, access_list = unpack(mode)
        uid, gid = unpack(owner)
        return cls(uid, gid, bits & _SEARCH, access_list)

    @property
    def admits_all(self) -> bool:
        """Whether every user may pass."""
        return self.bits == _SEARCH and self.access_list is None

    def is_within(self, other: SearchGuard) -> bool:
        """Whether `other` certainly admits each user that this guard admits."""
        if self.uid != other.uid or self.bits & ~other.bits:
            return False
        return not self.bits or (self.gid, self.access_list) == (other.gid, other.access_list)


def admits_no_more(path: Collection[SearchGuard], other: Collection[SearchGuard]) -> bool:
    """Whether each user who passes all guards of `path` also passes those of `other`."""
    return all(guard.admits_all or any(own.is_within(guard) for own in path) for guard in other)


class HeldDirectories:
    """The directories whose updates wait for outdated files, in one turn."""

    def __init__(self, state: SharedState, bindings: BindingTable, scratch: Scratch) -> None:
        self._state = state
        self._bindings = bindings
        self._held = ScratchSet[FileId](scratch)
        self._subtrees = ScratchSet[FileId](scratch)  # those that hold all updates below them
        self._has_subtrees = False

    async def hold_up(self, file_id: FileId) -> bool:
        """Whether a file's update must wait. A deletion exposes nothing, and never does."""
        if file_id in self._held:
            return True
        file = await self._state.find(file_id) if self._has_subtrees else None
        for parent, _ in file.locations if file else ():
            if any(directory in self._subtrees for directory in await self._shared_path(parent)):
                return True
        return False

    async def find(
        self, local_guard: Callable[[int], Awaitable[SearchGuard]], must_wait: WaitCheck
    ) -> None:
        """Hold the directories around the files that `must_wait`, which includes `hold_up`."""
        is_growing = True
        while is_growing:  # A held subtree leaves further files outdated.
            is_growing = False
            checked: set[int] = set()
            async for family_id in self._bindings.each_pending():
                for binding in await self._bindings.of_family(family_id):
                    parents = {parent for parent, _ in binding.names} - checked
                    if binding.kind != DIR and parents and await must_wait(binding.file_id):
                        checked |= parents
                        for parent in sorted(parents):
                            is_growing |= await self._hold_path(parent, local_guard)

    async def _hold_path(
        self, parent: int, local_guard: Callable[[int], Awaitable[SearchGuard]]
    ) -> bool:
        """Hold what is needed from the root down to a directory. True if a subtree was added."""
        is_growing = False
        now: list[SearchGuard] = []
        for directory in await self._bindings.path_to(parent):
            now.append(await local_guard(directory.ino))
            then = await self._shared_guards(directory.file_id)
            if then is None or admits_no_more(then, now):
                continue
            self._held.add(directory.file_id)
            if not admits_no_more(now, then) and directory.file_id not in self._subtrees:
                self._subtrees.add(directory.file_id)
                self._has_subtrees = is_growing = True
        return is_growing

    async def _shared_guards(self, directory: FileId) -> list[SearchGuard] | None:
        """The shared guards of a directory and its ancestors, or None if it is deleted."""
        if directory != ROOT_ID and await self._state.find(directory) is None:
            return None
        guards = []
        for each in await self._shared_path(directory):
            file = await self._state.find(each)
            if file and (mode := file.value(MODE)):  # An untouched root has no facts.
                guards.append(SearchGuard.of(mode, file.value(OWNER) or pack((0, 0))))
        return guards

    async def _shared_path(self, directory: FileId) -> list[FileId]:
        path = [directory]
        while directory != ROOT_ID:
            directory, _ = (await self._state.file(directory)).locations[0]
            path.append(directory)
        return path
