"""Reading one version of an object."""

import contextlib
import errno
from collections.abc import AsyncGenerator, AsyncIterator

import trio

from dfs.base.codec import Buffer
from dfs.client.filesystem import FileSystem
from dfs.client.posix import acl
from dfs.client.posix.attributes import Attr
from dfs.client.posix.permissions import FilePermissions, get_permissions
from dfs.errors import FsError
from dfs.s3.errors import S3Error
from dfs.s3.store.keys import possible_path, shown
from dfs.s3.store.objects import ObjectInfo, no_such_key
from dfs.s3.store.records import has_record, version_of
from dfs.s3.store.tree import ObjectTree
from dfs.volume import items
from dfs.volume.view import Txn

BLOCK = 1 << 20  # bytes per read
RELEASE_TIMEOUT = 5.0  # seconds; a later scan for orphans finds what a release leaves behind


class OpenObject:
    """One version of an object. It stays readable when the key is replaced or deleted."""

    def __init__(self, fs: FileSystem, attr: Attr, info: ObjectInfo, handle: int | None) -> None:
        """An empty object needs no `handle`."""
        self.fs = fs
        self.attr = attr
        self.info = info
        self._handle = handle

    async def read(self, start: int = 0, end: int | None = None) -> AsyncGenerator[Buffer]:
        """Yield the bytes [start, end). Raises ServiceUnavailable if the file changes in place."""
        end = self.info.size if end is None else min(end, self.info.size)
        if self._handle is None:
            return
        _, opened = self.fs.open_file(self._handle)
        opened.announce_reads(start, end)
        for at in range(start, end, BLOCK):
            block = await self.fs.read(self._handle, at, min(BLOCK, end - at))
            await self.fs.session.read(lambda txn: require_unchanged(txn, self.attr, self.info.key))
            yield block

    async def restrictions(self, default: FilePermissions) -> FilePermissions | None:
        """Return the permissions that a copy must keep, or None if it counts as a new upload.

        That is so if every user may read the file, or if it is an upload that still has the
        gateway's `default` permissions, which no user has chosen for it.
        """
        if not self.info.size:  # it has nothing to reveal, and no handle keeps it in existence
            return None

        def op(txn: Txn) -> FilePermissions | None:
            require_unchanged(txn, self.attr, self.info.key)
            found = get_permissions(txn, self.attr.ino)
            if acl.mode_without(found.mode, found.acl) & 0o044 == 0o044:
                return None
            return None if found == default and has_record(txn, self.attr.ino) else found

        return await self.fs.session.read(op)


def require_unchanged(txn: Txn, attr: Attr, key: bytes) -> None:
    """Raise ServiceUnavailable, which clients retry, if a file no longer has this version."""
    value = txn.get(items.inode_key(attr.ino))
    if value is None or version_of(Attr.decode(attr.ino, value)) != version_of(attr):
        raise S3Error(
            "ServiceUnavailable", f"The file {shown(key)} changed while it was read. Try again."
        )


async def find_object(tree: ObjectTree, key: bytes) -> tuple[Attr, ObjectInfo]:
    """Return the current version of an object. Raises NoSuchKey."""
    path = possible_path(key)

    def op(txn: Txn) -> tuple[Attr, ObjectInfo] | None:
        attr = tree.find(txn, path) if path else None
        info = tree.info(txn, key, attr)
        return (attr, info) if attr and info else None

    found = await tree.look_up(op)
    if found is None:
        raise no_such_key(key)
    return found


@contextlib.asynccontextmanager
async def open_object(tree: ObjectTree, key: bytes) -> AsyncIterator[OpenObject]:
    """Open the current version of an object. Raises NoSuchKey."""
    while True:
        attr, info = await find_object(tree, key)
        try:
            handle = await tree.fs.open(attr.ino, refreshed=True) if info.size else None
            break
        except FsError as e:
            if e.errno != errno.ESTALE:  # otherwise it was replaced after the lookup
                raise
    try:
        yield OpenObject(tree.fs, attr, info, handle)
    finally:
        if handle is not None:
            await release(tree.fs, handle)


async def release(fs: FileSystem, handle: int) -> None:
    """Close a handle, even in a cancelled task."""
    with trio.CancelScope(deadline=trio.current_time() + RELEASE_TIMEOUT, shield=True):
        await fs.release(handle)
