"""The choice between ESTALE and ENOENT in a directory that another client has removed.

If another directory has taken its place, the requested name may exist there, so ESTALE makes the
kernel resolve the path again. Otherwise the answer is ENOENT, as on any file system, whether the
program came by a path, a descriptor or its working directory.
"""

import errno
from collections import deque
from collections.abc import Awaitable
from typing import TypeVar

from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import FsError
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.removed import RemovedInodes
from dfs.fuse.callers import FuseCaller
from dfs.volume.view import Txn

T = TypeVar("T")
REDIRECTED = 1000  # lookups whose retries are remembered


class ReplacedDirectories:
    """Corrects the errors of requests on inodes that another client has removed."""

    __slots__ = ("_fs", "_inodes", "_redirected", "_removed")

    def __init__(self, fs: FileSystem, inodes: InodeTable, removed: RemovedInodes) -> None:
        """`inodes` has the names by which the kernel knows the directories."""
        self._fs = fs
        self._inodes = inodes
        self._removed = removed
        self._redirected: deque[tuple[int, int]] = deque(maxlen=REDIRECTED)  # (directory, thread)

    async def inside(self, work: Awaitable[T], *directories: int) -> T:
        """Await an operation on names; turn ENOENT into ESTALE if a directory was replaced.

        Directories that this mount has removed need no check, because the kernel knows of that.
        """
        try:
            return await work
        except FsError as e:
            if e.errno == errno.ENOENT:
                for ino in directories:
                    if ino not in self._removed:
                        await self._check(ino)
            raise

    async def check_absent(self, directory: int, name: bytes, ctx: FuseCaller) -> None:
        """Raise ESTALE if another directory has taken this one's place and has the name.

        That can happen during a path walk, whose steps are round trips. A retry that arrives here
        again has come through a descriptor or a working directory, and the name is absent for it.
        """
        session = self._fs.session
        find = self._fs.namespace.find
        if (place := self._inodes.name_of(directory)) is None:
            return

        def is_in_successor(txn: Txn) -> bool:
            entry = find(txn, *place)
            return bool(entry and entry[1] != directory and find(txn, entry[1], name))

        if await session.peek(is_in_successor) and (directory, ctx.pid) not in self._redirected:
            self._redirected.append((directory, ctx.pid))
            raise FsError(f"directory {directory:x} was replaced", errno.ESTALE)

    async def attributes(self, ino: int) -> Attr:
        """Return an inode's attributes, even if this mount removed it; raise ENOENT or ESTALE.

        The kernel asks for a directory's attributes before it uses a name in it. An open directory
        keeps its attributes after any removal, because the kernel cannot retry `fstat`.
        """
        try:
            return await self._fs.getattr(ino)
        except FsError as e:
            if e.errno == errno.ESTALE and ino not in self._removed:
                if (inode := self._fs.handles.opened_directory(ino)) is not None:
                    attr = Attr(ino, inode)
                    attr.nlink = attr.size = 0
                    return attr
                await self._check(ino)
                raise FsError(f"inode {ino:x} was removed", errno.ENOENT) from None
            return self._removed.attributes_or_raise(e, ino)

    async def _check(self, ino: int) -> None:
        """Raise ESTALE if the inode is gone and its path leads to something else."""
        try:
            await self._fs.getattr(ino)
        except FsError as e:
            if e.errno != errno.ESTALE or await self._has_successor(ino):
                raise

    async def _has_successor(self, ino: int) -> bool:
        while (place := self._inodes.name_of(ino)) is not None:
            try:
                return await self._fs.find(*place) is not None
            except FsError as e:
                if e.errno != errno.ENOENT:
                    raise
                ino = place[0]  # the parent is gone too, so check whether it was replaced
        return True  # the path is unknown, so let the kernel resolve it again
