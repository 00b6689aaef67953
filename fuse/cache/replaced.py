"""Directories that the kernel has and another client removed: is there another in their place?

If so the names that are asked for may well be in that one: ESTALE makes the kernel look the path up
again.  If not there is nothing to find, and who cleans up beside another client is told ENOENT, as
on any file system, however it got there: by a path, a descriptor or its working directory.
"""

import errno
from collections.abc import Awaitable
from typing import TypeVar

from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import FsError
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.removed import RemovedInodes

T = TypeVar("T")


class ReplacedDirectories:
    """Says which of the two an error of an operation on names means."""

    __slots__ = ("_fs", "_inodes", "_removed")

    def __init__(self, fs: FileSystem, inodes: InodeTable, removed: RemovedInodes) -> None:
        """`inodes`: by which names the kernel knows them."""
        self._fs = fs
        self._inodes = inodes
        self._removed = removed

    async def inside(self, work: Awaitable[T], *directories: int) -> T:
        """Do something with names in directories; raises ESTALE if one of them was replaced.

        What was removed here the kernel knows itself.
        """
        try:
            return await work
        except FsError as e:
            if e.errno == errno.ENOENT:
                for ino in directories:
                    if ino not in self._removed:
                        await self._check(ino)
            raise

    async def attributes(self, ino: int) -> Attr:
        """Attributes of an inode, as they were if it was removed here; raises ENOENT, ESTALE.

        The kernel asks for a directory's before it does anything with names in it.
        """
        try:
            return await self._fs.getattr(ino)
        except FsError as e:
            if e.errno == errno.ESTALE and ino not in self._removed:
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
                ino = place[0]  # gone as well: does the path lead somewhere else from there?
        return True  # who knows
