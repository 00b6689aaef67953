"""Locks of a mount that outlives its process: on the slate, for the next one.

The home gives nobody what a dead session had locked before its heir has told what of it is in use.
So each file's locks are written down whenever they have changed, before the program learns of it.
"""

from collections.abc import Iterator

from dfs.client.filesystem import FileSystem
from dfs.codec import pack, unpack
from dfs.errors import FsError
from dfs.fuse.barrier import Barrier
from dfs.fuse.kernel.locks import Lock
from dfs.fuse.locks import MountLocks
from dfs.fuse.slate import Slate
from dfs.volume import locks as table
from dfs.volume.locks import Place

LOCKED, THROUGH = 20, 21  # kinds of records: locks of a file; which were taken through a handle


class KeptLocks(MountLocks):
    """`MountLocks` that leave a trace; `restore` follows that of the process before."""

    def __init__(self, fs: FileSystem, barrier: Barrier, slate: Slate) -> None:
        """With what is on the slate, which is not in force yet."""
        super().__init__(fs, barrier)
        self._slate = slate
        self._numbers = {unpack(data)[0]: number for number, data in slate.records(LOCKED)}
        self._last = max(self._numbers.values(), default=0)

    def restore(self) -> None:
        """Tell the home what programs have locked."""
        claims = set()
        for number, through in self._slate.records(THROUGH):
            try:
                handle = self._fs.handles.file(number)
            except FsError:  # it was being closed, which ends its locks
                self._slate.drop(THROUGH, number)
            else:
                handle.locks = frozenset(unpack(through))
                claims |= {(handle.file.ino, *claim) for claim in handle.locks}
        left = [(p, lock) for p, lock in self._left() if (*p, lock.owner[1]) in claims]
        self._fs.session.locks.resume(left)

    def _left(self) -> Iterator[tuple[Place, table.Lock]]:
        for _, data in self._slate.records(LOCKED):
            ino, held = unpack(data)
            for flock, start, end, kind, owner in held:
                yield Place(ino, flock), table.Lock(start, end, kind, (0, owner))

    def _note(self, ino: int) -> None:
        """Write down what is locked of a file."""
        held = tuple(
            (place.flock, lock.start, lock.end, lock.kind, lock.owner[1])
            for place, lock in self._fs.session.locks.held(ino)
        )
        number = self._numbers.get(ino)
        if not held:
            if number is not None:
                self._slate.drop(LOCKED, self._numbers.pop(ino))
            return
        if number is None:
            self._last += 1
            number = self._numbers[ino] = self._last
        self._slate.put(LOCKED, number, pack((ino, held)))

    async def set(
        self, ino: int, handle: int, owner: int, lock: Lock, *, flock: bool, wait: bool
    ) -> None:
        """Write it down, too."""
        try:
            await super().set(ino, handle, owner, lock, flock=flock, wait=wait)
        finally:
            through = self._fs.handles.file(handle).locks
            if through:
                self._slate.put(THROUGH, handle, pack(tuple(through)))
            self._note(ino)

    async def closed(self, ino: int, handle: int, owner: int) -> None:
        """Write it down, too."""
        await super().closed(ino, handle, owner)
        self._note(ino)

    async def released(self, ino: int, handle: int, owner: int) -> None:
        """Write it down, too."""
        await super().released(ino, handle, owner)
        self._slate.drop(THROUGH, handle)
        self._note(ino)
