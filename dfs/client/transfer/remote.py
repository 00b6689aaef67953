"""A volume as a `FileTree`."""

import contextlib
import errno
import logging
import os
import stat
from collections.abc import AsyncIterator
from functools import partial
from typing import NoReturn

from dfs.base.codec import Buffer
from dfs.client.chunks.client import ChunkClient
from dfs.client.filesystem import FileSystem
from dfs.client.history.restore import LiveCopy, RestoreProgress
from dfs.client.paths import real_path, resolve, visit_directory
from dfs.client.posix import acl
from dfs.client.posix.attributes import Attr, fs_error, get_inode, set_attr
from dfs.client.posix.namespace import Caller
from dfs.client.posix.permissions import (
    FilePermissions,
    change_permissions,
    change_xattr,
    get_default_acl,
    get_permissions,
)
from dfs.client.transfer.preserve import caller, keeps_xattr
from dfs.client.transfer.staging import create_staged, staged_in_volume
from dfs.client.transfer.tree import (
    TEMPORARY,
    FileTree,
    TreeEntry,
    TreeListing,
    TreeSlot,
    Xattrs,
    source_changed,
    target_exists,
)
from dfs.errors import FsError
from dfs.system.scratch import Scratch
from dfs.volume.items import DIR
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

BLOCK = 4096  # bytes up to which a file is not searched for holes
ACLS = {acl.ACCESS, acl.DEFAULT}
XATTR_BYTES = 256 << 10  # that a directory gets in the transaction that creates it


class VolumeTree:
    """See `FileTree` for the methods. They address inodes, so no link can redirect them."""

    def __init__(
        self,
        name: str,
        fs: FileSystem,
        chunks: ChunkClient | None,
        temporary: bytes = TEMPORARY,
        *,
        resumable: bool = False,
    ) -> None:
        """Only a target needs `chunks`. `temporary` is the prefix of incomplete files.

        A `resumable` tree removes the incomplete files of killed runs. Its temporary names depend
        on the machine, and otherwise only on the session's random numbers.
        """
        self._temporary = temporary
        self._resumable = resumable
        self._name = name
        self.fs = fs
        self.chunks = chunks

    def describe(self, path: bytes) -> str:
        return f"{self._name}:{os.fsdecode(path)}"

    def volume_of(self, entry: TreeEntry) -> str | None:
        return self._name

    async def resolve(self, path: bytes) -> TreeEntry:
        real = await real_path(self.fs, path)
        attr = await resolve(self.fs, real)
        if path.endswith(b"/") and not attr.is_dir:
            raise fs_error(errno.ENOTDIR)
        return _entry(real, attr)

    async def find(self, slot: TreeSlot) -> TreeEntry | None:
        attr = await self.fs.find(slot.directory.ino, slot.name)
        return None if attr is None else _entry(slot.path, attr)

    async def refresh(self, entry: TreeEntry) -> TreeEntry:
        return _entry(entry.path, await self.fs.getattr(entry.ino))

    async def list(self, directory: TreeEntry) -> dict[bytes, TreeEntry]:
        return dict(await self.listing(directory))  # COMPAT(0.3)

    async def listing(self, directory: TreeEntry) -> TreeListing:
        prefix = os.path.join(directory.path, b"")
        entries = TreeListing(Scratch())

        def add(entry: tuple[bytes, Attr]) -> None:
            name, attr = entry
            entries.add((name, _entry(prefix + name, attr)))

        await visit_directory(self.fs, directory.ino, directory.size, add)
        return entries

    async def readlink(self, entry: TreeEntry) -> bytes:
        return await self.fs.readlink(entry.ino)

    async def xattrs(self, entry: TreeEntry) -> Xattrs:
        names = filter(keeps_xattr, await self.fs.listxattr(entry.ino))
        return {name: await self.fs.getxattr(entry.ino, name) for name in names}

    @contextlib.asynccontextmanager
    async def open(self, entry: TreeEntry) -> AsyncIterator[VolumeContent]:
        handle = await self.fs.open(entry.ino)
        try:
            yield VolumeContent(self.fs, await self.fs.getattr(entry.ino), handle)
        finally:
            await self.fs.release(handle)

    @contextlib.asynccontextmanager
    async def draft(self, slot: TreeSlot, *, replace: bool) -> AsyncIterator[_Draft]:
        staged = staged_in_volume(
            self.fs,
            slot.directory.ino,
            slot.name,
            self._temporary,
            replace=replace,
            warn=log.warning,
            place=self.fs.session.volume + slot.path if self._resumable else None,
        )
        try:
            async with contextlib.AsyncExitStack() as stack, staged as temporary:
                yield _Draft(self, TreeSlot(slot.directory, temporary), stack)
        except FsError as e:
            if replace or e.errno != errno.EEXIST:
                raise
        else:
            return
        raise target_exists()

    async def require_same_quotas(self, one: TreeEntry, other: TreeEntry) -> None:
        """Raise EXDEV if different quotas apply in two directories."""
        check = self.fs.quota.require_same_quotas
        await self.fs.session.read(lambda txn: check(txn, one.ino, other.ino))

    async def mkdir(self, slot: TreeSlot, mode: int, owner: Caller) -> TreeEntry:
        return _entry(slot.path, await self.fs.mkdir(slot.directory.ino, slot.name, mode, owner))

    async def make_directory(
        self, slot: TreeSlot, mode: int, owner: Caller | None, xattrs: Xattrs
    ) -> TreeEntry:
        """See `make_directory_with`."""

        def prepare(txn: Txn, ino: int) -> None:
            made = get_permissions(txn, ino)
            self._set_access(txn, ino, mode, owner or Caller(made.uid, made.gid), xattrs)
            room = XATTR_BYTES  # Any further attributes follow at the end of the copy.
            for name in sorted(xattrs.keys() - ACLS, key=lambda name: len(xattrs[name])):
                if (room := room - len(name) - len(xattrs[name])) >= 0:
                    change_xattr(self.fs.namespace, txn, ino, name, xattrs[name], self._now())

        place = slot.directory.ino, slot.name
        return _entry(slot.path, await self.fs.create_prepared(*place, DIR, caller(), prepare))

    async def remove(self, slot: TreeSlot, entry: TreeEntry) -> None:
        await (self.fs.rmdir if entry.is_dir else self.fs.unlink)(slot.directory.ino, slot.name)

    async def set_attributes(
        self,
        entry: TreeEntry,
        mode: int,
        owner: Caller,
        mtime: int,
        xattrs: Xattrs | None,
        atime: int | None = None,
    ) -> None:
        uid, gid = (None, None) if owner == entry.owner else owner
        if xattrs is not None and xattrs != (present := await self.xattrs(entry)):
            if any(xattrs.get(name) != present.get(name) for name in ACLS):
                # In one step, so that an interruption leaves the old permissions or the new ones.
                change = partial(
                    self._set_access, ino=entry.ino, mode=mode, owner=owner, xattrs=xattrs
                )
                await self.fs.files.orphans.retry_on_quota(
                    partial(self.fs.session.transact, change)
                )
            elif uid is not None:  # first, because it clears capabilities
                await self.fs.setattr(entry.ino, mode=mode, uid=uid, gid=gid)
            uid = gid = None
            for name in sorted(present.keys() - xattrs.keys() - ACLS):
                await self.fs.removexattr(entry.ino, name)
            for name, value in sorted(xattrs.items() - present.items()):
                if name not in ACLS:
                    await self.fs.setxattr(entry.ino, name, value)
        await self.fs.setattr(entry.ino, mode=mode, uid=uid, gid=gid, atime=atime, mtime=mtime)

    def _set_access(self, txn: Txn, ino: int, mode: int, owner: Caller, xattrs: Xattrs) -> None:
        namespace = self.fs.namespace
        default = xattrs.get(acl.DEFAULT)
        if get_default_acl(txn, ino) != default:
            change_xattr(namespace, txn, ino, acl.DEFAULT, default, self._now())
        wanted = FilePermissions(*owner, mode, xattrs.get(acl.ACCESS))
        change_permissions(namespace, txn, ino, wanted, self._now())
        if get_inode(txn, ino).mode != mode:
            set_attr(txn, ino, self._now(), mode=mode)

    def _now(self) -> int:
        return self.fs.session.cluster.clock.time_ns()


class VolumeContent:
    """The `FileContent` of a file in a volume."""

    def __init__(self, fs: FileSystem, attr: Attr, handle: int) -> None:
        self.fs = fs
        self.ino = attr.ino
        self._dataver = attr.dataver
        self._data = range(0)  # found last; a comparison asks again at each hole of the other file
        self.handle = handle
        self.size = attr.size
        _, opened = fs.open_file(handle)
        opened.announce_reads(0, attr.size)

    def is_dirty(self) -> bool:
        """Whether this client has changes to the file that its extents do not show yet."""
        file = self.fs.handles.file(self.handle).file
        return bool(file.buffer) or file.truncating_to >= 0

    async def changed(self) -> bool:
        now = await self.fs.getattr(self.ino)
        return (now.size, now.dataver) != (self.size, self._dataver)

    async def next_data(self, offset: int) -> tuple[int, int]:
        if self.size <= BLOCK:
            return offset, self.size
        try:
            start = await self.fs.find_data(self.handle, offset)
            if start not in self._data:
                self._data = range(start, await self.fs.find_hole(self.handle, start))
        except FsError as e:
            if e.errno != errno.ENXIO:
                raise
            only_holes = (await self.fs.getattr(self.ino)).size >= self.size
            return self.size if only_holes else offset, self.size
        return min(start, self.size), min(self._data.stop, self.size)

    async def read(self, offset: int, length: int) -> Buffer:
        return await self.fs.read(self.handle, offset, length)


class _Draft:
    def __init__(self, tree: VolumeTree, slot: TreeSlot, stack: contextlib.AsyncExitStack) -> None:
        self._tree = tree
        self._fs = tree.fs
        self._path = slot.path
        self._directory = slot.directory
        self._place = slot.directory.ino, slot.name
        self._stack = stack

    async def write(self, size: int, pieces: AsyncIterator[tuple[int, Buffer]]) -> TreeEntry:
        attr, handle = await create_staged(self._stack, self._fs, *self._place, 0o600, caller())
        end = 0
        async for offset, data in pieces:
            size = max(size, offset)
            if data:
                end = offset + await self._fs.write(handle, offset, data)
        await self._fs.flush(handle)
        if end < size:
            await self._fs.setattr(attr.ino, size=size)
        return _entry(self._path, attr)._replace(size=max(size, end))

    async def share(self, tree: FileTree, original: TreeEntry) -> TreeEntry | None:
        if not isinstance(tree, VolumeTree):
            return None
        if tree.fs is self._fs:
            return _entry(self._path, await self._share_within(original))
        chunks = self._tree.chunks
        if chunks and tree.fs.session.params["salt"] == self._fs.session.params["salt"]:
            return _entry(self._path, await self._share_from(tree.fs, chunks, original))
        return None

    async def _share_within(self, original: TreeEntry) -> Attr:
        attr, handle = await create_staged(self._stack, self._fs, *self._place, 0o600, caller())
        async with self._tree.open(original) as content:
            at = 0
            while at < content.size and (
                copied := await self._fs.copy(content.handle, at, handle, at, content.size - at)
            ):
                at += copied
            if await content.changed():
                raise source_changed()
        await self._fs.flush(handle)
        return attr

    async def _share_from(
        self, source: FileSystem, chunks: ChunkClient, original: TreeEntry
    ) -> Attr:
        """Copy the extents of a file in a clone or a restore point."""

        def fail(_path: bytes, error: FsError) -> NoReturn:
            raise error

        above = await self._fs.getattr(self._directory.ino)
        group = above.gid if above.mode & stat.S_ISGID else os.getegid()
        private = FilePermissions(os.geteuid(), group, 0o600, None)
        copy = LiveCopy(
            source, self._fs, chunks, RestoreProgress(), unreadable=fail, rule=lambda _: private
        )
        await copy.copy_into(original.ino, *self._place)
        attr = await self._fs.lookup(*self._place)
        for name in await self._fs.listxattr(attr.ino):  # the caller decides which ones to keep
            await self._fs.removexattr(attr.ino, name)
        return attr

    async def link(self, entry: TreeEntry) -> None:
        await self._fs.link(entry.ino, *self._place)

    async def symlink(self, target: bytes) -> TreeEntry:
        return _entry(self._path, await self._fs.symlink(*self._place, target, caller()))

    async def mknod(self, kind: int, rdev: int) -> TreeEntry:
        return _entry(self._path, await self._fs.mknod(*self._place, kind | 0o600, rdev, caller()))


def _entry(path: bytes, a: Attr) -> TreeEntry:
    owner = Caller(a.uid, a.gid)
    return TreeEntry(
        path, 0, a.ino, a.st_mode, owner, a.size, a.mtime, a.ctime, a.nlink, a.rdev, a.atime
    )
