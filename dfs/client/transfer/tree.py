"""The interface that makes a local directory and a volume look alike to `TreeSync`."""

import errno
import os
import stat
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

from dfs.base.codec import Buffer
from dfs.client.posix.namespace import Caller
from dfs.client.transfer.preserve import caller
from dfs.errors import AlreadyExists, FsError
from dfs.system.scratch import Scratch, ScratchSorter

TEMPORARY = b".dfs-sync-"  # the prefix of incomplete files
MAY_BE_TORN = "changed while it was being copied, so the copy may mix two versions: copy it again"

Xattrs = dict[bytes, bytes]


class TreeEntry(NamedTuple):
    """A file of any type, as it was when it was listed."""

    path: bytes  # absolute, without symbolic links
    device: int
    ino: int
    st_mode: int
    owner: Caller
    size: int
    mtime: int  # ns
    ctime: int
    nlink: int
    rdev: int
    atime: int | None = None  # only in a volume

    @property
    def identity(self) -> tuple[int, int]:
        """What all hard links of a file have in common."""
        return self.device, self.ino

    @property
    def key(self) -> bytes:
        """`identity` as the key of a `ScratchMap`."""
        return b"%x/%x" % self.identity

    @property
    def kind(self) -> int:
        """The file type, such as `stat.S_IFREG`."""
        return stat.S_IFMT(self.st_mode)

    @property
    def mode(self) -> int:
        """The permission bits."""
        return stat.S_IMODE(self.st_mode)

    @property
    def is_dir(self) -> bool:
        """Whether this is a directory."""
        return stat.S_ISDIR(self.st_mode)


TreeListing = ScratchSorter[tuple[bytes, TreeEntry]]  # the entries of a directory, by name


class TreeSlot(NamedTuple):
    """A name in a directory, which need not exist."""

    directory: TreeEntry
    name: bytes

    @property
    def path(self) -> bytes:
        """The absolute path."""
        return os.path.join(self.directory.path, self.name)


class FileContent(Protocol):
    """A regular file that is open for reading."""

    size: int

    async def next_data(self, offset: int) -> tuple[int, int]:
        """Return the next range that is not a hole, or (size, size) if there is none."""

    async def read(self, offset: int, length: int) -> Buffer:
        """Read bytes. The result is shorter only at the end of the file."""

    async def changed(self) -> bool:
        """Whether the file was written since it was opened, so that reads may mix two versions."""


def source_changed() -> FsError:
    """Return the error for a file that was written during its copy."""
    return FsError(
        "it changed while it was being copied: try again, or copy from a snapshot", errno.EBUSY
    )


def target_exists() -> FsError:
    """Return the error for a file that may not be replaced. Its cause is `AlreadyExists`."""
    error = FsError("it exists already: -f replaces it", errno.EEXIST)
    error.__cause__ = AlreadyExists(str(error))
    return error


class FileDraft(Protocol):
    """A new file under a temporary name. Exactly one of the methods creates it."""

    async def write(self, size: int, pieces: AsyncIterator[tuple[int, Buffer]]) -> TreeEntry:
        """Create a regular file from (offset, data) in ascending order. The rest is holes.

        The file has at least `size` bytes, and reaches to the last piece even if that is empty.
        """

    async def share(self, tree: FileTree, original: TreeEntry) -> TreeEntry | None:
        """Create a regular file that shares the original's chunks. None if that is impossible."""

    async def link(self, entry: TreeEntry) -> None:
        """Create a hard link."""

    async def symlink(self, target: bytes) -> TreeEntry:
        """Create a symbolic link."""

    async def mknod(self, kind: int, rdev: int) -> TreeEntry:
        """Create a pipe, socket or device."""


class FileTree(Protocol):
    """A file system. Only `resolve` follows symbolic links. Errors are `FsError` or `OSError`."""

    def describe(self, path: bytes) -> str:
        """Return the path as a user would type it."""

    def volume_of(self, entry: TreeEntry) -> str | None:
        """Return the name of the volume that holds an entry, also if it is reached by a mount."""

    async def resolve(self, path: bytes) -> TreeEntry:
        """Look up a path."""

    async def find(self, slot: TreeSlot) -> TreeEntry | None:
        """Look up a name."""

    async def refresh(self, entry: TreeEntry) -> TreeEntry:
        """Read the attributes again."""

    async def list(self, directory: TreeEntry) -> dict[bytes, TreeEntry]:
        """Return all entries by name, never only a part of them. Prefer `listing_of`."""

    async def readlink(self, entry: TreeEntry) -> bytes:
        """Return the target of a symbolic link."""

    async def xattrs(self, entry: TreeEntry) -> Xattrs:
        """Return the extended attributes that a copy keeps."""

    def open(self, entry: TreeEntry) -> AbstractAsyncContextManager[FileContent]:
        """Open a regular file."""

    def draft(self, slot: TreeSlot, *, replace: bool) -> AbstractAsyncContextManager[FileDraft]:
        """Begin a file that gets its name when the block succeeds."""

    async def mkdir(self, slot: TreeSlot, mode: int, owner: Caller) -> TreeEntry:
        """Create a directory, which may be private at first. Prefer `make_directory_with`."""

    async def remove(self, slot: TreeSlot, entry: TreeEntry) -> None:
        """Remove a file or an empty directory."""

    async def set_attributes(
        self,
        entry: TreeEntry,
        mode: int,
        owner: Caller,
        mtime: int,
        xattrs: Xattrs | None,
        atime: int | None = None,
    ) -> None:
        """Set the attributes and replace the extended attributes. None leaves a value as it is."""


async def listing_of(tree: FileTree, directory: TreeEntry) -> TreeListing:
    """Return all entries of a directory. A tree's `listing` method does so in bounded memory."""
    if hasattr(tree, "listing"):
        entries: TreeListing = await tree.listing(directory)
    else:  # COMPAT(0.3): a program's own tree has only `list`.
        entries = TreeListing(Scratch())
        for entry in (await tree.list(directory)).items():
            entries.add(entry)
    return entries


async def make_directory_with(
    tree: FileTree, slot: TreeSlot, mode: int, owner: Caller | None, xattrs: Xattrs
) -> TreeEntry:
    """Create a directory that has these attributes as soon as it has its name.

    Without `owner`, it belongs to the caller. A tree's `make_directory` method does that.
    """
    if hasattr(tree, "make_directory"):
        made: TreeEntry = await tree.make_directory(slot, mode, owner, xattrs)
        return made
    made = await tree.mkdir(slot, 0o700, owner or caller())  # COMPAT(0.4): a program's own tree
    await tree.set_attributes(made, mode, owner or made.owner, made.mtime, xattrs)
    return await tree.refresh(made)
